"""Ties the checkpoints of Lightning's auto-requeue to their job.

Where it finds Slurm's variables, Lightning resumes unasked from the highest `hpc_ckpt_N.ckpt` in its root directory, whoever wrote it.
"""

from __future__ import annotations

import os
import sys

from .hook import Hook, release

TYPE_CHECKING = False
if TYPE_CHECKING:
    from types import ModuleType
    from typing import Any

OWN_REQUEUE = Hook("tying Lightning's hpc_ckpt files to their job")
NEEDS = [f"_CheckpointConnector.{name}" for name in ("hpc_save_path(folderpath)", "_hpc_resume_path", "_parse_ckpt_path(self, state_fn, ckpt_path)")]

PREFIX, SUFFIX = "hpc_ckpt_", ".ckpt"


def _run_key() -> str:
    """The same for a job or an array's element, and for the jobs that continue it through `berth requeue`."""
    get = os.environ.get
    first = get("BERTH_REQUEUE_OF") or f"{get('BERTH_ARRAY_ID') or get('BERTH_JOB_ID')}-{get('BERTH_SUBMIT_TIME_MS')}"
    return f"{first} {get('BERTH_ARRAY_INDEX', '')}"


def _number(name: str) -> int | None:
    digits = name[len(PREFIX) : -len(SUFFIX)]
    return int(digits) if name.startswith(PREFIX) and name.endswith(SUFFIX) and digits.isdecimal() else None


def _owner(directory: str, number: int) -> str | None:
    try:
        with open(f"{directory}/.berth-hpc-{number}") as file:
            return file.read()
    except OSError:
        return None


def reserve(proposed: str) -> str:
    """The first path from `proposed` on that no other job has reserved. Jobs that are preempted together save at the same moment."""
    import fcntl

    directory, name = os.path.split(proposed)
    number = _number(name)
    if number is None or "://" in directory:
        return proposed
    try:
        os.makedirs(directory, exist_ok=True)
        while True:
            with open(f"{directory}/.berth-hpc-{number}", "a+") as file:
                fcntl.flock(file, fcntl.LOCK_EX)
                if file.tell() == 0:
                    file.write(_run_key())
            if _owner(directory, number) == _run_key():
                return f"{directory}/{PREFIX}{number}{SUFFIX}"
            number += 1
    except OSError:
        return proposed


def newest_own(directory: str) -> str | None:
    """The job's last checkpoint. One without a recorded owner may be from an attempt under an older agent."""
    numbers = sorted((number for number in map(_number, os.listdir(directory)) if number is not None), reverse=True)
    is_first = os.environ.get("BERTH_ATTEMPT") == "1" and "BERTH_REQUEUE_OF" not in os.environ
    owners = [_run_key()] if is_first else [_run_key(), None]
    own = (number for owner in owners for number in numbers if (_owner(directory, number) or None) == owner)
    return next((f"{directory}/{PREFIX}{number}{SUFFIX}" for number in own), None)


@OWN_REQUEUE.patches("lightning.pytorch.trainer.connectors.checkpoint_connector", NEEDS, when=lambda: release("lightning") >= (2, 0))
@OWN_REQUEUE.patches("pytorch_lightning.trainer.connectors.checkpoint_connector", NEEDS, when=lambda: release("pytorch_lightning") >= (2, 0))
def _hook(module: ModuleType) -> None:
    connector = module._CheckpointConnector
    save_path, resume_path, parse = connector.hpc_save_path, connector._hpc_resume_path.fget, connector._parse_ckpt_path

    def parse_ckpt_path(self: Any, state_fn: object, ckpt_path: object, *args: object, **kwargs: object) -> object:
        self._berth_is_named = ckpt_path == "hpc"
        return parse(self, state_fn, ckpt_path, *args, **kwargs)

    def own_resume_path(self: Any) -> object:
        highest = resume_path(self)
        if highest is None or "://" in highest:
            return highest
        own = newest_own(os.path.dirname(highest))
        if own or getattr(self, "_berth_is_named", True):
            return own or highest
        print(f"berth: {highest} is not this job's checkpoint; to start from it, pass it as ckpt_path", file=sys.stderr)
        return None

    OWN_REQUEUE.replace(connector, "hpc_save_path", staticmethod(lambda folderpath: reserve(save_path(folderpath))))
    OWN_REQUEUE.replace(connector, "_parse_ckpt_path", parse_ckpt_path)
    OWN_REQUEUE.replace(connector, "_hpc_resume_path", property(own_resume_path))


install = OWN_REQUEUE.install

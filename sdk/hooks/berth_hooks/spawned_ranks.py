"""Keeps the ranks that a task starts with `multiprocessing` from all choosing one GPU.

From PyTorch 2.15 on, NCCL's backend takes its GPU from `LOCAL_RANK`, or without that from the rank. Such ranks inherit the `LOCAL_RANK`
that Berth has set for their task.
"""

from __future__ import annotations

import os
import sys

from .hook import Hook, release
from .single_worker import LAUNCHER_VARIABLES

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any

SPAWNED = Hook("the choice of GPUs by ranks that multiprocessing starts")

#: Set once a program of the task has given `LOCAL_RANK` a value of its own, for it and its children.
ASSIGNED = "BERTH_LOCAL_RANK_ASSIGNED"


def _is_inherited() -> bool:
    """True in a child of `multiprocessing` whose `LOCAL_RANK` is Berth's."""
    processes = sys.modules.get("multiprocessing")
    is_berths = "LOCAL_RANK" in os.environ and not any(name in os.environ for name in (ASSIGNED, *LAUNCHER_VARIABLES))
    return is_berths and processes is not None and processes.parent_process() is not None


@SPAWNED.patches("os", needs=["putenv"])
def _note_assignments(module: Any) -> None:
    """A rank may set the variable to the value that it has inherited."""
    putenv, first = module.putenv, os.environb.get(b"LOCAL_RANK")

    def noted(name: Any, value: Any) -> None:
        putenv(name, value)
        # Hooks that hide the variable put it back.
        if name == b"LOCAL_RANK" and (value != first or "LOCAL_RANK" in os.environ):
            os.environ[ASSIGNED] = "1"

    SPAWNED.replace(module, "putenv", noted)


@SPAWNED.patches("torch.distributed.distributed_c10d", needs=["_nccl2_device"], when=lambda: release("torch") >= (2, 15))
def _hook_device_choice(c10d: Any) -> None:
    choose = c10d._nccl2_device

    def chosen(*args: object, **kwargs: object) -> object:
        if not _is_inherited():
            return choose(*args, **kwargs)
        inherited = os.environ.pop("LOCAL_RANK")
        try:
            return choose(*args, **kwargs)
        finally:
            os.environ["LOCAL_RANK"] = inherited

    SPAWNED.replace(c10d, "_nccl2_device", chosen)


install = SPAWNED.install

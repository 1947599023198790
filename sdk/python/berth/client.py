"""Submits, finds and lists jobs."""

from __future__ import annotations

import json
import os
import tempfile
import time
from collections.abc import Mapping, Sequence
from datetime import datetime, timedelta
from pathlib import Path
from typing import Any, Union

from . import job as objects
from .command import BerthError, Command
from .job import Details, Workflow

__all__ = ["FINAL_STATES", "BerthError", "Client", "Job"]

#: What `Client.job` returns. The object is `berth.Job`.
Job = Details
#: A job file, or a mapping with its keys.
JobFile = Union[str, "os.PathLike[str]", Mapping[str, Any]]

#: States in which nothing changes any more.
FINAL_STATES = frozenset({"completed", "failed", "cancelled", "timed_out"})
#: How often `wait` asks.
POLL_SECONDS = 0.5


class Client:
    """Calls a cluster. `binary` is the command; by default $BERTH_CLI, or `berth` on the PATH.

    Which cluster is asked is the command's own choice (its environment and configuration file); `arguments` are put
    before each subcommand, for example `["--addr", "127.0.0.1:7101"]`.
    """

    def __init__(self, binary: str | None = None, arguments: Sequence[str] = ()) -> None:
        self.command = Command(binary, arguments)

    def submit(self, job: JobFile, *options: str) -> str:
        """As `start`, but returns the id as a plain text."""
        return str(self.start(job, *options))

    def start(self, job: JobFile, *options: str) -> objects.Job:
        """Submits a job, a sweep or a service. `options` are those of `berth submit`, such as `"--set=gpus=2"`.

        Of a workflow it returns the last job; `submit_workflow` returns all.
        """
        return list(self.submit_workflow(job, *options).values())[-1]

    def submit_workflow(self, workflow: JobFile, *options: str) -> Workflow:
        """Submits all jobs of a workflow, or none."""
        if isinstance(workflow, Mapping):
            with tempfile.TemporaryDirectory(prefix="berth-") as directory:
                path = Path(directory) / "job.json"
                path.write_text(json.dumps(_from_here(workflow), default=_plain), encoding="utf-8")
                return self.submit_workflow(path, *options)
        answer = self.command.json("submit", os.fspath(workflow), *options)
        try:
            jobs = answer.get("jobs") or [{"key": "job", **answer}]
            return Workflow({job["key"]: self.get(job["id"]) for job in jobs}, self.command)
        except (AttributeError, LookupError, TypeError) as error:
            raise BerthError(f"`berth submit` answered without an id: {answer!r}", 0) from error

    def get(self, job_id: str | int) -> objects.Job:
        """The job with this id or name, as an object. The cluster is not asked yet."""
        return objects.Job(str(job_id), self.command)

    def job(self, job_id: str) -> Details:
        """One job, finished ones too."""
        return self.get(job_id).details()

    def jobs(self, *filters: str) -> list[Details]:
        """Jobs, newest first. `filters` are options of `berth jobs`, such as `"--all"`."""
        answer = self.command.json("jobs", *filters)
        if isinstance(answer, Mapping):
            answer = answer.get("jobs", [])
        if not isinstance(answer, list):
            raise BerthError("`berth jobs` did not answer with a list", 0)
        return answer

    def cancel(self, job_id: str) -> None:
        """Cancels a job. Cancelling a finished one changes nothing."""
        self.get(job_id).cancel()

    def wait(self, job_id: str, timeout: float | None = None) -> Details:
        """Waits until the job has ended and returns it; raises `TimeoutError` after `timeout` seconds."""
        deadline = None if timeout is None else time.monotonic() + timeout
        while True:
            job = self.job(job_id)
            if str(job.get("state", "")).lower() in FINAL_STATES:
                return job
            if deadline is not None and time.monotonic() >= deadline:
                raise TimeoutError(f"job {job_id} is {job.get('state')} after {timeout} s")
            time.sleep(POLL_SECONDS)


def _from_here(job: Mapping[str, Any]) -> dict[str, Any]:
    """The keys for a file that lies elsewhere than the caller."""
    own = _with_whole_paths(job)
    if isinstance(job.get("jobs"), Mapping):
        own["jobs"] = {key: _with_whole_paths(one) for key, one in job["jobs"].items()}
    uploads = any("upload" in one for one in (own, *own.get("jobs", {}).values()))
    return own if uploads else {"work_dir": os.getcwd(), **own}


def _with_whole_paths(job: Mapping[str, Any]) -> dict[str, Any]:
    if setup := job.get("setup"):
        table = setup if isinstance(setup, Mapping) else {"file": setup}
        job = {**job, "setup": {**table, "dir": os.path.abspath(os.path.expanduser(table.get("dir", ".")))}}
    upload = job.get("upload")
    if isinstance(upload, (str, os.PathLike)) and not os.fspath(upload).startswith(("~", "$")):
        return {**job, "upload": os.path.abspath(upload)}
    return dict(job)


def _plain(value: Any) -> Any:
    """Paths, times, ranges, NumPy's arrays and numbers, and other mappings, as JSON has them."""
    if isinstance(value, os.PathLike):
        return os.fspath(value)
    if isinstance(value, Mapping):
        return dict(value)
    if isinstance(value, datetime):
        return value.astimezone().isoformat(timespec="seconds")
    if isinstance(value, timedelta):
        return f"{value // timedelta(milliseconds=1)}ms"
    if isinstance(value, range):
        return list(value)
    if hasattr(value, "tolist"):
        return value.tolist()
    raise TypeError(f"a job cannot have the {type(value).__name__} {value!r}; give a string, a number, a list or a dict")

"""The futures of an executor, and how they get their results."""

from __future__ import annotations

import concurrent.futures
import contextlib
import json
import math
import pickle
import shutil
import tempfile
import threading
import time
from pathlib import Path
from typing import Any, Callable, TypeVar

from .client import Client
from .command import BerthError
from .job import Details, Job, JobError
from .packing import Packed

T = TypeVar("T")

#: The command's exit code when no master answers, and the pause before it is run again.
UNREACHABLE = 69
AGAIN_SECONDS = 2.0


class Future(concurrent.futures.Future[T]):
    """The result of a call. `cancel()` also ends one that runs."""

    #: Its job, once that is submitted.
    job: Job | None = None


class RemoteTraceback(Exception):
    """The cause of an exception that a job has raised: its traceback there."""


class Call:
    """A function with its arguments, and what became of it."""

    def __init__(self, name: str, packed: Packed) -> None:
        self.name, self.packed = name, packed
        self.future: Future[Any] = Future()
        #: The job that is to make it.
        self.chunk: Chunk | None = None
        #: How long it took on its node.
        self.seconds = math.inf


class Chunk:
    """The calls of one job. A loose one leaves out those that it does not reach soon, and they go into other jobs."""

    def __init__(self, calls: list[Call], *, is_loose: bool = False) -> None:
        self.calls, self.is_loose = calls, is_loose
        self.size = sum(len(call.packed[2]) for call in calls)
        self.job: Job | None = None

    def is_cancelled(self) -> bool:
        return all(call.future.cancelled() for call in self.calls)

    def fail(self, error: BaseException) -> None:
        for call in self.calls:
            with contextlib.suppress(concurrent.futures.InvalidStateError):
                call.future.set_exception(error)


class Collector(threading.Thread):
    """Gives the futures of an array their results, as its elements end."""

    def __init__(self, client: Client, array: Job, chunks: list[Chunk], again: Callable[[list[Chunk]], None]) -> None:
        super().__init__(name=f"berth-job-{array}")
        self._client, self._array, self._chunks = client, array, dict(enumerate(chunks))
        self._again = again

    def run(self) -> None:
        error: Exception | None = None
        while error is None:
            try:
                error = self._collect()
            except Exception as failure:  # noqa: BLE001 (the futures get it)
                is_wanted = not all(chunk.is_cancelled() for chunk in self._chunks.values())
                if isinstance(failure, BerthError) and failure.code == UNREACHABLE and is_wanted:
                    time.sleep(AGAIN_SECONDS)
                else:
                    error = failure
        for chunk in self._chunks.values():
            chunk.fail(error)

    def _collect(self) -> Exception:
        """Returns why the elements that are left have no result."""
        with tempfile.TemporaryDirectory(prefix="berth-results-") as folder:
            arguments = ("wait", self._array, "--each", f"--fetch={folder}", "-o", "json")
            for job in map(json.loads, self._client.command.lines(*arguments)):
                if "index" not in job:
                    return JobError(f"job {job['id']} {job['state']}: {job['reason_text']}", self._array)
                if job["index"] in self._chunks:
                    left = _settle(self._chunks[job["index"]], job)
                    del self._chunks[job["index"]]
                    self._again([Chunk([call]) for call in left])
                shutil.rmtree(job["fetched_to"], ignore_errors=True)
        return BerthError("`berth wait` has ended before the job", 0)


def _answers(folder: Path) -> dict[int, list[Path]]:
    """The files of each call by its number, in the order of ranks."""
    answered: dict[int, list[Path]] = {}
    for file in sorted(folder.rglob("result-*-*"), key=lambda file: (len(file.name), file.name)):
        answered.setdefault(int(file.name.split("-")[1]), []).append(file)
    return answered


def of_job(job: Job, index: int | None, timeout: float | None) -> Any:
    """See `Job.result`."""
    if "calling.py" not in json.dumps(job.details().get("spec")):
        raise JobError(f"job {job} is no job of your executors, so it has no result; fetch() brings back a job's files", job)
    details, call = job.wait(timeout), Call("", (0, b"", b""))
    call.future.job = job
    with tempfile.TemporaryDirectory(prefix="berth-results-") as folder:
        try:
            job.fetch(folder)
        except BerthError as error:
            details["fetch_error"] = str(error)
        calls = [files for _, files in sorted(_answers(Path(folder)).items())] or [[]]
        if "index" not in details and len(job.elements()) > 1:
            raise ValueError(f"job {job} is an array; ask one of its elements, such as {job}_0")
        if (len(calls) > 1) if index is None else not 0 <= index < len(calls):
            raise ValueError(f"job {job} has made {len(calls)} calls; give `call`, from 0 to {len(calls) - 1}")
        return _result(call, calls[index or 0], details)


def _settle(chunk: Chunk, job: Details) -> list[Call]:
    """Returns the calls that were not begun."""
    folder, left = Path(job["fetched_to"]), []
    answered = _answers(folder)
    if chunk.is_loose and job["state"] != "cancelled" and "fetch_error" not in job:
        left = [call for call in chunk.calls if call.packed[0] not in answered]
        # A job that has died did so in the first of them.
        left = left if (folder / "result-end").exists() else left[1:]
    for call in (call for call in chunk.calls if call not in left and not call.future.done()):
        with contextlib.suppress(concurrent.futures.InvalidStateError):
            try:
                value = _result(call, answered.get(call.packed[0], []), job)
            except BaseException as error:  # noqa: BLE001 (also the call's own SystemExit)
                call.future.set_exception(error)
            else:
                call.future.set_result(value)
    return left


def _result(call: Call, files: list[Path], job: Details) -> Any:
    """Raises the exception of the lowest rank that has one."""
    answers, own = [pickle.loads(file.read_bytes()) for file in files], call.future.job
    for value, told, call.seconds in answers:
        if told:
            try:
                error = pickle.loads(value)
            except Exception:  # noqa: BLE001 (its class cannot be made again here)
                error = JobError(f"job {own} has raised {told.strip().splitlines()[-1]}", str(own))
            raise error from RemoteTraceback(f"in job {own}\n{told}")
    # One rank's result does not count if another has died.
    if answers and (job["state"] == "completed" or job["workers"] == 1):
        return pickle.loads(answers[0][0])
    last = ""
    with contextlib.suppress(BerthError):
        last = own.logs(tail=10) if own and job["started_at"] else ""
    why = job.get("fetch_error") if job["state"] == "completed" else None
    raise JobError(f"job {own} {job['state']} without a result: {why or job['reason_text']}\n{last}".strip(), str(own))

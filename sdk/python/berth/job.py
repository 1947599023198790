"""Jobs and workflows that have been submitted."""

from __future__ import annotations

import math
import os
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from .command import BerthError, Command

#: A job as `berth job -o json` prints it.
Details = dict[str, Any]


class JobError(RuntimeError):
    """A job has not completed. `job` is its id."""

    def __init__(self, message: str, job: str = "") -> None:
        super().__init__(message)
        self.job = job


class Job(str):
    """A job, a sweep or a service. It is its id, so it can be stored, compared and put into `after`."""

    _command: Command

    def __new__(cls, job_id: str, command: Command) -> Job:  # noqa: PYI034 (`Self` needs Python 3.11)
        job = super().__new__(cls, job_id)
        job._command = command
        return job

    def __reduce__(self) -> tuple[Any, ...]:
        # What is stored opens without this package. `Client.get` makes a job of it again.
        return str, (str(self),)

    def details(self) -> Details:
        """All that `berth job` knows now."""
        answer = self._command.json("job", self)
        if isinstance(answer, list) and len(answer) == 1:
            answer = answer[0]
        if not isinstance(answer, dict):
            raise BerthError(f"`berth job` did not answer with an object: {answer!r}", 0)
        return answer

    def state(self) -> str:
        """Such as `pending`, `running`, `completed` or `failed`."""
        return str(self.details()["state"])

    def wait(self, timeout: float | None = None, *, check: bool = False) -> Details:
        """Waits for its end, or until a service serves, and returns its details.

        Raises `TimeoutError` after `timeout` seconds, and with `check` a `JobError` if it has not completed.
        """
        self._command.ends([self], timeout)
        details = self.details()
        if check and details["state"] != "completed" and details["ended_at"]:
            raise JobError(f"job {self} {details['state']}: {details['reason_text']}", self)
        return details

    def logs(self, rank: int = 0, *, attempt: int | None = None, tail: int | None = None) -> str:
        """What one rank has printed: its standard output, then its standard error."""
        options = [f"--{name}={value}" for name, value in (("attempt", attempt), ("tail", tail)) if value is not None]
        return "".join(self._command.both("logs", self, f"--rank={rank}", *options))

    def follow(self, rank: int = 0) -> Iterator[str]:
        """The lines of one rank as they come, until the job ends."""
        return self._command.both("logs", self, f"--rank={rank}", "--follow")

    def metrics(self) -> dict[str, dict[int, float]]:
        """Its metrics by name and step. `pandas.DataFrame` takes this as it is."""
        curves: dict[str, dict[int, float]] = {}
        for point in self._command.json("metrics", self)["points"]:
            curves.setdefault(point["figure"], {})[point["step"]] = _number(point["value"])
        return curves

    def fetch(self, to: str | os.PathLike[str] = ".", *, force: bool = False) -> Path:
        """Brings back what its `download` names, and returns the directory."""
        self._command.text("fetch", self, f"--to={os.fspath(to)}", *(["--force"] if force else []))
        return Path(to)

    def result(self, timeout: float | None = None, *, call: int | None = None) -> Any:
        """Waits for a job of an `Executor`, also of another process, and returns or raises what its function did.

        `call` chooses among the calls of a job that has made several, from 0. Results are pickles: read only jobs that you trust.
        """
        from .results import of_job

        return of_job(self, call, timeout)

    def cancel(self) -> None:
        """Cancelling a finished job changes nothing."""
        self._command.text("cancel", self)

    def pause(self) -> None:
        """Stops it at a checkpoint and frees its GPUs, until `resume`."""
        self._command.text("pause", self)

    def resume(self) -> None:
        """Lets a paused job continue."""
        self._command.text("resume", self)

    def scale(self, least: int, most: int | None = None) -> None:
        """Changes its workers, or a service's replicas."""
        self._command.text("scale", self, str(least) if most is None else f"{least}-{most}")

    def url(self) -> str:
        """Where a service is asked."""
        urls = self.details().get("service", {}).get("urls")
        if not urls:
            raise BerthError(f"job {self} has no address: it is no service that runs, or no gateway does", 0)
        return str(urls[0])

    def elements(self) -> list[Job]:
        """Those of a sweep that have become jobs, in their order."""
        return [Job(element["id"], self._command) for element in self._elements()]

    def results(self) -> list[dict[str, Any]]:
        """A row for each of these, with `job`, `state`, its parameters as texts and the last value of each metric.

        A name that is taken gets `parameters.` or `figures.` before it.
        """
        elements = self._elements()
        taken = {"job", "state", *(name for element in elements for name in element["parameters"])}
        rows = []
        for element in elements:
            row = {"job": Job(element["id"], self._command), "state": element["state"]}
            for name, value in element["parameters"].items():
                row[f"parameters.{name}" if name in ("job", "state") else name] = value
            for name, value in element["figures"].items():
                row[f"figures.{name}" if name in taken else name] = _number(value)
            rows.append(row)
        return rows

    def _elements(self) -> list[Details]:
        array = self if self.isdigit() else self.details()["id"]
        listed = self._command.json("jobs", "--all", f"--array={array}", f"--limit={2**31}")
        return sorted((job for job in listed["jobs"] if "index" in job), key=lambda job: int(job["id"]))


class Workflow(Mapping[str, Job]):
    """The jobs of a workflow, by their keys in its file."""

    def __init__(self, jobs: Mapping[str, Job], command: Command) -> None:
        self._jobs = dict(jobs)
        self._command = command

    def __getitem__(self, key: str) -> Job:
        return self._jobs[key]

    def __iter__(self) -> Iterator[str]:
        return iter(self._jobs)

    def __len__(self) -> int:
        return len(self._jobs)

    def __repr__(self) -> str:
        return f"Workflow({self._jobs})"

    def wait(self, timeout: float | None = None) -> dict[str, Details]:
        """Waits for all its jobs, and returns their details."""
        self._command.ends(list(self.values()), timeout)
        return {key: job.details() for key, job in self.items()}

    def cancel(self) -> None:
        """Cancels those of its jobs that are not over."""
        self._command.text("cancel", *self.values())


def _number(value: float | None) -> float:
    return math.nan if value is None else value

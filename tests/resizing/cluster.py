"""A cluster of real daemons on this machine, from the `berth` on the PATH, and jobs on it that write down their steps."""

from __future__ import annotations

import contextlib
import json
import os
import signal
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple, TypeVar

import harness
from harness import until

ROOT = Path(__file__).resolve().parents[2]
T = TypeVar("T")


class Step(NamedTuple):
    """A line of a job's log of steps."""

    time: float
    number: int
    rank: int
    size: int
    pid: int


class Cluster(harness.Cluster):
    """Its directory is also where jobs work."""

    def __init__(self, masters: int = 1, agents: int = 2, gpus: int = 2, policy: str = "fifo", production_timeouts: bool = False) -> None:
        super().__init__(masters, production_timeouts=production_timeouts)
        self._jobs = 0
        try:
            self.start_masters({"policy": policy})
            self.start_nodes(agents, cpus=16, private=True, gpus=[{"model": "sim", "memory": "16GiB", "count": gpus}])
        except BaseException:
            self.close()
            raise

    def berth(self, *words: Any, **how: Any) -> str:
        """What a command prints, with its errors."""
        done = self.run(*words, timeout=300, **how)
        return done.stdout if "json" in words else done.stdout + done.stderr

    def submit(self, command: str, **keys: Any) -> Job:
        """`{log}` in the command is the file for its steps, and `{out}` a directory of its own."""
        self._jobs += 1
        work = self.dir / f"job-{self._jobs}"
        work.mkdir()
        env = {"CONDA_PREFIX": sys.prefix, "PYTHONPATH": str(ROOT / "sdk/python"), "PYTHONDONTWRITEBYTECODE": "", **keys.pop("env", {})}
        command = command.replace("{log}", str(work / "steps")).replace("{out}", str(work / "out"))
        (work / "job.json").write_text(json.dumps({"command": command, "gpus": 1, "cpus": 1, "work_dir": str(work), "env": env, **keys}))
        return Job(self, json.loads(self.berth("submit", work / "job.json", "-o", "json"))["id"], work)

    @staticmethod
    def is_alive(pid: int) -> bool:
        return Path(f"/proc/{pid}").exists()


class Job:
    """One that was submitted."""

    def __init__(self, cluster: Cluster, job_id: str, work: Path) -> None:
        self.cluster, self.id, self.work = cluster, job_id, work

    def details(self) -> dict[str, Any]:
        return dict(json.loads(self.cluster.berth("job", self.id, "-o", "json")))

    def steps(self) -> list[Step]:
        text = (self.work / "steps").read_text() if (self.work / "steps").exists() else ""
        lines = (line.split() for line in text[: text.rfind("\n") + 1].splitlines())
        return [Step(float(at), *map(int, rest)) for at, *rest in lines]

    def trains(self, size: int, after: float | None = None, without: int = 0) -> dict[int, int]:
        """Waits until so many ranks have made steps since then, and returns their processes."""
        after = time.time() if after is None else after

        def find() -> dict[int, int] | None:
            newest = [step for step in self.steps()[-3 * size :] if step.time > after]
            pids = {step.rank: step.pid for step in newest}
            is_steady = len(newest) == 3 * size and all(step.size == size for step in newest)
            return pids if is_steady and len(pids) == size and without not in pids.values() else None

        return self.until(f"{size} ranks train", find)

    def until(self, what: str, find: Callable[[], T | None]) -> T:
        """Tells its story if that does not come."""
        try:
            return until(what, find, 180)
        except AssertionError as error:
            raise AssertionError(f"{error}\n{self.story()}") from None

    def settled(self) -> None:
        """Waits until the log has its generation."""
        self.until("it has regrouped", lambda: ((self.details()["current_attempt"] or {}).get("generation") or {}).get("trains"))

    def scale(self, workers: object) -> None:
        self.cluster.berth("scale", self.id, workers)

    def logs(self, *options: object) -> str:
        return self.cluster.berth("logs", self.id, *options, check=False)

    def events(self) -> str:
        return self.cluster.berth("events", "--job", self.id, check=False)

    def story(self) -> str:
        """For the message of a failure."""
        return self.cluster.berth("job", self.id, check=False) + self.events()[-4000:] + self.logs("--all", "--tail", 25)

    def wait(self) -> dict[str, Any]:
        """For its end, which must be a good one."""
        self.cluster.berth("wait", self.id, check=False)
        details = self.details()
        if details["state"] != "completed":
            raise RuntimeError(self.story())
        return details

    def cancel(self) -> None:
        self.cluster.berth("cancel", self.id)
        self.cluster.berth("wait", self.id, check=False)


def send(number: signal.Signals, *pids: int) -> None:
    for pid in pids:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, number)

"""A cluster that runs the scripts of `programs`, each job in a directory of its own."""

from __future__ import annotations

import contextlib
import itertools
import json
import os
import subprocess
import sys
from collections.abc import Iterator
from datetime import datetime
from pathlib import Path
from typing import Any

import harness

HERE = Path(__file__).parent.resolve()
PROGRAMS = HERE / "programs"
PORTS_PER_NODE = 40
ENDED = ("completed", "failed", "cancelled")


class Job:
    def __init__(self, cluster: Cluster, directory: Path, number: str) -> None:
        self.cluster, self.dir, self.id = cluster, directory, number

    def view(self) -> Any:
        return self.cluster.json("job", self.id)

    def events(self, *kinds: str) -> list[dict[str, Any]]:
        lines = self.cluster.berth("events", "--job", self.id, "-o", "json").splitlines()
        return [event for event in map(json.loads, lines) if event["kind"] in kinds]

    def logs(self, attempt: int = 1) -> str:
        done = self.cluster.run("logs", self.id, "--all", "--attempt", attempt, check=False)
        return done.stdout + done.stderr

    def step_times(self) -> list[float]:
        """When each of rank 0's steps began, in all attempts."""
        with contextlib.suppress(FileNotFoundError):
            return [float(line) for line in (self.dir / "steps").read_text().split("\n")[:-1]]
        return []

    def has_ended(self) -> bool:
        return self.view()["state"] in ENDED

    def until(self, what: str, check: Any, seconds: float = 300) -> Any:
        """Gives up at once if the job ends first."""
        harness.until(what, lambda: check() or self.has_ended(), seconds, pause=1)
        if answer := check():
            return answer
        raise AssertionError(f"job {self.id} has ended before this: {what}\n{self.cluster.berth('events', '--job', self.id)}{self.logs()}")

    def event(self, kind: str, seconds: float = 300) -> str:
        return str(self.until(kind, lambda: self.events(kind), seconds)[0]["text"])


def seconds_of(timestamp: str) -> float:
    return datetime.fromisoformat(timestamp.replace("Z", "+00:00")).timestamp()


class Cluster(harness.Cluster):
    """One master with these settings, and up to five nodes with simulated GPUs."""

    def __init__(self, nodes: int, gpus: int, **settings: Any) -> None:
        super().__init__()
        self._numbers = itertools.count()
        try:
            self.start_masters(settings)
            for number in range(1, nodes + 1):
                first = self.port + number * PORTS_PER_NODE
                ports = f"{first}-{first + PORTS_PER_NODE - 1}"
                self.start_agent(f"n{number}", {"address": f"127.0.0.1{number}", "ports": ports, "cpus": 64, "gpus": [{"count": gpus, "model": "a100", "memory": "80GiB"}]})
            self.await_agents()
        except BaseException:
            self.close()
            raise

    def _new_directory(self) -> Path:
        directory = self.dir / f"job-{next(self._numbers)}"
        directory.mkdir()
        return directory

    def sbatch(self, script: str) -> Job:
        directory = self._new_directory()
        self.berth("slurm", "install", directory / "bin")
        env = {**self.env, "PATH": f"{directory}/bin:{self.env['PATH']}"}
        return Job(self, directory, harness.output("sbatch", "--parsable", stdin=script, cwd=directory, env=env).strip())

    def submit(self, command: str, env: dict[str, Any] | None = None, python: str = "python", **keys: Any) -> Job:
        """`command` begins with the name of a script in `programs`. `python` runs it where no launcher does."""
        directory = self._new_directory()
        variables = {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}", "OMP_NUM_THREADS": 1, "GLOO_SOCKET_IFNAME": "lo", **(env or {})}
        job = {"launcher": "torchrun", "command": f"{PROGRAMS}/{command}", "work_dir": str(directory), "grace": "3s", **keys}
        job["env"] = {name: str(value) for name, value in variables.items()}
        if job["launcher"] in (None, "lightning"):
            job["command"] = f"{python} {job['command']}"
        text = json.dumps({key: value for key, value in job.items() if value is not None})
        return Job(self, directory, self.berth("submit", "--parsable", "-", stdin=text).strip())


@contextlib.contextmanager
def busy_loops(count: int) -> Iterator[None]:
    """They compete with all ranks alike, and end by themselves after an hour."""
    loop = "import time\nend = time.monotonic() + 3600\nwhile time.monotonic() < end: pass"
    loops = [subprocess.Popen([sys.executable, "-c", loop], start_new_session=True) for _ in range(count)]
    try:
        yield
    finally:
        for process in loops:
            process.kill()
            process.wait()

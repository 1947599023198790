"""A cluster of real daemons on this machine, from the `berth` on the PATH, and jobs on it that write down their steps."""

from __future__ import annotations

import contextlib
import json
import os
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple, TypeVar

ROOT = Path(__file__).resolve().parents[2]
T = TypeVar("T")


class Step(NamedTuple):
    """A line of a job's log of steps."""

    time: float
    number: int
    rank: int
    size: int
    pid: int


def until(what: str, find: Callable[[], T | None], seconds: float = 120) -> T:
    """Waits for something that is true."""
    deadline = time.monotonic() + seconds
    while not (found := find()):
        if time.monotonic() > deadline:
            raise TimeoutError(f"not within {seconds} s: {what}")
        time.sleep(0.03)
    return found


class Cluster(contextlib.AbstractContextManager["Cluster"]):
    """Its directory is also where jobs work."""

    def __init__(self, masters: int = 1, agents: int = 2, gpus: int = 2, policy: str = "fifo") -> None:
        self._temporary = tempfile.TemporaryDirectory(prefix="resizing-")
        self.dir = Path(self._temporary.name)
        self._env = {**os.environ, "BERTH_DIR": str(self.dir / "c"), "XDG_CONFIG_HOME": str(self.dir)}
        self._jobs = 0
        self.berth("up", f"--masters={masters}", f"--agents={agents}", f"--gpus-per-agent={gpus}", f"--policy={policy}", "--cpus-per-agent=16")

    def __exit__(self, *_error: object) -> None:
        self.berth("down", check=False)
        self._temporary.cleanup()

    def crash(self, name: str) -> None:
        """Kills a daemon, and starts it again a second later where `berth down` finds it."""
        pid = self.daemon(name)
        words = Path(f"/proc/{pid}/cmdline").read_text().rstrip("\0").split("\0")
        send(signal.SIGKILL, pid)
        time.sleep(1)
        again = subprocess.Popen(words, env=self._env, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL, start_new_session=True)
        began = Path(f"/proc/{again.pid}/stat").read_text().rpartition(")")[2].split()[19]
        (self.dir / "c" / name / "pid").write_text(f"{again.pid} {began}\n")
        threading.Thread(target=again.wait, daemon=True).start()

    def berth(self, *words: object, check: bool = True) -> str:
        """What a command prints."""
        done = subprocess.run(["berth", *map(str, words)], env=self._env, capture_output=True, text=True, check=False, timeout=300)
        if check and done.returncode:
            raise RuntimeError(f"berth {words}: {done.stdout}{done.stderr}")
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

    def leader(self) -> str:
        """Its name as a daemon."""
        rows = self.berth("masters").splitlines()
        return "master-" + next(row for row in rows if "leader" in row).split()[0]

    @staticmethod
    def is_alive(pid: int) -> bool:
        return Path(f"/proc/{pid}").exists()

    def daemon(self, name: str) -> int:
        """The process id of one such as `master-1` or `agent-n2`."""
        return int((self.dir / "c" / name / "pid").read_text().split()[0])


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
        except TimeoutError as error:
            raise TimeoutError(f"{error}\n{self.story()}") from None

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

"""Programs and deadlines."""

from __future__ import annotations

import contextlib
import os
import subprocess
import time
from collections.abc import Callable
from pathlib import Path
from signal import SIGKILL
from typing import Any

DEADLINE = 120


def until(what: str, check: Callable[[], Any], seconds: float = DEADLINE, pause: float = 0.1) -> Any:
    """The first true answer of `check`."""
    deadline = time.monotonic() + seconds
    while not (answer := check()):
        if time.monotonic() > deadline:
            raise AssertionError(f"not within {seconds} s: {what}")
        time.sleep(pause)
    return answer


def output(*command: Any, stdin: str = "", check: bool = True, cwd: Path | None = None) -> str:
    words = [str(word) for word in command]
    done = subprocess.run(words, input=stdin, cwd=cwd, capture_output=True, text=True, timeout=DEADLINE, check=False)
    if check and done.returncode:
        raise AssertionError(f"{' '.join(words)} ended with {done.returncode}: {done.stdout}{done.stderr}")
    return done.stdout


class Daemon:
    """A program that can be killed and started again."""

    def __init__(self, file: Path, command: list[str], env: dict[str, str]) -> None:
        self.file, self.command, self.env = file, command, {**os.environ, **env}
        self.start()

    def start(self) -> None:
        with self.file.open("ab") as log:
            self.offset = log.tell()
            streams = {"stdin": subprocess.DEVNULL, "stdout": log, "stderr": log}
            self.process = subprocess.Popen(self.command, env=self.env, start_new_session=True, **streams)

    def runs(self) -> bool:
        return self.process.poll() is None

    def signal(self, number: int) -> None:
        if self.runs():
            with contextlib.suppress(ProcessLookupError):
                os.killpg(self.process.pid, number)

    def kill(self, number: int = SIGKILL) -> int:
        self.signal(number)
        return self.process.wait(DEADLINE)

    def log(self) -> str:
        """Since its last start."""
        return self.file.read_bytes()[self.offset :].decode(errors="replace")

    def until(self, what: str, check: Callable[[], Any]) -> None:
        """Gives up at once if the program ends."""
        with contextlib.suppress(AssertionError):
            until(what, lambda: not self.runs() or check())
            if self.runs():
                return
        raise AssertionError(f"{self.file.name} never {what}:\n{self.log()[-3000:]}")

    def says(self, text: str) -> None:
        self.until(f"says {text!r}", lambda: text in self.log())

    def cpu_seconds(self) -> float:
        fields = Path(f"/proc/{self.process.pid}/stat").read_text().rpartition(")")[2].split()
        return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")

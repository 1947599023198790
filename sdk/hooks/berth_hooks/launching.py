"""Makes the processes that a framework's own launcher starts end as tasks do.

torchrun, Accelerate, DeepSpeed and Lightning kill their ranks within 30 s whatever the job's grace is, and most of them exit with a
code of their own. All start their ranks with `subprocess.Popen` and ask `poll` for their end, in every version, so this hooks there.
"""

from __future__ import annotations

import atexit
import contextlib
import os
import signal
import subprocess
import sys
import threading
import time
from pathlib import Path
from typing import Any

from .hook import Hook

LAUNCHERS = Hook("the grace period of a launcher's ranks")

#: Set by a hooked launcher for the processes that it starts: how many earlier ones have the same `LOCAL_RANK`.
LAUNCHED_RANK = "BERTH_LAUNCHED_RANK"
#: The job's grace in seconds. Berth's launchers set it for the framework's launcher, and ranks do not get it.
GRACE = "BERTH_LAUNCHER_GRACE"
#: The process that starts the others is a rank itself.
IS_RANK = "BERTH_LAUNCHER_IS_RANK"

#: This process's `LAUNCHED_RANK`, which its own children do not inherit.
launched_as: int | None = None


class Ranks:
    """The ranks that this process has started."""

    def __init__(self, grace: float, is_rank: bool) -> None:
        self._grace, self._is_rank, self._pid = grace, is_rank, os.getpid()
        self._started: dict[tuple[str, str], tuple[subprocess.Popen[Any], threading.Thread]] = {}
        #: Exit codes other than 0, in the order of time.
        self._failures: list[int] = []
        self._deadline: float | None = None
        self._must_exit = self._has_started = False

    def is_for_one(self, env: Any) -> bool:
        """True if this is the environment of a rank."""
        return bool(env) and env.get("LOCAL_RANK") not in (None, "0" if self._is_rank else None)

    def number_of(self, env: Any) -> int:
        """The `LAUNCHED_RANK` of a rank that is about to start."""
        if _key(env) in self._started or (self._started and self._is_over):
            # The launcher starts all of them again.
            self._started, self._failures, self._deadline = {}, [], None
        return sum(local_rank == env["LOCAL_RANK"] for _, local_rank in self._started)

    @property
    def _is_over(self) -> bool:
        """The launcher has seen each rank's end."""
        return all(process.returncode is not None for process, _ in self._started.values())

    def add(self, env: Any, process: subprocess.Popen[Any]) -> None:
        """Takes a rank that has just started."""
        if not self._has_started:
            self._has_started = True
            atexit.register(self._exit_if_failed)
            if not self._is_rank and threading.current_thread() is threading.main_thread():
                _take_sigterm(self._on_sigterm)
        waiter = threading.Thread(target=self._await, args=(process, self._failures), daemon=True)
        waiter.start()
        self._started[_key(env)] = (process, waiter)

    def polled(self, process: subprocess.Popen[Any]) -> None:
        """Keeps a failure from the launcher until the other ranks have had their grace."""
        if not (process.returncode or self._must_exit) or all(process is not one for one, _ in self._started.values()):
            return
        if self._is_rank:
            # Lightning would kill this process now. Its ranks cannot save without the one that has failed.
            self._failures.append(_as_shell(process.returncode))
            self._exit_if_failed()
        deadline = self._ask(by_agent=False)
        for rank, waiter in self._started.values():
            waiter.join(max(deadline - time.monotonic(), 0))
            if waiter.is_alive():
                _send(rank.pid, signal.SIGKILL)
        if self._must_exit:
            self._must_exit = False
            sys.exit(0 if not self._running() else 128 + signal.SIGKILL)

    def _await(self, process: subprocess.Popen[Any], failures: list[int]) -> None:
        """Launchers look only now and then, when the peers of the first failure have failed too."""
        leads_group = _leads_group(process.pid)
        try:
            end = os.waitid(os.P_PID, process.pid, os.WEXITED | os.WNOWAIT)
            assert end is not None
            code = end.si_status if end.si_code == os.CLD_EXITED else -end.si_status
        except ChildProcessError:
            code = process.wait()
        if self._deadline is not None and leads_group:
            # The rank's helpers have outlived it.
            with contextlib.suppress(OSError):
                os.killpg(process.pid, signal.SIGTERM)
        if code:
            failures.append(_as_shell(code))

    def _running(self) -> list[int]:
        return [process.pid for process, waiter in self._started.values() if waiter.is_alive()]

    def _ask(self, by_agent: bool) -> float:
        """Sends SIGTERM once, and returns when the grace is over."""
        if self._deadline is None:
            self._deadline = time.monotonic() + self._grace
            for pid in self._running():
                if not (by_agent and _is_asked_by_agent(pid)):
                    _terminate(pid)
        return self._deadline

    def _on_sigterm(self, number: int, _frame: object) -> None:
        if not self._running():
            sys.exit(128 + number)
        self._must_exit = True
        self._ask(by_agent=True)

    def _exit_if_failed(self) -> None:
        if self._failures and os.getpid() == self._pid:
            for stream in (sys.stdout, sys.stderr):
                with contextlib.suppress(OSError, ValueError):
                    stream.flush()
            os._exit(self._failures[0])


def _key(env: Any) -> tuple[str, str]:
    """Lightning sets only `LOCAL_RANK`, and torchrun's `--virtual-local-rank` makes that 0 for all."""
    return env.get("RANK", ""), env["LOCAL_RANK"]


def _as_shell(code: int) -> int:
    return code if code >= 0 else 128 - code


def _take_sigterm(handler: Any) -> None:
    """For good: some launchers set their own handler after they have started the ranks."""
    set_handler = signal.signal
    set_handler(signal.SIGTERM, handler)
    signal.signal = lambda number, other: handler if number == signal.SIGTERM else set_handler(number, other)  # type: ignore[assignment]


def _is_asked_by_agent(pid: int) -> bool:
    """It signals the processes of the task's group that handle SIGTERM. A second time would begin their saving anew."""
    with contextlib.suppress(OSError, ValueError):
        name = Path(f"/proc/{pid}/comm").read_text()
        # A copy of a standby runs in its place.
        pid = int(name.removeprefix("berth:")) if name.startswith("berth:") else pid
        caught = Path(f"/proc/{pid}/status").read_bytes().partition(b"\nSigCgt:")[2].split()[0]
        return os.getpgid(pid) == os.getpgrp() and bool(int(caught, 16) >> (signal.SIGTERM - 1) & 1)
    return False


def _leads_group(pid: int) -> bool:
    with contextlib.suppress(OSError):
        return os.getpgid(pid) == pid
    return False


def _send(pid: int, number: int) -> None:
    with contextlib.suppress(OSError):
        (os.killpg if _leads_group(pid) else os.kill)(pid, number)


def _terminate(pid: int) -> None:
    """Signals the rank alone, which needs its data loader and other helpers to save. A script that only waits for the program is no rank."""
    with contextlib.suppress(OSError):
        if Path(f"/proc/{pid}/wchan").read_text() != "do_wait":
            return os.kill(pid, signal.SIGTERM)
    return _send(pid, signal.SIGTERM)


def install() -> None:
    """In the process of a launcher, and in its ranks."""
    global launched_as
    number = os.environ.pop(LAUNCHED_RANK, "")
    launched_as = int(number) if number.isdecimal() else None
    if GRACE in os.environ:
        LAUNCHERS.install()


@LAUNCHERS.patches("subprocess", needs=["Popen.poll"])
def _hook_processes(_module: object) -> None:
    environ = os.environ
    is_rank = bool(environ.pop(IS_RANK, ""))
    ranks = Ranks(float(environ.pop(GRACE) if is_rank else environ[GRACE]), is_rank)
    start, poll = subprocess.Popen.__init__, subprocess.Popen.poll

    def started(process: subprocess.Popen[Any], *args: Any, **keys: Any) -> None:
        if not ranks.is_for_one(keys.get("env")):
            return start(process, *args, **keys)
        keys["env"] = {name: value for name, value in keys["env"].items() if name != GRACE}
        keys["env"][LAUNCHED_RANK] = str(ranks.number_of(keys["env"]))
        start(process, *args, **keys)
        return ranks.add(keys["env"], process)

    def polled(process: subprocess.Popen[Any]) -> int | None:
        code = poll(process)
        ranks.polled(process)
        return code

    LAUNCHERS.replace(subprocess.Popen, "__init__", started)
    LAUNCHERS.replace(subprocess.Popen, "poll", polled)

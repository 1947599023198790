"""What the supervisor knows of its program besides the files: the hooks leave notes in the task's directory."""

from __future__ import annotations

import contextlib
import os
import select
import signal
import threading
from pathlib import Path
from typing import NamedTuple

from .pattern import ANSWER, BACKGROUND, SAVED, SAVED_STEP, SAVING, STEP_TIMES, TRUSTS_FIRST_SAVE, WRITING, Pattern
from .relay import Relay
from .resume import file_time_ns, steps_until
from .saves import Activity
from .writes import Ending

#: The program may get SIGTERM so long before the supervisor notices its own.
SIGNAL_SKEW_NS = 100_000_000
#: The size of a `sigset_t`, in words.
_SIGSET_WORDS = 16


class End(NamedTuple):
    code: int
    #: The program chose to end.
    is_well: bool
    time_ns: int


class Observer:
    """SIGTERM must be blocked in all threads."""

    def __init__(self, pattern: Pattern, task_dir: Path, relay: Relay) -> None:
        self._pattern, self._task_dir, self._relay = pattern, task_dir, relay
        self._stopped_ns = self._busy_ns = 0
        threading.Thread(target=self._await_stop, daemon=True).start()

    def _await_stop(self) -> None:
        """Leaves the signal pending."""
        with contextlib.suppress(ImportError, OSError, AttributeError, ValueError):
            import ctypes

            mask = (ctypes.c_ulong * _SIGSET_WORDS)(1 << signal.SIGTERM - 1)
            select.select([ctypes.CDLL(None).signalfd(-1, mask, os.O_CLOEXEC)], [], [])
            self._stopped_ns = file_time_ns()

    def activity(self, ended: End | None) -> Activity:
        """As of now."""
        now_ns, relay = file_time_ns(), self._relay
        if any(self._task_dir.glob(f"{SAVING}*")):
            self._busy_ns = now_ns
        return Activity(
            now_ns,
            # A program that reports nothing does not tell its size. Each task then counts as a rank.
            processes=relay.processes if relay.processes > 1 else int(os.environ.get("WORLD_SIZE", "1")),
            steps=self.steps_at(now_ns),
            busy_ns=self._busy_ns,
            is_asynchronous=(self._task_dir / BACKGROUND).exists(),
            saved_ns=self._number(SAVED) or 0,
            is_asked=relay.is_asked,
            ending=None if ended is None else Ending(ended.time_ns, ended.is_well, self._interrupted_ns(ended)),
            trusts_first_save=os.environ.get(TRUSTS_FIRST_SAVE) == "1",
        )

    def _interrupted_ns(self, end: End) -> int:
        if signal.SIGTERM not in signal.sigpending():
            return 0
        stopped_ns = self._stopped_ns or end.time_ns
        try:
            written_ns = (self._task_dir / WRITING).stat().st_mtime_ns
        except OSError:
            # Only the hooks can tell whether a file was begun just before the signal. A shell runs its trap between two commands.
            written_ns = max((found.modified_ns for found in self._pattern.find()), default=0)
        return 0 if written_ns >= stopped_ns - SIGNAL_SKEW_NS else stopped_ns

    def _number(self, name: str) -> int | None:
        with contextlib.suppress(OSError, ValueError):
            return int((self._task_dir / name).read_text())
        return None

    def steps_at(self, time_ns: int) -> int | None:
        """The program's own count."""
        return steps_until(self._task_dir / STEP_TIMES, time_ns)

    def counted_step(self, time_ns: int) -> int | None:
        """The step of the training, if the hooks count it."""
        steps = self.steps_at(time_ns) if self._relay.is_counted else None
        return None if steps is None else self._relay.resumption.first_step + steps

    def saved_step(self) -> int | None:
        """The step of Accelerate's last save."""
        with contextlib.suppress(OSError, ValueError):
            text = (self._task_dir / SAVED_STEP).read_text()
            return int(text) + (self._relay.resumption.first_step if text.startswith("+") else 0)
        return None

    @property
    def is_saving(self) -> bool:
        """True within Accelerate's `save_state`, which writes any number of the script's objects after its own last file."""
        return (self._task_dir / SAVING).exists()

    def trains_on(self, written_ns: int) -> bool:
        """True if the program saves on request, and has written this checkpoint unasked."""
        if not (self._task_dir / ANSWER).exists():
            return False
        answered_ns = self._number(ANSWER)
        return answered_ns is None or written_ns < answered_ns

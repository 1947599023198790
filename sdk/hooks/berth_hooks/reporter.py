"""Speaks to the agent for a training that does not."""

from __future__ import annotations

import atexit
import contextlib
import functools
import math
import os
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Callable

from . import connection, launching
from .checkpoints.pattern import ANSWER, COUNTING_SOCKET, RESUMED_STEP, SAVED, STEP_TIMES
from .checkpoints.resume import StepTimes, file_time_ns
from .client.task import SAVE_SECONDS, Task

#: Processes with one of these set to another number than 0 leave reporting to the first of their worker.
LOCAL_RANKS = ("LOCAL_RANK", "OMPI_COMM_WORLD_LOCAL_RANK", "MPI_LOCALRANKID", "HOROVOD_LOCAL_RANK")

#: Longest time that the end of a program may take before it counts as hung.
END_SECONDS = 600.0
#: Shortest time between two reports. After a step the caches are cold, and a report takes some 100 µs.
REPORT_SECONDS = 0.5


class Reporter:
    """Counts steps and reports them, until somebody who knows better does."""

    def __init__(self) -> None:
        #: True if steps are counted from this program's start. Its supervisor knows whether it has read its checkpoint.
        self.since_start = os.environ.get(COUNTING_SOCKET) == os.environ.get("BERTH_SOCKET", "")
        #: Steps of the optimizer; not counted if a framework tells its own.
        self.steps = 0 if self.since_start else int(os.environ.get(RESUMED_STEP, "0"))
        self._said: dict[str, object] | None = None
        self._optimizer: int | None = None
        # Optimizers that have stepped since that one did, and how often.
        self._others: dict[int, int] = {}
        self._step = 0
        self._loss: Any = None
        self._stepped = 0.0
        self._last_step = 0
        self._last = -math.inf
        self._paused = False
        self._saying = threading.Lock()
        self._framework = False
        #: False while steps of optimizers are not those of the training.
        self.counts = True
        #: Called in every process, also in those that leave reporting to another.
        self.on_step: Callable[[], object] = lambda: None
        self.on_pause: Callable[[], object] = lambda: None

    @functools.cached_property
    def _task(self) -> Task | None:
        # Not before the first step: spawned processes learn their rank after their start.
        if launching.launched_as or any(os.environ.get(name, "0") != "0" for name in LOCAL_RANKS):
            return None
        task = connection.task()
        atexit.register(self.pause, END_SECONDS)
        return task

    @functools.cached_property
    def _times(self) -> StepTimes | None:
        try:
            return StepTimes(Path(os.environ["BERTH_TASK_DIR"], STEP_TIMES)) if self.since_start and self._task else None
        except (OSError, KeyError):
            return None

    def stepped(self, optimizer: object, _args: object, _kwargs: object) -> None:
        """An optimizer has done a step. One of each makes a step of the training, so one counts until another goes on without it."""
        if self._framework or not self.counts:
            return
        own = id(optimizer)
        steps = self._others[own] = self._others.get(own, 0) + 1
        if self._optimizer in (None, own) or steps > 1:
            self.steps += steps
            self._optimizer, self._others = own, {}
            if self._times is not None:
                self._times.note(self.steps)
            self._note(self.steps, None)

    @contextlib.contextmanager
    def uncounted(self) -> Iterator[None]:
        """Steps of optimizers inside are no training."""
        self.counts = False
        try:
            yield
        finally:
            self.counts = True

    def told(self, step: int, loss: object) -> None:
        """A framework says at which step of the whole training it is. The loss is a number, a tensor or none."""
        self._framework = True
        if self._times is not None:
            self._times.note(step)
        self._note(step, loss)

    def pause(self, seconds: float = SAVE_SECONDS) -> None:
        """The next step may take so long to come."""
        self.on_pause()
        if self._task is not None:
            self.flush()
            self._paused = True
            self._task._announce_pause(seconds)

    def flush(self) -> None:
        """Reports the last step, if it came too soon after the one before. Any thread may call it."""
        if self._step != self._last_step:
            self._say()

    def resume(self) -> None:
        """The pause is over, so a hang before the next step is not excused."""
        task = self._task if self._paused else None
        if task is not None and task._channel is not None and task._progress is not None:
            task._channel.progress(task._progress)

    def is_asked(self) -> bool:
        """True if Berth waits for a checkpoint."""
        return self._task is not None and self._task.checkpoint_requested

    def offer_saves(self) -> None:
        """The program saves on request, so Berth need not stop it at a checkpoint of its own schedule."""
        self._tell_supervisor("")

    def answer(self) -> None:
        """The next checkpoint is the one that Berth has asked for."""
        self._tell_supervisor(str(file_time_ns()))

    def _tell_supervisor(self, text: str, name: str = ANSWER) -> None:
        if self._task is not None:
            with contextlib.suppress(OSError, KeyError):
                Path(os.environ["BERTH_TASK_DIR"], name).write_text(text)

    def saved(self) -> bool:
        """The checkpoint that Berth has asked for is written. Waits for the stop, because more steps would be lost; true if it came."""
        if self._task is not None:
            self._tell_supervisor(str(time.time_ns()), SAVED)
            self._task._saved_elsewhere()
            if self._task.stop_requested:
                return True
        self.offer_saves()
        return False

    def _note(self, step: int, loss: object) -> None:
        self.on_step()
        self._step, self._loss, self._stepped = step, loss, time.monotonic()
        if self._paused or self._stepped - self._last >= REPORT_SECONDS:
            self._say()

    def _say(self) -> None:
        if self._saying.acquire(blocking=False):
            try:
                self._send_progress()
            finally:
                self._saying.release()

    def _send_progress(self) -> None:
        # Infinite for the first step, and then not reported.
        step_ms = (self._stepped - self._last) * 1000 / max(1, self._step - self._last_step)
        self._last, self._last_step, self._paused = self._stepped, self._step, False
        task = self._task
        # A script that reports by itself knows more.
        if task is None or task._progress is not self._said:
            return
        # Reading it from a GPU would make the step wait.
        is_near = isinstance(self._loss, (int, float)) or (getattr(self._loss, "is_cpu", False) and self._loss.numel() == 1)
        task._since_start = self.since_start and not self._framework
        task.progress(self._step, loss=float(self._loss) if is_near else None, step_ms=step_ms)
        task._since_start = False
        self._said = task._progress

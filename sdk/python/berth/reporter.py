"""Speaks to the agent for a training that does not."""

from __future__ import annotations

import atexit
import functools
import os
import time

from . import task as tasks
from .pattern import RESUMED_STEP

#: Processes with one of these set to another number than 0 leave reporting to the first of their worker.
LOCAL_RANKS = ("LOCAL_RANK", "OMPI_COMM_WORLD_LOCAL_RANK", "MPI_LOCALRANKID", "HOROVOD_LOCAL_RANK")

#: Longest time that the end of a program may take before it counts as hung.
END_SECONDS = 600.0


class Reporter:
    """Counts steps and reports them, until somebody who knows better does."""

    def __init__(self) -> None:
        #: Steps of the optimizer; not counted if a framework tells its own.
        self.steps = int(os.environ.get(RESUMED_STEP, "0"))
        self._said: dict[str, object] | None = None
        self._optimizer: int | None = None
        self._last = 0.0
        self._framework = False

    @functools.cached_property
    def _task(self) -> tasks.Task | None:
        # Not before the first step: spawned processes learn their rank after their start.
        if any(os.environ.get(name, "0") != "0" for name in LOCAL_RANKS):
            return None
        task = tasks.init()
        atexit.register(self.pause, END_SECONDS)
        return task

    def stepped(self, optimizer: object, _args: object, _kwargs: object) -> None:
        """An optimizer has done a step. Of several the first counts: one of each makes a step of the training."""
        if self._framework:
            return
        if self._optimizer is None:
            self._optimizer = id(optimizer)
        if self._optimizer == id(optimizer):
            self.steps += 1
            self._say(self.steps, None)

    def told(self, step: int, loss: float | None) -> None:
        """A framework says at which step of the whole training it is."""
        self._framework = True
        self._say(step, loss)

    def pause(self, seconds: float = tasks.SAVE_SECONDS) -> None:
        """The next step may take so long to come."""
        if self._task is not None:
            self._task._announce_pause(seconds)

    def is_asked(self) -> bool:
        """True if Berth waits for a checkpoint."""
        return self._task is not None and self._task.checkpoint_requested

    def saved(self) -> None:
        """The checkpoint that Berth has asked for is written. Waits for the stop, because more steps would be lost."""
        if self._task is not None:
            self._task._saved_elsewhere()

    def _say(self, step: int, loss: float | None) -> None:
        task = self._task
        # A script that reports by itself knows more.
        if task is None or task._progress is not self._said:
            return
        now = time.monotonic()
        step_ms = (now - self._last) * 1000 if self._last else None
        self._last = now
        task.progress(step, loss=loss, step_ms=step_ms)
        self._said = task._progress

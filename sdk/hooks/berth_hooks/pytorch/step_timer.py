"""Splits each step of an unchanged script into the model's passes, the rest of the script, input, and collectives."""

from __future__ import annotations

import contextlib
import itertools
import os
import sys
import threading
import time
from collections import UserDict, deque
from typing import NamedTuple

from ..client.timeline import Timeline

MODEL, SCRIPT, INPUT, COLLECTIVE = range(4)
#: Steps that wait to be reported.
MAX_SAMPLES = 1024
#: How deep, and at how many items of a container, the work of a batch is looked for.
MAX_DEPTH, MAX_ITEMS = 4, 64
#: Asking the kernel is the costliest part of a hook, so a wait for a CPU may be booked on a part that begins this much later.
CPU_WAIT_RESOLUTION_SECONDS = 0.001


class StepNote(NamedTuple):
    """What the host knows of a step when it ends."""

    step: int
    work: int
    cpu_wait_ns: int
    #: Batches that came from a loader's workers.
    batches: int
    is_regular: bool


def elements(value: object, depth: int = 0) -> int | None:
    """The elements of the tensors in a batch; none if it holds something whose size is unknown."""
    if isinstance(value, sys.modules["torch"].Tensor):
        return int(value.numel())
    if value is None or isinstance(value, (int, float)):
        return 0
    if isinstance(value, str):
        return len(value)
    if isinstance(value, UserDict):
        value = value.data
    if depth >= MAX_DEPTH or not isinstance(value, (list, tuple, dict)):
        return None
    total = 0
    for item in itertools.islice(value.values() if isinstance(value, dict) else value, MAX_ITEMS):
        count = elements(item, depth + 1)
        if count is None:
            return None
        total += count
    return total * max(len(value), MAX_ITEMS) // MAX_ITEMS


class StepTimer:
    """The thread that trains calls the methods, and `RankMonitor` reads the attributes."""

    def __init__(self) -> None:
        self.timeline: Timeline[StepNote] = Timeline(4, SCRIPT)
        self.thread = threading.main_thread().ident
        self.steps = 0
        #: Counts batches, forward passes and checkpoint writes.
        self.signs_of_life = 0
        self.samples: deque[tuple[StepNote, list[float]]] = deque(maxlen=MAX_SAMPLES)
        #: The last collective that was begun.
        self.collective = ""
        self.backward_depth = 0
        #: The workers of the loader that the last training batch came from.
        self.loader_workers = 0
        #: The first rank that holds a replica of this one's model, if a wrapper has shown it.
        self.first_replica: int | None = None
        self.has_wrapper = False
        #: DDP waits for gradients in native code, and other wrappers in calls that are hooked.
        self.has_ddp = False
        #: It has sent to a single rank or received from one, as the stages of a pipeline do.
        self.is_stage = False
        self._in_forward = False
        self._work: int | None = 0
        self._batches = 0
        # The first step includes the program's start.
        self._is_regular = False
        self._schedstat: int | None = None
        self._cpu_wait_ns = self._run_delay_ns = 0
        self._next_read = 0.0

    def enter(self, part: int) -> int:
        """Returns the part to go back to."""
        timeline = self.timeline
        before = timeline.part
        if part != before:
            timeline.switch(part)
            # The time to wake up from a collective belongs to the collective.
            if timeline.since >= self._next_read and COLLECTIVE in (part, before):
                self._read_cpu_wait(before)
        return before

    def loaded(self, batch: object, workers: int) -> None:
        """A loader has returned a batch."""
        if not sys.modules["torch"].is_grad_enabled():
            return self.skip_step()
        self.loader_workers = workers
        self._batches += workers > 0
        if not self.has_wrapper:
            self._begin_forward(batch)
        return None

    def forward(self, inputs: object) -> None:
        """A wrapper such as DDP begins a forward pass. Of nested wrappers, the outermost sees the batch."""
        if not self.has_wrapper:
            self.has_wrapper, self._in_forward, self._work = True, False, 0
        if not self._in_forward and not self.backward_depth and sys.modules["torch"].is_grad_enabled():
            self._begin_forward(inputs)

    def backward_ended(self, before: int) -> None:
        self.backward_depth -= 1
        self._in_forward = False
        self.enter(before if self.backward_depth else SCRIPT)

    def skip_step(self) -> None:
        """This step holds an evaluation, a checkpoint or a compilation, so it is not reported."""
        self._is_regular = False

    def end_step(self) -> None:
        self.steps += 1
        if time.perf_counter() >= self._next_read:
            self._read_cpu_wait(self.timeline.part)
        if self.thread != threading.get_ident() or self.steps == 1:
            self._follow_thread()
        note = StepNote(self.steps, self._work or 0, self._cpu_wait_ns, self._batches, self._is_regular)
        for step in self.timeline.end_step(note):
            if step[0].is_regular:
                self.samples.append(step)
        self._work, self._cpu_wait_ns, self._batches, self._is_regular, self._in_forward = 0, 0, 0, True, False
        if not self.backward_depth:
            self.timeline.part = SCRIPT

    def _begin_forward(self, inputs: object) -> None:
        count = elements(inputs)
        self._work = None if count is None or self._work is None else self._work + count
        self._in_forward = True
        self.enter(MODEL)

    def _follow_thread(self) -> None:
        self.thread = threading.get_ident()
        if self._schedstat is not None:
            os.close(self._schedstat)
            self._schedstat = None
        # Some kernels and sandboxes keep no such statistics.
        with contextlib.suppress(OSError):
            self._schedstat = os.open("/proc/thread-self/schedstat", os.O_RDONLY)
            self._read_cpu_wait(COLLECTIVE)
        self._cpu_wait_ns = 0

    def _read_cpu_wait(self, part: int) -> None:
        """Adds the time that the thread has spent in a run queue during `part`. A GPU's time does not depend on it."""
        self._next_read = time.perf_counter() + CPU_WAIT_RESOLUTION_SECONDS
        if self._schedstat is None or self.timeline.stream is not None:
            return
        try:
            delay_ns = int(os.pread(self._schedstat, 64, 0).split()[1])
        except (OSError, ValueError, IndexError):
            self._schedstat = None
            return
        if part != COLLECTIVE:
            self._cpu_wait_ns += delay_ns - self._run_delay_ns
        self._run_delay_ns = delay_ns

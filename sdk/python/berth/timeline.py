"""Books the time of training steps on their parts, by the host's clock or, on CUDA, by events in the training's stream.

CUDA calls return before their kernels have run, so the host's clock shows nothing of a slow GPU. An event is stamped when the GPU
reaches it. Events are read only once they are complete, a step or more later, so the host never waits for the GPU.
"""

from __future__ import annotations

import sys
import time
from collections import deque
from typing import Any, Callable, Generic, TypeVar

Note = TypeVar("Note")

#: A step with more changes of part, such as one with an evaluation in it, is not timed on CUDA.
MAX_MARKS = 4096
#: The most steps that may wait for the GPU.
MAX_PENDING_STEPS = 64


def training_stream(device: Any = None) -> Any:
    """The current CUDA stream of `device`, or of a GPU that the process uses; none on CPUs. It never creates a CUDA context."""
    torch = sys.modules.get("torch")
    if torch is None or not hasattr(torch, "cuda") or not torch.cuda.is_initialized():
        return None
    if device is None:
        candidates = (torch.cuda.current_device(), *range(torch.cuda.device_count()))
        device = next(filter(torch._C._cuda_hasPrimaryContext, candidates), None)
    return None if device is None else torch.cuda.current_stream(device)


class Timeline(Generic[Note]):
    """Parts are numbers below `parts`, and times are in seconds. Used by the thread that trains."""

    def __init__(self, parts: int, part: int, clock: Callable[[], float] = time.perf_counter) -> None:
        #: What the time is being booked on.
        self.part = part
        #: The stream whose events are the clock; none for the host's.
        self.stream: Any = None
        #: The GPU that the training uses, if it is known.
        self.device: Any = None
        self._parts, self._clock = parts, clock
        self._spent = [0.0] * parts
        #: When the open part began, by the host's clock. It stands still on CUDA.
        self.since = clock()
        # Each event with the part that ends at it. The first only begins the step. None if the step is not timed.
        self._marks: list[tuple[int, Any]] | None = None
        self._pending: deque[tuple[Note, list[tuple[int, Any]]]] = deque()
        self._spare_events: list[Any] = []

    def switch(self, part: int) -> None:
        """Books the time so far on the open part, and opens another."""
        if self.stream is None:
            now = self._clock()
            self._spent[self.part] += now - self.since
            self.since = now
        elif self._marks is not None:
            # An event would become a node of the CUDA graph.
            if len(self._marks) >= MAX_MARKS or sys.modules["torch"].cuda.is_current_stream_capturing():
                self._marks = None
            else:
                self._marks.append((self.part, self._record()))
        self.part = part

    def end_step(self, note: Note) -> list[tuple[Note, list[float]]]:
        """Returns the steps whose times have become known, each with its note."""
        self.switch(self.part)
        if self.stream is None:
            spent, self._spent = self._spent, [0.0] * self._parts
            self.stream = training_stream(self.device)
            if self.stream is None:
                return [(note, spent)]
        marks, self._marks = self._marks, None
        if sys.modules["torch"].cuda.is_current_stream_capturing():
            return []
        if marks is not None and len(self._pending) < MAX_PENDING_STEPS:
            self._pending.append((note, marks))
        before, self.stream = self.stream, training_stream(self.device) or self.stream
        is_same = self.stream == before
        if not is_same:
            # An event belongs to the GPU of its first stream.
            self._pending.clear()
            self._spare_events.clear()
        self._marks = [marks[-1] if marks and is_same else (self.part, self._record())]
        done = []
        while self._pending and self._pending[0][1][-1][1].query():
            done.append(self._read(*self._pending.popleft()))
        return done

    def part_on_gpu(self) -> int | None:
        """The part that the stream is in, if it has yet to reach an event. For another thread, while no graph is captured."""
        steps = [marks for _, marks in list(self._pending)] + [list(self._marks or ())]
        return next((part for marks in steps for part, event in marks[1:] if not event.query()), None)

    def _record(self) -> Any:
        event = self._spare_events.pop() if self._spare_events else sys.modules["torch"].cuda.Event(enable_timing=True)
        event.record(self.stream)
        return event

    def _read(self, note: Note, marks: list[tuple[int, Any]]) -> tuple[Note, list[float]]:
        spent = [0.0] * self._parts
        for (_, begin), (part, end) in zip(marks, marks[1:]):
            spent[part] += begin.elapsed_time(end) / 1000
        # The last one begins the next step.
        self._spare_events += [event for _, event in marks[:-1]]
        del self._spare_events[:-MAX_MARKS]
        return note, spent

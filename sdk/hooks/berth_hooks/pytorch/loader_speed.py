"""How fast a data loader's workers produce batches.

Where the loaders of all ranks are too slow, only the rank whose loader is last in line waits for input, and the others wait for that
rank. So a wait for input is held against a rank only if its loader is slower than theirs. Workers note their time per batch in a
file, since spawned ones share no memory with their rank.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import struct
import sys
from collections import deque

SLOT = struct.Struct("d")
SMOOTHING = 0.3
#: The most steps that a wait is spread over.
MAX_ROUND_STEPS = 64

_seconds: float | None = None


def _path(rank_pid: int) -> str:
    return os.path.join(os.environ["BERTH_TASK_DIR"], f"loader-{rank_pid}")


def note_batch(worker: int, seconds: float) -> None:
    """In a worker, which has taken so long for a batch."""
    global _seconds
    _seconds = seconds if _seconds is None else _seconds + SMOOTHING * (seconds - _seconds)
    with contextlib.suppress(OSError, KeyError):
        file = os.open(_path(sys.modules["multiprocessing"].parent_process().pid), os.O_WRONLY | os.O_CREAT, 0o600)
        try:
            os.pwrite(file, SLOT.pack(_seconds), worker * SLOT.size)
        finally:
            os.close(file)


def seconds_per_batch(workers: int) -> float:
    """In the rank; 0 if unknown. Workers take turns, so the slowest sets the rate."""
    if not workers:
        return 0.0
    try:
        with open(_path(os.getpid()), "rb", buffering=0) as file:
            slots = file.read(workers * SLOT.size)
        return float(max(seconds for (seconds,) in SLOT.iter_unpack(slots)) / workers)
    except (OSError, KeyError, ValueError, struct.error):
        return 0.0


class RecurringWaits:
    """Spreads a wait that recurs in each round of a loader's workers over the steps of the round.

    Workers that are too slow finish at about the same time, so their rank waits long in one step and not at all in the next few.
    """

    def __init__(self) -> None:
        # The first step is not reported, and has waited for the workers to start.
        self._newest_first: deque[float] = deque([float("inf")], maxlen=2 * MAX_ROUND_STEPS)

    def spread(self, wait: float, batches: int, workers: int, batch_seconds: float) -> float:
        """The input time of a step that has waited `wait` seconds for `batches` of the workers."""
        waits = self._newest_first
        waits.appendleft(wait)
        if not 0 < batches < workers:
            return wait
        steps = min(-(-workers // batches), MAX_ROUND_STEPS)
        recurring = min(sum(itertools.islice(waits, steps)), sum(itertools.islice(waits, steps, 2 * steps)))
        # A longer wait has another cause, such as the start of an epoch's workers.
        recurring = min(recurring, steps * batches * batch_seconds)
        return recurring / steps + max(0.0, wait - recurring)

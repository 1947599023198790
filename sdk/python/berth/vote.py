"""What the workers of a `Gang` agree on between two steps."""

from __future__ import annotations

import time
from typing import Any, Callable

from .group import dist, torch

#: Time between two votes on whether to regroup or save, unless a step takes longer.
VOTE_SECONDS = 0.5
#: Weights are compared in votes 2, 4, 8 and so on, and then in every one of this many.
PROBE_EVERY = 64
#: Unequal GPUs may round differently.
TOLERANCE = 1e-3


class Vote:
    """A vote travels during a step, so that nobody waits for it."""

    def __init__(self) -> None:
        self._left, self._steps, self._cast, self._number = 1, 1, time.monotonic(), 0
        self._coming: tuple[Any, Any] | None = None

    def count(self) -> tuple[int, bool]:
        """After each step: the newest generation that all have heard of, and whether to save now."""
        if self._coming is None:
            return 0, False
        (work, word), self._coming = self._coming, None
        work.wait()
        newest, goes_on, steps, *probes = word.tolist()
        if any(-most - least > TOLERANCE * -most for least, most in zip(probes[::2], probes[1::2])):
            raise ValueError("the workers have different weights. Call `gang.model`, not the model itself, and change weights on all alike")
        self._left = self._steps = int(steps)
        return int(newest), not goes_on

    def cast(self, newest: int, saves: bool, probe: Callable[[], list[float]]) -> None:
        """Before each further step. `probe` gives numbers above 0 that are the same on all workers."""
        self._left -= 1
        if self._left > 0:
            return
        now, self._number = time.monotonic(), self._number + 1
        fitting = int(self._steps * VOTE_SECONDS / max(now - self._cast, 1e-6))
        # A few quick steps say little about the next thousand.
        words: list[float] = [newest, not saves, max(1, min(fitting, 2 * self._steps))]
        if self._number > 1 and (self._number % PROBE_EVERY == 0 or PROBE_EVERY % self._number == 0):
            words += [signed for own in probe() for signed in (own, -own)]
        word = torch.tensor(words, dtype=torch.float64)
        self._coming, self._cast = (dist.all_reduce(word, dist.ReduceOp.MIN, async_op=True), word), now

"""At which step all ranks save when Berth asks for a checkpoint.

The request reaches the ranks at different steps, and saving is a collective operation. So rank 0 decides and broadcasts it. A
broadcast in every step would make GPUs wait; each one therefore also says after how many steps the next one comes. Between
quick steps it is read one step later, when it has arrived and nobody waits for it.
"""

from __future__ import annotations

import os
import sys
import time
from typing import Callable

#: Time between two broadcasts, unless a step takes longer. A job has at least 30 s to save.
MEET_SECONDS = 2.0


class Agreement:
    """Every rank has one, and calls it after every step."""

    def __init__(self, is_asked: Callable[[], bool]) -> None:
        self._is_asked = is_asked
        self._steps = 1
        self._left = 1
        self._met = time.monotonic()
        self._coming: Callable[[], list[int]] | None = None

    def is_due(self) -> bool:
        """Counts a step. True on all ranks alike if they have to `meet` now."""
        self._left -= 1
        return self._left <= 0

    def meet(self, processes: int, device: object) -> bool:
        """True on all of so many ranks alike if they save now."""
        if self._coming is None:
            self._coming = _broadcast(self._word(), processes, device)
            if self._steps > 1 and processes > 1:
                return False
        (save, self._steps), self._coming = self._coming(), None
        self._left, self._met = self._steps, time.monotonic()
        return bool(save)

    def _word(self) -> list[int]:
        """Whether to save, and the steps until the next meeting."""
        fitting = int(self._steps * MEET_SECONDS / max(time.monotonic() - self._met, 1e-6))
        # A few quick steps say little about the next thousand.
        return [int(self._is_asked()), max(1, min(fitting, 2 * self._steps))]


def end_together(is_stopped: bool, processes: int, device: object) -> None:
    """After a save on request, all ranks exit if rank 0 has been told to stop. A further step would be made twice."""
    if _broadcast([int(is_stopped), 0], processes, device)()[0]:
        sys.exit(os.EX_TEMPFAIL)


def _broadcast(word: list[int], processes: int, device: object) -> Callable[[], list[int]]:
    """Sends off the word of rank 0. Returns what waits for it."""
    if processes == 1:
        return lambda: word
    torch = sys.modules["torch"]
    group = torch.distributed
    if not group.is_available() or not group.is_initialized() or group.get_world_size() != processes:
        # They talk in another way, as on TPUs. One rank alone must not save.
        return lambda: [0, word[1]]
    tensor = torch.tensor(word, device=device)
    work = group.broadcast(tensor, 0, async_op=True)

    def arrived() -> list[int]:
        work.wait()
        return list(tensor.tolist())

    return arrived

"""What a process that regroups and its agent tell each other: docs/reference/task-socket.md."""

from __future__ import annotations

import os
import threading
import time
from dataclasses import dataclass
from typing import Callable

from .channel import MEMBERSHIP, NEW_RANK
from .task import PROTOCOL_VERSION, Task


@dataclass(frozen=True)
class Generation:
    """Who trains together. `rank` is none for a process that is not one of them."""

    number: int
    rank: int | None
    world_size: int
    address: str
    port: int
    #: It follows on the loss of a member.
    has_loss: bool
    #: It has lost a member itself, and the others wait for a replacement.
    is_broken: bool


class Membership:
    """`on_loss` is called in another thread once the generation that this process is in can make no more steps."""

    def __init__(self, task: Task, on_loss: Callable[[], None]) -> None:
        self._task, self._on_loss = task, on_loss
        self._changed = threading.Condition()
        #: The one that this process is in, or is entering; 0 before the first.
        self.entered = 0
        self._told: Generation | None = None
        task._on_generation = self._hear
        self._hear()

    @property
    def newest(self) -> int:
        """The number of the newest generation that is known here."""
        return max(self.entered, self._told.number if self._told else 0)

    def tell(self, port: int, survives: bool, pause_seconds: float = 0.0) -> None:
        """This process is ready for its first generation, or has entered one."""
        said = {"generation": self.entered, "port": port, "survives": survives, "pause_ms": round(pause_seconds * 1000)}
        self._task._declare(MEMBERSHIP, {"type": "membership", **said})

    def next(self, seconds: float | None, while_broken: Callable[[Generation], None]) -> Generation | None:
        """Waits for a newer generation; none after `seconds`, unless Berth is looking for a replacement."""
        deadline = None if seconds is None else time.monotonic() + seconds
        while True:
            with self._changed:
                told = self._told
                is_for_it = told is not None and (told.rank is not None or self.entered > 0)
                if told is not None and is_for_it and told.number > self.entered and not told.is_broken:
                    self.entered = told.number
                    return told
                self._changed.wait(0.2)
            if told is not None and is_for_it and told.is_broken:
                while_broken(told)
            elif deadline is not None and time.monotonic() > deadline:
                return None

    def rank_after_loss(self, seconds: float) -> int | None:
        """Waits until Berth says who is left; none if it does not, or if this process is not among them."""

        def heard() -> Generation | None:
            told = self._told
            return told if told and (told.is_broken or (told.has_loss and told.number > self.entered)) else None

        with self._changed:
            told = self._changed.wait_for(heard, seconds)
        return told.rank if told else None

    def take_rank(self, rank: int, world_size: int) -> None:
        """Everybody who asks gets these from now on."""
        task = self._task
        if rank != task.rank:
            hello = {"version": PROTOCOL_VERSION, "rank": rank, "epoch": task.attempt, "shows_stacks": True}
            task._declare(NEW_RANK, {"type": "hello", **hello})
        task.rank, task.world_size = rank, world_size
        os.environ.update(RANK=str(rank), WORLD_SIZE=str(world_size))

    def _hear(self) -> None:
        message = self._task._generation
        if message is None:
            return
        told = Generation(**{name: message[name] for name in Generation.__dataclass_fields__})
        # With the lock, so that the group which is ended is not yet the next one.
        with self._changed:
            self._told = told
            if self.entered and (told.is_broken or (told.has_loss and told.number > self.entered)):
                self._on_loss()
            self._changed.notify_all()

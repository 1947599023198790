"""Turns looks at one node's files into the sequence of their writes. It reads no clock and no file."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import NamedTuple

from .pattern import Stamp

SECOND = 10**9
#: For so long a file must stay the same if its format does not prove that it is whole.
SETTLE_NS = 2 * SECOND
_SETTLING = "has just been written"


class Seen(NamedTuple):
    """A file or link at one moment. Names are relative to the pattern's base."""

    #: The match that it is, lies in or belongs to.
    match: str
    stamp: Stamp
    #: It is a marker, pointer file or link beside its match.
    is_beside: bool = False
    #: The target, if it is a link.
    link: str = ""
    #: It is what `checkpoint.complete` names.
    is_marker: bool = False


@dataclass(eq=False)
class Write:
    """One version of a file."""

    name: str
    seen: Seen
    #: When it was first and last written, by the clock of the node that decides.
    began_ns: int
    ended_ns: int
    #: For so long nobody had looked, so an earlier version may have gone unseen.
    blind_ns: int = 0
    #: The steps that the program had made by then, if they are counted.
    steps: int | None = None
    node: int = 0
    #: Why it is not finished.
    lack: str = ""
    #: When it was found overwritten or deleted.
    gone_ns: int = 0
    #: The number of the first whole save that it was no later than; 0 until then.
    save: int = 0
    #: Grows with every attempt that takes the history over.
    age: int = 0

    @property
    def order(self) -> tuple[int, int, int]:
        """Sorts writes by time."""
        return -self.age, self.began_ns, self.seen.stamp.modified_ns


class Ending(NamedTuple):
    """How a program has ended."""

    time_ns: int
    #: It has exited with a code of success.
    is_well: bool
    #: When it was told to stop, unless it has begun to write after that: its handler may have ended it in the middle of a save.
    interrupted_ns: int = 0

    @property
    def has_finished(self) -> bool:
        """True if it has written all that it meant to."""
        return self.is_well and not self.interrupted_ns


class WriteLog:
    """What is there at the first look is not this attempt's work."""

    def __init__(self, now_ns: int, there: Mapping[str, Seen]) -> None:
        self._old = dict(there)
        self._looked_ns = now_ns
        #: The last write of each name that is still there.
        self.current: dict[str, Write] = {}
        #: The steps of the program at a time, if they are counted.
        self.steps_at: Callable[[int], int | None] = lambda _: None

    def look(self, now_ns: int, there: Mapping[str, Seen]) -> list[Write]:
        """Returns the new writes, and updates the earlier ones."""
        since_ns, self._looked_ns = self._looked_ns, now_ns
        self._old = {name: seen for name, seen in self._old.items() if there.get(name) == seen}
        for name in self.current.keys() - there.keys():
            self.current.pop(name).gone_ns = now_ns
        new = []
        for name, seen in there.items():
            last = self.current.get(name)
            if name in self._old or last is not None and last.seen == seen:
                continue
            # The clock of a file server may be wrong, and a renamed file keeps its time.
            time_ns = min(max(seen.stamp.modified_ns, since_ns), now_ns)
            if last is None or not _continues(last, seen):
                if last is not None:
                    last.gone_ns = now_ns
                last = self.current[name] = Write(name, seen, time_ns, time_ns, now_ns - since_ns)
                new.append(last)
            elif last.lack == _SETTLING:
                last.blind_ns += now_ns - since_ns
            last.seen, last.ended_ns, last.steps = seen, time_ns, self.steps_at(time_ns)
            last.lack = "" if seen.link else _SETTLING
        return new

    @property
    def unfinished(self) -> list[Write]:
        """The writes that `examine` has to be asked about."""
        return [write for write in self.current.values() if write.lack]

    def examine(self, write: Write, lack: str, ending: Ending | None, *, is_proven: bool) -> None:
        """Takes what the file itself shows: what it lacks, and whether half of it would look different."""
        if lack or is_proven or (ending.time_ns if ending else self._looked_ns) - write.ended_ns >= SETTLE_NS:
            write.lack = lack
        elif ending is None:
            write.lack = _SETTLING
        else:
            is_finished = ending.has_finished or ending.is_well and write.ended_ns < ending.interrupted_ns
            write.lack = "" if is_finished else "may be cut off: the program may have ended while it wrote this file"


def _continues(last: Write, seen: Seen) -> bool:
    """True if a change belongs to the write before it."""
    if last.lack == _SETTLING:
        return seen.stamp.size > last.seen.stamp.size and not seen.is_beside
    return bool(last.lack)

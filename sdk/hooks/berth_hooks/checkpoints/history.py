"""A job's recent writes, from which it is learned what its saves consist of. It reads no clock and no file."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from .pairing import MAX_PAUSE_NS
from .parts import Naming, Part
from .pattern import Stamp
from .saves import Activity, Check, Search
from .writes import SECOND, Seen, Write

#: Each part's writes of so many whole saves are kept.
REMEMBERED_SAVES = 3
#: Most writes of one part.
MAX_WRITES = 64


class History:
    """Outlives the attempt in each checkpoint, so that only a job's first save is without a model."""

    def __init__(self) -> None:
        self.writes: list[Write] = []
        #: Why each match that has been written is in no whole save.
        self.lacks: dict[str, str] = {}
        self.naming = Naming([], {}, 1)
        self._indexes: dict[str, list[int]] = {}
        self._pause_ns = self._saves = self._known_after = 0
        #: How the program ran at its last write.
        self.processes, self.is_asynchronous = 0, False
        #: Until when it is known to have run after its last write, and its steps by then.
        self.alive: tuple[int, int | None] = (0, None)
        #: Directories of these families have ended with a file that shows them complete, so later ones have to.
        self.closed: set[str] = set()
        #: The matches that their format has kept out of the last search.
        self.rejected: set[str] = set()
        self._last: set[str] = set()

    @property
    def has_new(self) -> bool:
        """True if something was written after the last whole save."""
        return any(not write.save and not write.gone_ns for write in self.writes)

    def newest_whole(self, activity: Activity, check: Check) -> list[Write]:
        """The last write of each part in the newest whole state, the newest first. Each state is returned once."""
        if not self.has_new:
            self.lacks = {}
            return []
        self.writes.sort(key=lambda write: write.order)
        self.naming = Naming(self.writes, self._indexes, activity.processes)
        if self.processes not in (0, activity.processes):
            self._forget_ranks()
        self.processes, self.is_asynchronous = activity.processes, activity.is_asynchronous
        self.alive = (activity.ending.time_ns if activity.ending else activity.now_ns, activity.steps)
        search = Search(self.writes, self.naming, activity, check, self._pause_ns, self._known_after)
        chosen, self.lacks, self.rejected = search.run(), search.lacks, search.rejected
        is_new = any(not write.save for write in chosen)
        if is_new:
            self._saves, self._last = self._saves + 1, {write.name for write in chosen}
            self._indexes = {family: sorted(positions) for family, positions in self.naming.indexes.items() if positions}
            self._pause_ns = max(self._pause_ns, search.longest_pause_ns)
            for write in (write for writes in search.kept.values() for write in writes):
                write.save = write.save or self._saves
        self.writes = [write for writes in search.parts.values() for write in _recent(writes, activity.now_ns)]
        return chosen if is_new else []

    def last_whole(self) -> list[Write]:
        """What `newest_whole` has returned last."""
        saved = sorted((write for write in self.writes if write.save and write.name in self._last), key=lambda write: write.order)
        return list({write.name: write for write in saved}.values())[::-1]

    def _forget_ranks(self) -> None:
        """A job of another size has other ranks, so its next save is like a first one."""
        first: dict[str, Part] = {}
        for part in sorted(map(self.naming.of_write, self.writes)):
            first.setdefault(part.family, part)
        self.writes = [write for write in self.writes if not write.save or self.naming.of_write(write) in first.values()]
        self._known_after = self._saves

    def to_json(self, *, is_whole: bool = True) -> dict[str, Any]:
        """As of the last whole save, or else with all that has been finished since."""
        kept = [write for write in self.writes if write.save or not is_whole and (write.gone_ns or not write.lack)]
        writes = [[one.name, one.seen, one.began_ns, one.ended_ns, one.blind_ns, one.steps, one.save, one.age] for one in kept]
        habits = {"indexes": self._indexes, "pause_ns": self._pause_ns, "processes": self.processes, "is_asynchronous": self.is_asynchronous}
        return {"writes": writes, "last": sorted(self._last), "closed": sorted(self.closed), "alive": self.alive, **habits}

    @classmethod
    def from_json(cls, saved: Mapping[str, Any], *, is_later: bool = True) -> History:
        """For a later attempt, or else to follow the same one further."""
        history = cls()
        history._indexes, history._pause_ns, history.processes = saved["indexes"], saved["pause_ns"], saved["processes"]
        history.is_asynchronous, history._last, history.closed = saved["is_asynchronous"], set(saved["last"]), set(saved["closed"])
        history.alive = history.alive if is_later else tuple(saved["alive"])
        for name, (match, stamp, *rest), began_ns, ended_ns, blind_ns, steps, save, age in saved["writes"]:
            if save or not is_later:
                seen = Seen(match, Stamp(*stamp), *rest)
                history.writes.append(Write(name, seen, began_ns, ended_ns, blind_ns, steps, save=save, age=age + is_later))
                history._saves = max(history._saves, save)
        return history

    @classmethod
    def of_files(cls, base: Path, parts: list[Path], files: Mapping[Path, tuple[int, int]]) -> History:
        """For a checkpoint of a release that kept no history. Each file has its time and size."""
        history = cls()
        for file, stamp in files.items():
            match = next(path for path in (file, *file.parents) if path in parts)
            seen = Seen(str(match.relative_to(base)), Stamp(*stamp))
            history.writes.append(Write(str(file.relative_to(base)), seen, stamp[0], stamp[0], save=1, age=1))
        history._saves, history._last = 1, {write.name for write in history.writes}
        return history

    def adopt_restored(self, there: Mapping[str, Seen]) -> None:
        """A restore gives links new times, and a file system may round those of files."""
        for write in self.last_whole():
            seen, stamp = there.get(write.name), write.seen.stamp
            if seen and seen.stamp.size == stamp.size and (seen.link or abs(seen.stamp.modified_ns - stamp.modified_ns) < SECOND):
                write.seen = seen

    def compare(self, now_ns: int, there: Mapping[str, Seen], min_age: int = 0) -> None:
        """Notes which writes are no longer on this node's disk."""
        for write in self.writes:
            if write.age >= min_age and not write.gone_ns and (write.name not in there or there[write.name].stamp != write.seen.stamp):
                write.gone_ns = now_ns


def _recent(writes: list[Write], now_ns: int) -> list[Write]:
    """What is kept of one part's writes."""
    if writes[-1].gone_ns and now_ns - writes[-1].gone_ns > MAX_PAUSE_NS:
        return []
    oldest = sorted({write.save for write in writes if write.save})[-REMEMBERED_SAVES:][:1]
    return [write for write in writes if not write.save or write.save >= oldest[0]][-MAX_WRITES:]

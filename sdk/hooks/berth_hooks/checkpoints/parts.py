"""Which part of a save a file is. `model-100.pt` and `model-200.pt` are one part, and `rank0.pt` and `rank1.pt` are two.

A number in a name either counts saves or tells parts apart. Words such as `step` and `rank` say which, and otherwise the writes do.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from typing import NamedTuple

from .names import family, parse
from .writes import SECOND, Write

#: Most parts that only a bare number tells apart, unless the job has more processes.
MAX_INDEXES = 16
#: Where no steps are counted, numbered files that follow each other within this time are parts of one save.
ONE_SAVE_NS = 900_000_000
#: The same for files that may be those of ranks.
RANK_SKEW_NS = 15 * SECOND


class Part(NamedTuple):
    """What the files that replace each other from save to save have in common."""

    #: What the parts of all ranks have in common.
    family: str
    indexes: tuple[int, ...]


class Naming:
    """The parts of a job's writes. `learned` has the positions of bare numbers that tell parts apart, by family."""

    def __init__(self, writes: Sequence[Write], learned: dict[str, list[int]], processes: int) -> None:
        matches: dict[str, list[Write]] = defaultdict(list)
        inner: dict[str, list[Write]] = defaultdict(list)
        for write in writes:
            if write.name != write.seen.match:
                inner[family(write.name)].append(write)
            if not write.seen.is_beside:
                matches[family(write.seen.match)].append(write)
        self.indexes = {key: _match_indexes(group, set(learned.get(key, ())), processes) for key, group in matches.items()}
        self._inner = {key: _inner_indexes(group) for key, group in inner.items()}

    def of_match(self, match: str) -> Part:
        """The part that a whole file or directory is."""
        name = parse(match)
        indexes = name.ranks | self.indexes.get(name.family, set())
        return Part(name.family, tuple(number for position, number in enumerate(name.numbers) if position in indexes))

    def of_write(self, write: Write) -> Part:
        """The part that a file is."""
        name, outer = parse(write.name), self.of_match(write.seen.match)
        if write.name == write.seen.match:
            return outer
        if write.seen.is_beside:
            return Part(name.family, outer.indexes if name.numbers else ())
        return Part(name.family, (*outer.indexes, *(name.numbers[position] for position in self._inner[name.family])))

    def label(self, write: Write) -> tuple[int, ...]:
        """The numbers that count saves."""
        name = parse(write.seen.match)
        indexes = name.ranks | self.indexes.get(name.family, set())
        return tuple(number for position, number in enumerate(name.numbers) if position not in indexes)


def _inner_indexes(writes: list[Write]) -> list[int]:
    """Inside a directory, a number tells parts apart if the directory has several such files, unless it is a folder of saves."""
    values: dict[tuple[str, int], list[int]] = defaultdict(list)
    ranks: set[int] = set()
    for write in writes:
        name = parse(write.name)
        for position in range(len(parse(write.seen.match).numbers), len(name.numbers)):
            if position in name.ranks:
                ranks.add(position)
            elif position in name.bare:
                values[write.seen.match, position].append(name.numbers[position])
    # The names in a folder of saves are not written again, and their numbers are not 0, 1, 2…
    is_rewritten = len({(write.name, write.age) for write in writes}) < len(writes)
    for (match, position), numbers in values.items():
        is_range = min(numbers) <= 1 and max(numbers) - min(numbers) < len(set(numbers))
        if len(set(numbers)) > 1 and (is_rewritten or is_range or parse(match).numbers):
            ranks.add(position)
    return sorted(ranks)


def counts_up(earlier: Write, later: Write) -> bool:
    """True if two files of one part are saves in the same folder."""
    return not parse(later.seen.match).numbers and parse(earlier.name).numbers < parse(later.name).numbers


def _match_indexes(writes: list[Write], learned: set[int], processes: int) -> set[int]:
    """The positions of the bare numbers that tell parts apart."""
    indexes = set()
    for position in parse(writes[0].seen.match).bare:
        values = [parse(write.seen.match).numbers[position] for write in writes]
        if 1 < len(set(values)) <= max(MAX_INDEXES, processes):
            # A program that resumes from an earlier checkpoint writes the same numbers again.
            own = [(value, write) for value, write in zip(values, writes) if not write.age]
            is_in_last_name = position >= len(parse(writes[0].seen.match.rpartition("/")[0]).numbers)
            if position in learned or _recurs(own) or is_in_last_name and _is_one_save(own, processes):
                indexes.add(position)
    return indexes


def _recurs(writes: list[tuple[int, Write]]) -> bool:
    """True if a number has come back, in the same name, or as one of 0, 1, 2… under another."""
    values = {value for value, _ in writes}
    is_range = min(values, default=0) <= 1 and max(values, default=0) - min(values, default=0) < len(values)
    last: dict[tuple[str, int], tuple[str, int]] = {}
    turn, before = 0, None
    for value, write in writes:
        turn, before = turn + (value != before), value
        key = (family(write.name), value)
        name, then = last.get(key, (write.name, turn))
        # The files of two directories that are written at once alternate, too.
        is_other = name != write.name and write.name == write.seen.match and is_range
        if then < turn and (name == write.name or is_other):
            return True
        last[key] = (write.name, turn)
    return False


def _is_one_save(writes: list[tuple[int, Write]], processes: int) -> bool:
    """True if the numbers run from 0 or 1 on, and were written together."""
    first: dict[int, Write] = {}
    for value, write in writes:
        first.setdefault(value, write)
    if len(first) < 2:
        return False
    group = list(first.values())
    gaps = [later.began_ns - earlier.ended_ns for earlier, later in zip(group, group[1:])]
    steps = {write.steps for write in group}
    if 1 < processes and max(first) < processes and max(gaps) < RANK_SKEW_NS and (0 in first or len({w.node for w in group}) > 1):
        return True
    is_range = min(first) <= 1 and max(first) - min(first) < len(first)
    return is_range and (max(gaps) < ONE_SAVE_NS if None in steps else len(steps) == 1)

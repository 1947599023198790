"""Which writes of two parts belong to one save.

Without a step in the names, only times relate the files. Ranks that save in the background must then rest between
saves for four times as long as they are apart, up to 15 s, and at least twice as long. A file that is overwritten
twice between two scans counts once. In a first save, `net_0.pt` and `net_1.pt` count as two saves, unless they are
written in one step, within a second, or by two ranks.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from .names import family
from .writes import SECOND, Write

#: The longest pause that is expected within a save, until the job has shown a longer one.
PAUSE_NS = 15 * SECOND
#: Writes that are further apart are never of one save.
MAX_PAUSE_NS = 600 * SECOND
#: A rank that saves in the background may be so many saves ahead of another.
MAX_LEAD = 3


class Series(NamedTuple):
    """The writes of one part, oldest first, and the numbers in their names that count saves."""

    writes: Sequence[Write]
    labels: Sequence[tuple[int, ...]]


class Habits(NamedTuple):
    """How the program writes two parts."""

    #: The longest pause that is expected within a save.
    pause_ns: int
    #: Different processes may write them, each at its own pace.
    are_ranks: bool
    #: It makes no steps while it saves.
    is_synchronous: bool
    #: The longest pause between two writes, in which no third part of their save was written either.
    pause_between: Callable[[Write, Write], int]


class Doubt(NamedTuple):
    """A pair may span the end of a save, unless neither part is written for `quiet_ns` after the `later` of the two."""

    later: Write
    quiet_ns: int
    following: Write | None


@dataclass
class Pairing:
    """Of two series."""

    partners: dict[Write, Write] = field(default_factory=dict)
    doubts: dict[Write, Doubt] = field(default_factory=dict)
    #: The longest pause between two partners.
    pause_ns: int = 0


def pair(one: Series, other: Series, habits: Habits) -> Pairing:
    """By the numbers in their names if these agree, and otherwise by their order."""
    return _by_labels(one, other, habits) or _ByOrder(one.writes, other.writes, habits).result


def _by_labels(one: Series, other: Series, habits: Habits) -> Pairing | None:
    # The files of one series of directories belong together by their directory.
    first, second = one.writes[-1], other.writes[-1]
    is_one_series = first.name != first.seen.match and family(first.seen.match) == family(second.seen.match) and not habits.are_ranks
    if not (is_one_series and any(one.labels) or any(set(one.labels) & set(other.labels))) or len({*one.labels, *other.labels}) == 1:
        return None
    for series in (one, other):
        # A name that is written again says nothing about the save.
        names = [(write.name, write.age) for write in series.writes if not write.seen.is_beside]
        if len(set(names)) < len(names):
            return None
    result = Pairing()
    for own, theirs in ((one, other), (other, one)):
        last = {(label, write.age): write for label, write in zip(theirs.labels, theirs.writes)}
        for label, write in zip(own.labels, own.writes):
            if partner := last.get((label, write.age)):
                result.partners[write] = partner
                if habits.pause_ns < (gap_ns := _gap_ns(write, partner)) <= MAX_PAUSE_NS:
                    gap_ns = habits.pause_between(write, partner)
                result.pause_ns = max(result.pause_ns, min(gap_ns, MAX_PAUSE_NS))
    return result


class _ByOrder:
    """Each write takes the other part's oldest write without a partner, unless a pause shows that a save has ended between them."""

    def __init__(self, one: Sequence[Write], other: Sequence[Write], habits: Habits) -> None:
        self.result, self._habits = Pairing(), habits
        self._queue, self._waiting = deque[Write](), 0
        self._unseen = {*_may_follow_unseen(one), *_may_follow_unseen(other)}
        # The sides that came first in pairs beyond doubt.
        self._leaders: set[int] = set()
        # A rank has been ahead since the last rest. It may instead have saved once more than the other.
        self._has_led = False
        # A write may have gone unseen in a program whose saves may follow each other at once, so counting says nothing until it rests.
        self._has_lost_count = False
        events = sorted([*((write, 0) for write in one), *((write, 1) for write in other)], key=lambda event: event[0].order)
        for number, (write, side) in enumerate(events, 1):
            if number > 1 and self._pause_ns(events[number - 2][0], write) > habits.pause_ns:
                self._has_led = self._has_lost_count = False
            self._has_lost_count |= not habits.is_synchronous and write in self._unseen
            following = events[number][0] if number < len(events) else None
            if self._has_lost_count:
                self.result.doubts[write] = Doubt(write, habits.pause_ns, following)
            self._add(write, side, following)

    def _add(self, write: Write, side: int, following: Write | None) -> None:
        queue = self._queue
        while queue:
            if self._waiting != side and self._match(queue[0], write, side, following):
                queue.popleft()
                return
            is_at_rest = self._pause_ns(queue[-1], write) > self._habits.pause_ns
            may_lead = self._habits.are_ranks and not is_at_rest and len(queue) < MAX_LEAD and not {queue[0], write} & self._unseen
            if self._waiting == side and may_lead:
                self._has_led = True
                break
            queue.popleft()
        queue.append(write)
        self._waiting = side

    def _pause_ns(self, earlier: Write, later: Write) -> int:
        gap_ns = _gap_ns(earlier, later)
        return self._habits.pause_between(earlier, later) if self._habits.pause_ns < gap_ns and earlier.age == later.age else gap_ns

    def _match(self, head: Write, write: Write, side: int, following: Write | None) -> bool:
        habits, result, pause_ns = self._habits, self.result, self._pause_ns(head, write)
        has_trained = habits.is_synchronous and head.steps is not None and (write.steps or 0) - head.steps > 1
        is_before_training = head.steps is None and not head.node and (write.steps or 0) > 1
        if pause_ns > MAX_PAUSE_NS or pause_ns > PAUSE_NS and has_trained or is_before_training:
            return False
        is_doubtful = bool({head, write} & self._unseen)
        if is_doubtful and len(self._leaders) == 1 and habits.is_synchronous and not habits.are_ranks:
            if side in self._leaders:
                return False
            is_doubtful = False
        is_doubtful = is_doubtful or pause_ns > habits.pause_ns
        if is_doubtful and following is not None and _gap_ns(write, following) < pause_ns:
            return False
        # Out of their usual order, they may be the end of one save and the beginning of the next.
        is_reversed = self._leaders == {side} and pause_ns < write.blind_ns or len(self._leaders) == 1 and write.ended_ns < head.ended_ns
        if is_reversed and not habits.is_synchronous and not habits.are_ranks:
            self._has_lost_count = True
        elif not is_doubtful and pause_ns > 0:
            self._leaders.add(1 - side)
        result.partners.update({head: write, write: head})
        if following is not None:
            result.pause_ns = max(result.pause_ns, pause_ns)
        # Ranks that save in the background keep no common pace, unless they are much closer to each other than to the next save.
        may_drift = habits.are_ranks and not habits.is_synchronous
        if is_doubtful or may_drift or self._has_led or self._has_lost_count:
            quiet_ns = max(2 * pause_ns, min(4 * max(pause_ns, result.pause_ns), PAUSE_NS)) if may_drift else pause_ns
            quiet_ns = habits.pause_ns if self._has_lost_count else quiet_ns
            result.doubts[head] = result.doubts[write] = Doubt(write, quiet_ns, following)
        return True


def _gap_ns(earlier: Write, later: Write) -> int:
    return later.began_ns - earlier.ended_ns if earlier.age == later.age else 2 * MAX_PAUSE_NS


def _may_follow_unseen(writes: Sequence[Write]) -> list[Write]:
    """The writes before which the part may have been written once more, since nobody looked for about as long as its saves are apart."""
    intervals = [later.began_ns - earlier.began_ns for earlier, later in zip(writes, writes[1:]) if earlier.age == later.age]
    shortest = min(intervals, default=MAX_PAUSE_NS)
    return [write for write in writes if 2 * write.blind_ns > shortest]

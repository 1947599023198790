"""The rule for a whole save. It reads no clock and no file.

Parts that the job has written together are expected together again. A part that is new may be followed by others, so it counts only
once it is written again, the program has paused or ended, or the pattern and the format leave no room for more.
"""

from __future__ import annotations

import functools
from collections import defaultdict
from collections.abc import Callable
from typing import NamedTuple

from .formats import Evidence, Incomplete
from .names import BEST, LOG, NO_MODEL, OPTIONAL, TEXT, may_be_of_rank
from .pairing import MAX_LEAD, MAX_PAUSE_NS, PAUSE_NS, Doubt, Habits, Pairing, Series, pair
from .parts import Naming, Part, counts_up
from .writes import SECOND, SETTLE_NS, Ending, Write

#: For so long a part is awaited if no steps show that the program has gone on.
PATIENCE_NS = 60 * SECOND
#: A part is expected with another until so many saves in a row have lacked it; the second number is for ranks.
MEMORY = (2, 10)
#: Each family is compared with so many others, which bounds the cost for directories of many files.
MAX_COMPARED = 32
#: Of so many parts it is checked whether they were written in the pause between two others.
MAX_SAMPLE = 128


class Activity(NamedTuple):
    """What is known of the program, besides its files."""

    now_ns: int
    processes: int = 1
    #: The steps that it has made, if they are counted.
    steps: int | None = None
    #: When it last had a save pending, or a temporary file open.
    busy_ns: int = 0
    #: Other threads or processes were at work as it saved, so its steps do not show that a save is over.
    is_asynchronous: bool = False
    #: When its framework last said that a save was over.
    saved_ns: int = 0
    #: Berth will stop it at its next checkpoint.
    is_asked: bool = False
    ending: Ending | None = None
    #: Its end shows that a first save is over, however it has ended.
    trusts_first_save: bool = False


#: Raises `Incomplete` for a match that lacks something.
Check = Callable[[str], Evidence]


class _Blocked(Exception):
    """No state of the disk is whole."""


class Search:
    """Leaves out the newest writes until the rest is whole. Parts of saves up to `known_after` count as new."""

    def __init__(self, writes: list[Write], naming: Naming, activity: Activity, check: Check, pause_ns: int, known_after: int) -> None:
        self._naming, self._activity, self._check, self._known_after = naming, activity, check, known_after
        self._pause_ns = max(PAUSE_NS, 2 * pause_ns)
        self._evidence: dict[str, Evidence] = {}
        self.rejected: set[str] = set()
        #: The writes of each part, oldest first.
        self.parts: dict[Part, list[Write]] = defaultdict(list)
        for write in sorted(writes, key=lambda write: write.order):
            self.parts[naming.of_write(write)].append(write)
        #: Those that are not left out.
        self.kept = {part: list(series) for part, series in self.parts.items()}
        self._members: dict[str, list[Part]] = defaultdict(list)
        for part in sorted(self.parts):
            self._members[part.family].append(part)
        for members in self._members.values():
            # The first stands for its family: the lowest rank, unless it is no longer written.
            most = max(len(self.parts[part]) for part in members)
            members.sort(key=lambda part: len(self.parts[part]) < most - MAX_LEAD)
        self._sample = list(self.parts.values())[:: 1 + len(self.parts) // MAX_SAMPLE]
        self._pauses: dict[tuple[Write, Write], int] = {}
        #: Why each match is left out.
        self.lacks: dict[str, str] = {}
        #: The longest pause within a save that the writes show.
        self.longest_pause_ns = 0

    def run(self) -> list[Write]:
        """The last write of each part in the newest whole state, the newest first."""
        try:
            while self._drop_unfinished() or self._drop_incomplete() or self._drop_unpaired() or self._drop_unconfirmed():
                pass
            return self._choose()
        except _Blocked:
            return []

    def _new(self) -> list[tuple[Part, Write]]:
        return [(part, writes[-1]) for part, writes in self.kept.items() if writes and not writes[-1].save]

    def _dropped(self, part: Part) -> list[Write]:
        return self.parts[part][len(self.kept[part]) :]

    def _drop(self, part: Part, why: str) -> None:
        write = self.kept[part].pop()
        if why and not write.gone_ns:
            self.lacks.setdefault(write.seen.match, why)

    def _is_there(self, part: Part, write: Write) -> bool:
        """A link that has been replaced can be made again."""
        return not write.gone_ns or bool(write.seen.link) and write is not self.parts[part][-1]

    def _drop_unfinished(self) -> bool:
        unfinished = [(part, write) for part, write in self._new() if write.lack or not self._is_there(part, write)]
        for part, write in unfinished:
            self._drop(part, write.lack and f"{write.name.rpartition('/')[2]} {write.lack}")
        return bool(unfinished)

    def _torn_matches(self) -> set[str]:
        dropped = (write for part in self.parts for write in self._dropped(part))
        return {write.seen.match for write in dropped if not write.gone_ns and not write.seen.is_beside}

    def _drop_incomplete(self) -> bool:
        """A directory is taken whole or not at all."""
        torn, new = self._torn_matches(), self._new()
        writes = sorted((write for _, write in new if not write.seen.is_beside), key=lambda write: write.order)
        matches = dict.fromkeys(write.seen.match for write in writes)
        for match in [match for match in matches if match not in torn and match not in self._evidence]:
            try:
                self._evidence[match] = self._check(match)
            except Incomplete as lack:
                self.lacks.setdefault(match, str(lack))
                self.rejected.add(match)
                torn.add(match)
        parts = [part for part, write in new if write.seen.match in torn]
        for part in parts:
            self._drop(part, "")
        return bool(parts)

    @functools.cached_property
    def _pairings(self) -> list[tuple[Part, Part, Pairing]]:
        """Being written together is transitive, so families are compared by their first parts."""
        pairs = [(members[0], other) for members in self._members.values() for other in members[1:]]
        firsts = [members[0] for members in self._members.values() if not self._is_always_open(members[0])]
        pairs += [(other, one) for number, one in enumerate(firsts) for other in firsts[: min(number, MAX_COMPARED)]]
        series = {part: Series(writes, [self._naming.label(write) for write in writes]) for part, writes in self.parts.items()}
        pairings = []
        for one, other in pairs:
            if not (self.parts[one][-1].save and self.parts[other][-1].save):
                habits = Habits(self._pause_ns, one.family == other.family, not self._activity.is_asynchronous, self._pause_between)
                pairing = pair(series[one], series[other], habits)
                pairings += [(one, other, pairing), (other, one, pairing)]
                if all(write in pairing.partners for part in (one, other) for write in self.parts[part][:-1]):
                    self.longest_pause_ns = max(self.longest_pause_ns, pairing.pause_ns)
        return pairings

    def _is_always_open(self, part: Part) -> bool:
        """As a log is."""
        return len(self.parts[part]) == 1 and bool(self.parts[part][0].lack)

    def _pause_between(self, earlier: Write, later: Write) -> int:
        if (earlier, later) not in self._pauses:
            # A part that is written several times meanwhile is none of this save.
            between = ([write for write in writes if earlier.order < write.order < later.order] for writes in self._sample)
            longest_ns, end_ns = 0, earlier.ended_ns
            for write in sorted([later, *(writes[0] for writes in between if len(writes) == 1)], key=lambda write: write.order):
                longest_ns, end_ns = max(longest_ns, write.began_ns - end_ns), max(end_ns, write.ended_ns)
            self._pauses[earlier, later] = longest_ns
        return self._pauses[earlier, later]

    def _drop_unpaired(self) -> bool:
        early: dict[Part, str] = {}
        for part, other, pairing in self._pairings:
            if self.kept[part] and not self.kept[part][-1].save and self._awaits(part, other, pairing):
                early[part] = f"{self.parts[other][-1].name} is not of the same save yet"
        for part, why in early.items():
            self._drop(part, why)
        return bool(early)

    def _awaits(self, part: Part, other: Part, pairing: Pairing) -> bool:
        """True if the part's last write cannot be taken with the other's."""
        write, awaited, is_firm = self.kept[part][-1], self.parts[other][-1], self._is_firm((part, other))
        if any(hint.search(other.family) and not hint.search(part.family) for hint in (BEST, LOG)):
            return False
        # A part that is written far more often, such as a file of metrics, is a partner only by chance.
        partner = pairing.partners.get(write)
        before = [one for one in self.parts[other] if one.order < (partner or write).order]
        if not is_firm and sum(one not in pairing.partners for one in before[-3:]) > 1:
            return False
        is_log = not is_firm and bool(TEXT.search(other.family) or TEXT.search(part.family))
        if write in pairing.doubts and (partner or is_firm) and not is_log and not self._is_resolved(pairing.doubts[write]):
            return True
        if partner is not None:
            # A file that the program has deleted for good, or a log that never comes to rest, was no part of the save.
            may_lapse = not is_firm and (partner is awaited and partner.gone_ns or TEXT.search(other.family))
            return partner in self._dropped(other) and not (may_lapse and self._quiet_ns(write.ended_ns) >= PATIENCE_NS)
        if awaited.seen.is_marker and self._naming.of_match(awaited.seen.match) == self._naming.of_match(write.seen.match):
            return True
        are_ranks = part.family == other.family
        # What the part did before the other existed says nothing about them.
        earlier = [one for one in self.kept[part][:-1] if one in pairing.partners or one.order > self.parts[other][0].order]
        if not any(one in pairing.partners for one in earlier[-MEMORY[are_ranks] :]):
            return False
        if self._dropped(part) or is_firm and (are_ranks or awaited.seen.is_marker):
            return True
        if self._has_trained(write) and self._quiet_ns(write.ended_ns) >= self._pause_ns:
            return False
        return is_firm or not self._is_over(write) and self._quiet_ns(write.ended_ns) < max(PATIENCE_NS, self._pause_ns)

    def _is_resolved(self, doubt: Doubt) -> bool:
        later, following = doubt.later, doubt.following
        if following is not None and following.age < later.age:
            return True
        needed_ns, since_ns = doubt.quiet_ns if following else min(doubt.quiet_ns, PATIENCE_NS), later.ended_ns
        # A rank that saves in the background does not rest while it writes its other parts.
        if self._activity.is_asynchronous and doubt.quiet_ns >= self._pause_ns:
            others = (write for writes in self._sample if not TEXT.search(writes[-1].name) for write in writes if write.order > later.order)
            for write in sorted((write for write in others if not following or write.order < following.order), key=lambda write: write.order):
                if write.began_ns - since_ns >= PAUSE_NS:
                    break
                since_ns = max(since_ns, write.ended_ns)
            needed_ns = max(PAUSE_NS, needed_ns - (since_ns - later.ended_ns))
        if following is not None:
            return following.began_ns - since_ns >= needed_ns
        return self._quiet_ns(since_ns) >= needed_ns or self._is_over(later)

    def _is_firm(self, parts: tuple[Part, Part]) -> bool:
        """True if neither is of use without the other, so that time alone does not end the wait."""
        if any(OPTIONAL.search(part.family) for part in parts):
            return False
        if parts[0].family == parts[1].family:
            return True
        names = [part.family.rpartition("/")[2] for part in parts]
        is_text = [bool(TEXT.search(name)) for name in names]
        for side, part in enumerate(parts):
            # Settings and metrics may be written at any time, and `opt.yaml` is no optimizer.
            if self.parts[part][-1].seen.is_marker and not is_text[1 - side] or NO_MODEL.search(names[side]) and is_text[0] == is_text[1]:
                return True
        return False

    def _quiet_ns(self, since_ns: int) -> int:
        activity = self._activity
        now_ns = activity.ending.time_ns if activity.ending else activity.now_ns
        return now_ns - max(since_ns, min(activity.busy_ns, since_ns + MAX_PAUSE_NS))

    def _has_trained(self, write: Write) -> bool:
        """One rank may be a step ahead of another that still saves."""
        activity = self._activity
        if activity.is_asynchronous or activity.steps is None or write.steps is None or write.node:
            return False
        return activity.steps - write.steps > (activity.processes > 1)

    def _is_over(self, write: Write) -> bool:
        """True if the program is known to have finished the save of this write."""
        activity, ending = self._activity, self._activity.ending
        if activity.saved_ns >= write.ended_ns:
            return True
        return ending is not None and (ending.has_finished or self._has_trained(write))

    def _lacks_ranks(self, part: Part) -> bool:
        members = [member for member in self._members[part.family] if any(self._is_own(write) for write in self.kept[member])]
        name = self.parts[part][-1].name
        return len(members) < self._activity.processes and may_be_of_rank(name) and not OPTIONAL.search(name)

    def _is_own(self, write: Write) -> bool:
        return not write.save or write.save > self._known_after

    def _is_known(self, part: Part) -> bool:
        writes = [write for write in self.parts[part] if self._is_own(write)]
        if not writes or writes[0].save or writes[0].seen.is_beside:
            return True
        # Files with random names in one directory are one write.
        is_repeated = any(write.name == writes[0].name or write.seen.match != writes[0].seen.match or counts_up(writes[0], write) for write in writes[1:])
        return is_repeated and (len(writes) > 1 + 2 * self._lacks_ranks(part)) and len(self.kept[part]) > len(self.parts[part]) - len(writes) + 1

    def _drop_unconfirmed(self) -> bool:
        unknown = [part for part, _ in self._new() if not self._is_known(part)]
        # Settings and logs do not hold up the saves of weights that are known.
        if any(not TEXT.search(part.family) and self._is_known(part) for part, write in self._new() if not write.seen.is_beside):
            unknown = [part for part in unknown if not TEXT.search(part.family)]
        if not unknown or self._is_first_save_over(unknown):
            return False
        for part in unknown:
            write = self.kept[part][-1]
            hint = "; if it holds several saves, watch those instead" * (write.name != write.seen.match and bool(part.indexes))
            self.lacks.setdefault(write.seen.match, f"nothing shows yet that the first save of its kind was finished{hint}")
            if not BEST.search(part.family):
                raise _Blocked
            self._drop(part, "")
        return True

    def _is_first_save_over(self, unknown: list[Part]) -> bool:
        activity = self._activity
        last = max((self.kept[part][-1] for part in unknown), key=lambda write: write.ended_ns)
        began_ns = min(self.kept[part][-1].began_ns for part in unknown)
        # Other new parts that are unfinished or incomplete. A log that was opened long before is none.
        others = [writes[0] for part, writes in self.parts.items() if not self.kept[part] and writes[0].began_ns > began_ns - PAUSE_NS]
        others = [write for write in others if not write.gone_ns and not LOG.search(write.name)]
        if self._is_over(last) and (not others or activity.ending is not None and activity.ending.has_finished):
            return True
        if activity.trusts_first_save and activity.ending and not others:
            return True
        evidence = self._evidence.get(last.seen.match, Evidence.NONE)
        is_vouched_for = evidence == Evidence.WHOLE and not any(map(self._lacks_ranks, unknown)) and activity.busy_ns <= last.ended_ns + SETTLE_NS
        # To stop the program now would destroy a part that the pattern and the format do not suggest.
        if is_vouched_for and (activity.ending or not activity.is_asked and self._quiet_ns(last.ended_ns) >= SETTLE_NS):
            return True
        open_ns = [min(activity.now_ns, write.began_ns + MAX_PAUSE_NS) if write.lack else write.ended_ns for write in others]
        is_paused = None not in (last.steps, activity.steps) and not activity.is_asynchronous and not last.node and not self._has_trained(last)
        if evidence == Evidence.NONE and last.name != last.seen.match and not self._has_trained(last):
            needed_ns = MAX_PAUSE_NS if is_paused else PATIENCE_NS
        else:
            needed_ns = PATIENCE_NS if is_paused and evidence != Evidence.WHOLE else self._pause_ns
        return self._quiet_ns(max([last.ended_ns, *open_ns])) >= needed_ns

    def _may_omit(self, part: Part) -> bool:
        """For a part that is being written, and has no earlier write to fall back on."""
        last = self.parts[part][-1]
        is_text = last.name == last.seen.match and TEXT.search(last.name)
        if last.gone_ns or is_text and (LOG.search(last.name) or not self._pairs_with_new(part)):
            return True
        # Without a part that it had, this checkpoint would be of less use than the one before.
        is_old = self._quiet_ns(last.began_ns) >= PATIENCE_NS or last.order < self._first_order
        is_lasting = self._is_always_open(part) and (is_old or last.name != last.seen.match)
        is_stray = is_lasting or last.seen.match in self.rejected or bool(BEST.search(part.family))
        return not self.kept[part] and (is_stray or last.seen.is_beside)

    @functools.cached_property
    def _first_order(self) -> tuple[int, int, int]:
        """Of the oldest write that was finished."""
        return min((write.order for writes in self.parts.values() for write in writes if not write.lack), default=(0, 0, 0))

    def _pairs_with_new(self, part: Part) -> bool:
        """True if it is usually written with a part of this save."""
        pairings = [pairing for one, other, pairing in self._pairings if one == part and self.kept[other] and not self.kept[other][-1].save]
        return any(all(write in pairing.partners for write in self.parts[part][-4:-1]) for pairing in pairings if len(self.parts[part]) > 1)

    def _choose(self) -> list[Write]:
        """Of each series of directories, only the newest."""
        torn, chosen = self._torn_matches(), []
        for part, writes in self.kept.items():
            if writes and writes[-1].seen.match not in torn and self._is_there(part, writes[-1]):
                chosen.append(writes[-1])
            elif not self._may_omit(part):
                raise _Blocked
        chosen.sort(key=lambda write: write.order, reverse=True)
        newest: dict[Part, str] = {}
        for write in chosen:
            if not write.seen.is_beside:
                newest.setdefault(self._naming.of_match(write.seen.match), write.seen.match)
        return [write for write in chosen if write.seen.is_beside or write.seen.match in newest.values()]

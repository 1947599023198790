"""Watches what the job writes, and copies each whole save."""

from __future__ import annotations

import os
import shutil
import time
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING

from ..client.checkpoint import Saved
from . import formats, snapshot
from .formats import Evidence, Incomplete
from .history import History
from .names import ARRAY, LOG, TEXT, family, preference
from .ownership import Ownership, Writer
from .pattern import Found, Pattern
from .saves import Activity
from .scan import Scanner
from .writes import SECOND, Ending, Write, WriteLog

if TYPE_CHECKING:
    from .gather import Gatherer
    from .listings import Listing
    from .recovery import RecoveryNote

#: Shortest and longest pause between two looks at the disk.
LOOK_SECONDS = (0.25, 10.0)
#: Between these, a pause is so many times as long as the listing took, since shared file systems are slow, or as the whole look.
PAUSE_PER_LISTING, PAUSE_PER_LOOK = 20, 3
#: After so long, the log says why a checkpoint is not registered.
COMPLAIN_NS = 70 * SECOND
#: Pause after a copy has failed: a full disk is not filled again at once.
RETRY_NS = 30 * SECOND
#: For so long the writer of an unchanged file is judged again: records of other nodes may arrive late, and rivals may turn out dead.
JUDGE_NS = 90 * SECOND
#: Most series of which a checkpoint has the newest, besides those of its own save.
MAX_SERIES = 16


class Registrar:
    """Copies the newest whole save into `directory`. What is there at its first look is not this attempt's work."""

    def __init__(
        self, pattern: Pattern, directory: Path, history: History, resumed_step: int = 0, trained: int = 0, ownership: Ownership | None = None
    ) -> None:
        self.pattern, self._directory, self.history = pattern, directory, history
        # None where no other job can write.
        self._ownership = ownership
        self._scanner = Scanner(pattern)
        self._log: WriteLog | None = None
        # The matches as they were when they were last known not to be another job's.
        self._cleared: dict[Path, Found] = {}
        # What is not this job's: as it was last seen, and since when.
        self._foreign: dict[Path, tuple[Found, int]] = {}
        self._said: set[object] = set()
        # Since when each match has been waiting for its registration.
        self._lacking_ns: dict[str, int] = {}
        self._step = resumed_step
        # The steps that went into the newest checkpoint.
        self._trained = trained
        # The step of a checkpoint that the program has not gone on from. Those that are not further must not push it out.
        self._to_pass = 0
        # A whole save that has yet to be copied, and the writes that are new in it.
        self._due: tuple[list[Write], list[Write]] | None = None
        self._retry_ns = self._began_ns = 0
        #: The steps that the program had made at a time since its start, and the step of the training that this was.
        self.steps_at: Callable[[int], int | None] = lambda _: None
        self.step_at: Callable[[int], int | None] = lambda _: None
        #: The listings that the job's programs have made so far, if any was shortened.
        self.listings: Callable[[], list[Listing]] = list
        #: Set if other nodes may have some of the files.
        self.gatherer: Gatherer | None = None
        self.note: RecoveryNote | None = None
        #: When the checkpoint that `take` has returned last was written.
        self.taken_ns = 0
        #: How long the file system took at the last look.
        self.listing_seconds = 0.0

    def look(self, now_ns: int, ending: Ending | None = None) -> None:
        """Notes what has changed."""
        began, matches = time.monotonic(), self.pattern.find()
        self.listing_seconds = time.monotonic() - began
        if self._log is None:
            self._cleared = {found.path: found for found in matches}
        elif self._ownership is not None:
            matches = self._without_foreign(self._ownership, matches, now_ns)
        there = self._scanner.scan(matches)
        if self._log is None:
            self._log, self._began_ns = WriteLog(now_ns, there), now_ns
            self._log.steps_at = lambda time_ns: self.steps_at(time_ns)
            self.history.adopt_restored(there)
            if self.note is not None:
                self.note.begin(self.history)
        self.history.compare(now_ns, there, min_age=1)
        self.history.writes += self._log.look(now_ns, there)
        if self.history.has_new:
            self._scanner.examine(self._log, now_ns, ending)

    def _without_foreign(self, ownership: Ownership, matches: list[Found], now_ns: int) -> list[Found]:
        ownership.refresh()
        unsaved = {self.pattern.base / write.seen.match for write in self.history.writes if not write.save}
        before, self._foreign = self._foreign, {}
        for found in matches:
            if self._cleared.get(found.path) == found and found.path not in unsaved:
                continue
            seen, since_ns = before.get(found.path, (None, now_ns))
            if seen == found and now_ns - since_ns > JUDGE_NS:
                self._foreign[found.path] = (found, since_ns)
                continue
            verdict = ownership.judge(found)
            if seen != found and verdict.writer in (Writer.AMBIGUOUS, Writer.OUTSIDE):
                ownership.observe(found)
                ownership.refresh()
                verdict = ownership.judge(found)
            if verdict.is_foreign:
                self._foreign[found.path] = (found, since_ns if seen == found else now_ns)
                hint = ". Give each job its own directory, such as out/$BERTH_JOB_ID" * (verdict.writer == Writer.AMBIGUOUS)
                self._say_once((self.pattern.shape(found.path), verdict.writer), f"{found.path} is not registered: it {verdict}{hint}")
        self._cleared = {found.path: found for found in matches if found.path not in self._foreign}
        return list(self._cleared.values())

    def begin_anew(self) -> None:
        """The program counts from 0 again."""
        self._to_pass, self._step, self._trained = self._step, 0, 0

    @property
    def own_matches(self) -> list[tuple[int, Path]]:
        """The match of each recent write, and how many attempts ago that was."""
        return [(write.age, self.pattern.base / write.seen.match) for write in self.history.writes if not write.seen.is_beside]

    @property
    def has_new(self) -> bool:
        """True if something has been written that is not registered yet."""
        return self.history.has_new or self._due is not None

    def take(self, activity: Activity, step: int | None = None, *, may_retry: bool = False) -> Saved | None:
        """The checkpoint to report, if there is one. The training is at `step`."""
        activity = activity._replace(busy_ns=max(activity.busy_ns, self._scanner.temporary_ns))
        # Decided once, since other nodes announce themselves at any time.
        gatherer = self.gatherer if self.gatherer is not None and self.gatherer.is_needed else None
        if gatherer is not None:
            activity = gatherer.pull(self.history, activity)
        unsaved = {write for write in self.history.writes if not write.save}
        chosen = self.history.newest_whole(activity, lambda match: self._check(match, gatherer))
        if self.note is not None:
            self.note.update(self.history)
        new = [write for write in chosen if write in unsaved]
        if chosen and not self._are_byproducts(new):
            self._due = chosen, new
        self._complain(activity.now_ns, is_last=activity.ending is not None and not may_retry)
        if self._due is None or activity.now_ns < self._retry_ns and activity.ending is None:
            return None
        (chosen, new), self._due = self._due, None
        try:
            return self._copy(chosen, new, step, gatherer)
        except (Incomplete, FileNotFoundError) as lack:
            # A node may answer again. Files that have changed will be in a later save.
            self._due = (chosen, new) if any(write.node for write in chosen) and not any(write.gone_ns for write in new) else None
            self._say_once(str(lack), f"{self.pattern.base / new[0].seen.match} is not registered: {lack}")
        except OSError as error:
            self._due, self._retry_ns = (chosen, new), activity.now_ns + RETRY_NS
            self._say_once(new[0], f"{self.pattern.base / new[0].seen.match} is not registered: {error}")
        return None

    def _are_byproducts(self, new: list[Write]) -> bool:
        """Those make no checkpoint, which would push a real one out, let the job be stopped, or be given to `checkpoint.resume`."""
        counts = Counter(family(write.name) for write in self.history.writes)
        has_weights = any(count > 1 and not TEXT.search(name) and not ARRAY.search(name) for name, count in counts.items())

        def is_byproduct(name: str) -> bool:
            if has_weights and (LOG.search(name) or ARRAY.search(name)):
                return True
            # A program may go on from a table of its results, or from a state that it keeps as text.
            if not self.pattern.rest.endswith("*") or name.endswith((".csv", ".jsonl")):
                return False
            return bool(LOG.search(name) or TEXT.search(name) and counts[name] == 1)

        return all(write.name == write.seen.match and is_byproduct(write.name) for write in new)

    def _check(self, match: str, gatherer: Gatherer | None) -> Evidence:
        found, hint = self._scanner.found.get(match, Found(self.pattern.base / match, {})), ""
        if gatherer is not None:
            found, hint = gatherer.check(found, self.history)
        return self._scanner.check(found, self.history, hint)

    def _say_once(self, topic: object, text: str) -> None:
        if topic not in self._said:
            self._said.add(topic)
            snapshot.say(text)

    def _complain(self, now_ns: int, *, is_last: bool) -> None:
        """Says once for each series why it is not registered."""
        ignored = {} if self._step else {match: why for match, why in self._scanner.ignored.items() if is_last or "temporary" not in why}
        lacks = {**self.history.lacks, **ignored}
        # The history has only the last writes of a file that never comes to rest.
        self._lacking_ns = {match: self._lacking_ns.get(match, now_ns) for match in lacks}
        for match, lack in lacks.items():
            times = [write.ended_ns for write in self.history.writes if write.seen.match == match and not write.save]
            since_ns = min(*times or [self._began_ns], self._lacking_ns[match])
            if not LOG.search(match) and (is_last or now_ns - since_ns >= COMPLAIN_NS):
                self._say_once((family(match), family(lack)), f"{self.pattern.base / match} is not registered: {lack}")

    def complain_if_nothing_matched(self) -> None:
        """A misspelt pattern would otherwise be noticed only when a node is lost."""
        if not (self._step or self._to_pass or self._cleared or self._foreign or self._scanner.found or self._scanner.ignored):
            snapshot.say(f"checkpoint.watch: nothing matches {self.pattern.base / self.pattern.rest}")

    def _parts(self, chosen: list[Write], new: list[Write]) -> list[str]:
        """The matches of the save, the newest of each other series, since the program may go on from any, and what those refer to."""
        matches = list(dict.fromkeys(write.seen.match for write in [*new, *chosen] if not write.seen.is_beside))
        own = {family(write.seen.match) for write in new}
        others = [name for name in dict.fromkeys(map(family, matches)) if name not in own]
        for match in (match for match in matches if family(match) in others[MAX_SERIES - 1 :]):
            why = f"a checkpoint has at most {MAX_SERIES} series; watch their directory instead"
            self._say_once(family(match), f"{self.pattern.base / match} is not kept: {why}")
        matches = [match for match in matches if family(match) not in others[MAX_SERIES - 1 :]]
        targets = [write.seen.match for write in chosen if write.seen.is_beside and not write.seen.is_marker]
        targets += [self._scanner.name(best) for match in matches for best in formats.best_beside(self.pattern.base / match)]
        return list(dict.fromkeys(matches + [match for match in targets if match not in self.history.lacks][:MAX_SERIES]))

    def _copy(self, chosen: list[Write], new: list[Write], step: int | None, gatherer: Gatherer | None) -> Saved | None:
        began, base, matches = time.monotonic(), self.pattern.base, self._parts(chosen, new)
        chosen = [write for write in chosen if write.seen.match in matches or write.seen.is_marker]
        beside = [write.name for write in chosen if write.seen.is_beside and not write.seen.link and not write.node]
        parts = [found for found in map(Found.at, (base / name for name in matches + beside)) if found.files]
        self._check_unchanged(chosen)
        self._trained = max(self._own_step(new or chosen, parts, step), self._trained)
        # The agent passes over a step that is not above the last one.
        step = max(self._trained, self._step + 1)
        if step <= self._to_pass:
            self._step = step
            return None
        directory, others = self._directory / f"watched-{step}", gatherer.others(parts, chosen) if gatherer else None
        links = {write.name: write.seen.link for write in chosen if write.seen.link}
        record = snapshot.Record(step, self._trained, self._ownership.jobs if self._ownership else (), links, self.history.to_json(), self.listings())

        def copy_own() -> Saved:
            return Saved(step, directory, files=snapshot.take(parts, base, directory, record, others))

        saved = gatherer.copy(step, chosen, copy_own) if gatherer else copy_own()
        if self._ownership is not None:
            for part in parts:
                self._ownership.seal(part)
        self._step, self.taken_ns = step, max(write.ended_ns for write in new)
        saved.seconds = (self.taken_ns - min(write.began_ns for write in new)) / SECOND + time.monotonic() - began
        return saved

    def _check_unchanged(self, chosen: list[Write]) -> None:
        """The copy is compared with the files as they are now, so these have to be the ones that were found whole."""
        there = Scanner(self.pattern).scan(self.pattern.find())
        own = [write for write in chosen if not write.node and not write.seen.link]
        if any(write.name not in there or there[write.name].stamp != write.seen.stamp for write in own):
            raise Incomplete("it changes faster than it can be copied")

    def _own_step(self, new: list[Write], parts: list[Found], step: int | None) -> int:
        """By the content or name of the save's model, or else by the steps before it."""
        write = min(new, key=lambda write: (write.seen.is_beside, write.node > 0, preference(os.path.basename(write.seen.match))[:3]))
        path = self.pattern.base / write.seen.match
        found = next((part for part in parts if part.path == path), Found(path, {}))
        counts_up, above = not self.history.naming.indexes.get(family(write.seen.match)), os.path.dirname(write.seen.match)
        own = formats.step_of(found, self.step_at(min(one.ended_ns for one in new if one.seen.match == write.seen.match)), counts_up, above)
        return (step or 0) if own is None else own


def pause_after(began: float, listing_seconds: float) -> float:
    """The pause after a look at the disk that began at this time."""
    return min(max((time.monotonic() - began) * PAUSE_PER_LOOK, listing_seconds * PAUSE_PER_LISTING, LOOK_SECONDS[0]), LOOK_SECONDS[1])


def drop_if_refused(saved: Saved) -> None:
    """The agent deletes only checkpoints that it has accepted."""
    if saved.accepted is False and saved.path is not None:
        snapshot.say(f"the checkpoint of step {saved.step} is refused: {saved.reason}")
        shutil.rmtree(saved.path, ignore_errors=True)

"""Which of the checkpoints on disk is registered, and when."""

from __future__ import annotations

import shutil
import time
from collections import Counter
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

from . import formats, snapshot
from .checkpoint import Saved
from .ownership import Ownership, Writer, open_for_writing
from .pattern import Found, Pattern, numbers
from .resume import file_time_ns

if TYPE_CHECKING:
    from .gather import Gatherer

#: Shortest and longest pause between two looks at the disk.
LOOK_SECONDS = (0.25, 10.0)
#: Between these, a pause is so many times as long as a look took: shared file systems are slow.
PAUSE_PER_LOOK = 20
#: After so long without a change, the log says why a checkpoint is not registered.
COMPLAIN_SECONDS = 60.0
#: Pause after a copy has failed: a full disk is not filled again at once.
RETRY_SECONDS = 30.0
#: For so long the writer of an unchanged file is judged again: records of other nodes may arrive late, and rivals may turn out dead.
JUDGE_SECONDS = 90.0
#: Most series of which a checkpoint has the newest.
MAX_SERIES = 16
#: Where no steps are counted, files that follow each other within this time are of one save.
ONE_SAVE_NS = 900_000_000


@dataclass
class _Pending:
    found: Found
    first_seen: float
    changed: float
    #: When it was last written, by this node's clock.
    written_ns: int
    retry_at: float = 0.0
    complained: bool = False


class Registrar:
    """Copies the newest complete checkpoint into `directory`. What is there at its first look is not this attempt's work."""

    def __init__(
        self,
        pattern: Pattern,
        directory: Path,
        resumed_step: int,
        resumed: Iterable[Path] = (),
        trained: int = 0,
        ownership: Ownership | None = None,
    ) -> None:
        # None where no other job can write.
        self._ownership = ownership
        # What is not this job's: as it was last seen, and since when.
        self._foreign: dict[Path, tuple[Found, float]] = {}
        self._explained: set[tuple[str, Writer]] = set()
        self._pattern = pattern
        self._directory = directory
        self._step = resumed_step
        # The steps that went into the newest checkpoint.
        self._trained = trained
        #: The step of the training at a time, if it is known.
        self.step_at: Callable[[int], int | None] = lambda _: None
        #: Set if other nodes may have some of the files.
        self.gatherer: Gatherer | None = None
        self._looked_ns = 0
        #: When the checkpoint that `take` has returned last was written.
        self.taken_ns = 0
        # The step of a checkpoint that the program has not gone on from. Those that are not further must not push it out.
        self._to_pass = 0
        resumed = [path for path in resumed if pattern.matches(path)]
        shapes = Counter(pattern.shape(path) for path in resumed if path.is_file())
        # Paths whose numbers do not count up, such as `agent_0.pt` and `agent_1.pt`. Each is a series of its own.
        self._apart = {path for path in resumed if shapes[pattern.shape(path)] > 1}
        # What this attempt has written whole.
        self._written: set[Path] = set()
        # The job's newest checkpoint of each series, such as `last.pt` and `best.pt`, the newest last.
        self._series = {self._shape(path): path for path in reversed(resumed)}
        self._left_out: set[str] = set()
        self._has_looked = self._gathers = False
        self._done: dict[Path, Found] = {}
        self._pending: dict[Path, _Pending] = {}

    def look(self, now: float) -> None:
        """Notes what has changed."""
        since_ns, self._looked_ns = self._looked_ns, file_time_ns()
        there = {found.path: found for found in self._pattern.find()}
        if not self._has_looked:
            self._has_looked, self._done = True, there
        self._done = {path: found for path, found in self._done.items() if there.get(path) == found}
        if self._ownership is not None:
            self._find_foreign(self._ownership, [found for path, found in there.items() if path not in self._done], now)
            there = {path: found for path, found in there.items() if path not in self._foreign}
        before, self._pending = self._pending, {}
        for path, found in there.items():
            if path not in self._done:
                # The clock of a file server may be wrong.
                written_ns = min(max(found.modified_ns, since_ns), file_time_ns())
                known = before.get(path, _Pending(found, now, now, written_ns))
                self._pending[path] = known if known.found == found else _Pending(found, known.first_seen, now, written_ns)
        self._written.intersection_update(there)
        self._set_apart(list(there.values()))
        if self.gatherer is not None:
            self.gatherer.look(list(there.values()))

    def _find_foreign(self, ownership: Ownership, changed: list[Found], now: float) -> None:
        ownership.refresh()
        before, self._foreign = self._foreign, {}
        for found in changed:
            seen, since = before.get(found.path, (None, now))
            if seen == found and now - since > JUDGE_SECONDS:
                self._foreign[found.path] = (found, since)
                continue
            verdict = ownership.judge(found)
            if seen != found and verdict.writer in (Writer.AMBIGUOUS, Writer.OUTSIDE):
                ownership.observe(found)
                ownership.refresh()
                verdict = ownership.judge(found)
            if not verdict.is_foreign:
                continue
            self._foreign[found.path] = (found, since if seen == found else now)
            if (topic := (self._pattern.shape(found.path), verdict.writer)) not in self._explained:
                self._explained.add(topic)
                hint = ". Give each job its own directory, such as out/$BERTH_JOB_ID" * (verdict.writer == Writer.AMBIGUOUS)
                snapshot.say(f"{found.path} is not registered: it {verdict}{hint}")

    def _shape(self, path: Path) -> str:
        return str(path) if path in self._apart else self._pattern.shape(path)

    def _set_apart(self, there: list[Found]) -> None:
        """Finds numbered files that are written again and again, or that one save has written from 0 or 1 on."""
        kin: dict[str, list[Found]] = {}
        for found in sorted(there, key=lambda found: numbers(found.path)):
            kin.setdefault(self._pattern.shape(found.path), []).append(found)
        before = set(self._apart)
        for files in kin.values():
            paths = {found.path for found in files}
            if len(files) > MAX_SERIES:
                self._apart -= paths
            elif len(files) > 1 and all(found.is_file for found in files):
                self._apart |= paths & self._written & self._pending.keys()
                if all(self._are_of_one_save(one, other) for one, other in zip(files, files[1:])):
                    self._apart |= paths if min(numbers(files[0].path)) <= 1 else set()
        if self._apart != before:
            self._series = {self._shape(path): path for path in [*(self._apart & self._written), *self._series.values()]}

    def _are_of_one_save(self, one: Found, other: Found) -> bool:
        if sum(numbers(other.path)) != sum(numbers(one.path)) + 1 or not {one.path, other.path} <= {*self._written, *self._pending}:
            return False
        steps = self.step_at(one.modified_ns), self.step_at(other.modified_ns)
        return abs(other.modified_ns - one.modified_ns) < ONE_SAVE_NS if None in steps else steps[0] == steps[1]

    def begin_anew(self) -> None:
        """The program counts from 0 again."""
        self._to_pass, self._step, self._trained = self._step, 0, 0

    @property
    def has_new(self) -> bool:
        """True if something has been written that is not registered yet."""
        return bool(self._pending)

    @property
    def is_behind(self) -> bool:
        """True if `take` has not taken the newest that was written."""
        return any(path not in self._done for path in self._pending)

    def take(
        self, now: float, step: int | None = None, processes: int = 1, ended_well: bool | None = None, *, may_retry: bool = False
    ) -> Saved | None:
        """The checkpoint to report, if there is one. The training is at `step`; `ended_well` is none while it runs."""
        # Decided once, since other nodes announce themselves at any time.
        self._gathers = self.gatherer is not None and self.gatherer.is_needed
        newest_first = list(self._pending.values())
        for index, pending in enumerate(newest_first):
            try:
                parts = self._ready(pending, now, processes, ended_well)
                others = self._of_other_series(pending.found, now, processes, ended_well) if parts else None
                if others is not None:
                    own = formats.step_of(pending.found, self.step_at(pending.written_ns), pending.found.path not in self._apart)
                    shards = self.gatherer.gather([*parts, *others], processes, ended_well) if self.gatherer and self._gathers else None
                    saved = self._copy([*parts, *others], step if own is None else own, now - pending.first_seen, shards)
                    self._series = {self._shape(part.path): part.path for part in [*reversed(others), parts[0]]}
                    self._done.update((older.found.path, older.found) for older in newest_first[index:])
                    self._done.update((other.path, other) for other in others)
                    self._written.update(self._pending.keys() & self._done.keys())
                    self.taken_ns = pending.written_ns
                    return saved
            except (formats.Incomplete, FileNotFoundError) as lack:
                if (ended_well is not None and not may_retry) or now - pending.changed >= COMPLAIN_SECONDS:
                    _complain(pending, lack)
            except OSError as error:
                pending.retry_at = now + RETRY_SECONDS
                _complain(pending, error)
        return None

    def complain_if_nothing_matched(self) -> None:
        """A misspelt pattern would otherwise be noticed only when a node is lost."""
        if not (self._step or self._to_pass or self._done or self._pending or self._foreign):
            snapshot.say(f"checkpoint.watch: nothing matches {self._pattern.base / self._pattern.rest}")

    def _ready(self, pending: _Pending, now: float, processes: int, ended_well: bool | None) -> list[Found]:
        """The checkpoint and the files beside it; nothing if it is too early."""
        complete = formats.check(pending.found, self._pattern, processes, has_all_shards=not self._gathers)
        beside = [Found.at(path) for path in complete.beside]
        if ended_well is None and now < max(pending.changed + complete.quiet_seconds, pending.retry_at):
            return []
        if ended_well is False and not complete.proven:
            raise formats.Incomplete("the program may have ended while it wrote this file")
        if any(open_for_writing(pending.found)):
            raise formats.Incomplete("a program has it open for writing")
        return [pending.found, *beside]

    def _of_other_series(self, own: Found, now: float, processes: int, ended_well: bool | None) -> list[Found] | None:
        """The newest checkpoint of each other series, since the program may go on from any. None if it is too early."""
        newest = {shape: self._done[path] for shape, path in reversed(self._series.items()) if path in self._done}
        if self.gatherer is not None and self._gathers:
            newest = {shape: found for shape, found in newest.items() if not self.gatherer.is_outdated(found)}
        seen = {self._shape(own.path)}
        for pending in self._pending.values():
            shape = self._shape(pending.found.path)
            if shape in seen:
                continue
            seen.add(shape)
            try:
                if not self._ready(pending, now, processes, ended_well):
                    return None
                newest[shape] = pending.found
            except formats.Incomplete as lack:
                # Without it, this checkpoint would be of less use than the one before.
                if shape in self._series and shape not in newest:
                    raise formats.Incomplete(f"{pending.found.path}: {lack}") from lack
        newest.pop(self._shape(own.path), None)
        others = sorted(newest.values(), key=lambda found: found.modified_ns, reverse=True)
        for found in others[MAX_SERIES - 1 :]:
            if self._shape(found.path) not in self._left_out:
                self._left_out.add(self._shape(found.path))
                snapshot.say(f"{found.path} is not kept: a checkpoint has at most {MAX_SERIES} names; watch their directory instead")
        return others[: MAX_SERIES - 1]

    def _copy(self, parts: list[Found], trained: int | None, writing_seconds: float, shards: snapshot.OtherShards | None) -> Saved | None:
        began = time.monotonic()
        self._trained = max(trained or 0, self._trained)
        # The agent passes over a step that is not above the last one.
        step = max(self._trained, self._step + 1)
        if step <= self._to_pass:
            self._step = step
            return None
        directory = self._directory / f"watched-{step}"
        jobs = self._ownership.jobs if self._ownership else ()

        def copy_own() -> Saved:
            return Saved(step, directory, files=snapshot.take(parts, self._pattern.base, step, directory, self._trained, jobs, shards))

        saved = self.gatherer.copy(step, shards, copy_own) if self.gatherer and shards else copy_own()
        if self._ownership is not None:
            for part in parts:
                self._ownership.seal(part)
        self._step = step
        saved.seconds = writing_seconds + time.monotonic() - began
        return saved


def pause_after(began: float) -> float:
    """The pause after a look at the disk that began at this time."""
    return min(max((time.monotonic() - began) * PAUSE_PER_LOOK, LOOK_SECONDS[0]), LOOK_SECONDS[1])


def drop_if_refused(saved: Saved) -> None:
    """The agent deletes only checkpoints that it has accepted."""
    if saved.accepted is False and saved.path is not None:
        snapshot.say(f"the checkpoint of step {saved.step} is refused: {saved.reason}")
        shutil.rmtree(saved.path, ignore_errors=True)


def _complain(pending: _Pending, reason: Exception) -> None:
    if not pending.complained:
        snapshot.say(f"{pending.found.path} is not registered: {reason}")
        pending.complained = True

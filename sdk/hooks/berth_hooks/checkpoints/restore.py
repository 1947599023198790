"""Makes the program find one whole save: Berth's copy, or a newer one that is still on the disk. It deletes and overwrites nothing."""

from __future__ import annotations

import hashlib
import os
import stat
import tempfile
import time
from collections import defaultdict
from pathlib import Path

from . import formats, journal
from .aside import locked, make_aside, partial_mark, set_aside
from .formats import Evidence, Incomplete
from .history import History
from .names import BEST, LOG, TEXT, family, numbers, parse
from .ownership import Ownership, Verdict, Writer
from .pattern import TRUSTS_FIRST_SAVE, Found, Pattern
from .recovery import RecoveryNote, whole_on_disk
from .scan import Scanner
from .snapshot import Snapshot, copy_file, say
from .writes import Write

#: Longer than a tick of the clock that files get their times from.
TICK_SECONDS = 0.02
#: So many restores into one directory are remembered.
MAX_STAMPS = 256
#: Why a newer save may have to give way.
NOT_COMMON = "is not what the other nodes go on from"
NOT_CHOSEN = "is not the checkpoint that was chosen"
_NOT_WHOLE = "may be half written, or of a save that was not finished"


class Restore:
    """Of the tasks that share a directory only the first restores: a late one would take away what the others are writing."""

    def __init__(self, pattern: Pattern, snapshot: Snapshot | None, ownership: Ownership | None, note: RecoveryNote) -> None:
        self._pattern, self._snapshot, self._ownership, self._note = pattern, snapshot, ownership, note
        self._scanner = Scanner(pattern)

    def history(self) -> History:
        """What the job's saves have consisted of, once they are restored."""
        is_current, _, noted = self._note.read() or (False, 0, None)
        return History.from_json(noted) if is_current and noted else self._history_of_snapshot()

    def _history_of_snapshot(self) -> History:
        snapshot = self._snapshot
        if snapshot is None:
            return History()
        if snapshot.history:
            return History.from_json(snapshot.history)
        files = {file: (ns, snapshot.source(file).stat().st_size) for file, ns in snapshot.times.items()}
        return History.of_files(self._pattern.base, snapshot.parts, files)

    def _judge(self, found: Found) -> Verdict:
        return self._ownership.judge(found) if self._ownership else Verdict(Writer.OWN)

    def _replay(self, history: History, since_ns: int, *, trusts_files: bool) -> list[Write]:
        scanner, snapshot = self._scanner, self._snapshot
        there = scanner.scan(found for found in self._pattern.find() if snapshot and snapshot.has(found) or not self._judge(found).is_foreign)

        def check(match: str) -> Evidence:
            return scanner.check(scanner.found.get(match, Found(self._pattern.base / match, {})), history)

        def is_proven(name: str) -> bool:
            return scanner.is_proven(name, there[name]) or trusts_files

        return whole_on_disk(history, since_ns, there, is_proven, check, trusts_first_save=os.environ.get(TRUSTS_FIRST_SAVE) == "1")

    def clear_unfinished(self) -> None:
        """For an attempt without a checkpoint, whose program would take the half of a save that an earlier one has left."""
        note = self._note.read()
        if note is None or note[0] or not self._pattern.find():
            return
        with locked(self._pattern):
            is_current, since_ns, noted = self._note.read() or note
            if is_current:
                return
            history = History.from_json(noted, is_later=False)
            # Without a copy to fall back on, a file that may be whole is better than none.
            whole = self._replay(history, since_ns, trusts_files=True)
            unsaved = [write for write in history.writes if not write.save and not write.gone_ns and write.seen.match not in history.rejected]
            # Logs, and what was written before the first step, are of no save.
            unsaved = [write for write in unsaved if not LOG.search(write.name) and (write.steps or not any(one.steps for one in unsaved))]
            for write in unsaved + ([] if whole or not unsaved else history.last_whole()):
                path = self._pattern.base / (write.name if write.seen.is_beside else write.seen.match)
                if os.path.lexists(path) and (write.seen.is_beside or write.seen.match in self._scanner.found):
                    set_aside(path, make_aside(self._pattern), _NOT_WHOLE)
            self._note.begin(history)

    def put_back(self, attempt: str, newer_gives_way: str = "") -> None:
        """`newer_gives_way` is a reason not to leave a newer whole save in place."""
        snapshot, aside = self._snapshot, make_aside(self._pattern)
        assert snapshot is not None
        # Of a newer one, this node has only its own share.
        if snapshot.is_sharded or partial_mark(self._pattern).exists():
            newer_gives_way = newer_gives_way or NOT_COMMON
        stamp = f"{attempt} {hashlib.sha256(snapshot.index).hexdigest()}"
        with locked(self._pattern) as lock:
            lock.seek(0)
            # Jobs that share the directory restart independently.
            stamps = lock.read().splitlines()
            if stamp in stamps:
                return
            _, since_ns, noted = self._note.read() or (False, max(snapshot.times.values(), default=0), None)
            history = History.from_json(noted, is_later=False) if noted else self._history_of_snapshot()
            newer = [] if newer_gives_way else self._newer_whole(snapshot, history, since_ns)
            staying = {Path(os.path.normpath(self._pattern.base / (write.name if write.seen.is_beside else write.seen.match))) for write in newer}
            self._put_parts(snapshot, staying, aside, newer_gives_way)
            self._clear_additions(snapshot, staying, aside, newer_gives_way)
            self._clear_successors(snapshot, staying, since_ns, aside, newer_gives_way)
            self._put_pointers(snapshot, staying, aside)
            self._note.begin(history if newer else self._history_of_snapshot())
            lock.truncate(0)
            lock.write("\n".join([*stamps[-MAX_STAMPS:], stamp]))

    def _newer_whole(self, snapshot: Snapshot, history: History, since_ns: int) -> list[Write]:
        """The program may be told the snapshot's path, so a newer save must replace that, or nothing that belongs with it."""
        whole, base = self._replay(history, since_ns, trusts_files=False), self._pattern.base
        newest_ns = max(snapshot.times.values(), default=0)
        newer = {base / write.seen.match for write in whole if write.seen.stamp.modified_ns > newest_ns and not write.seen.is_beside}
        replaced = {part for part in snapshot.parts if part in newer and not BEST.search(part.name)}
        if not newer or replaced and snapshot.path not in replaced:
            return []
        for part in sorted(newer):
            say(f"{part} stays: it is newer than the checkpoint of step {snapshot.step}")
        return whole

    def _put_parts(self, snapshot: Snapshot, staying: set[Path], aside: Path, newer_gives_way: str) -> None:
        missing = [part for part in snapshot.parts if part not in staying and not snapshot.has(Found.at(part))]
        # Programs take the newest by any of its times, and one of those cannot be set.
        for index, part in enumerate(sorted(missing, key=lambda part: max(snapshot.times_of(part).values(), default=0))):
            time.sleep(TICK_SECONDS if index else 0)
            verdict = self._judge(Found.at(part))
            self._put(snapshot, part, aside, str(verdict) if verdict.is_foreign else newer_gives_way or f"is older, {_NOT_WHOLE}")

    def _put(self, snapshot: Snapshot, part: Path, aside: Path, why: str) -> None:
        with tempfile.TemporaryDirectory(prefix="coming-", dir=aside) as scratch:
            for directory, mode in snapshot.modes.items():
                if directory.is_relative_to(part):
                    (scratch / directory.relative_to(part.parent)).mkdir(mode | stat.S_IRWXU, parents=True, exist_ok=True)
            for link, to in snapshot.links.items():
                if link.is_relative_to(part):
                    (scratch / link.relative_to(part.parent)).symlink_to(to)
            for file, ns in snapshot.times_of(part).items():
                copy = scratch / file.relative_to(part.parent)
                copy_file(snapshot.source(file), copy)
                os.utime(copy, ns=(ns, ns))
            if _is_own_share(snapshot, part):
                # Setting it aside would cost its space again with every restart.
                part.rename(Path(scratch, f"{part.name}.same"))
            elif os.path.lexists(part):
                set_aside(part, aside, why)
            part.parent.mkdir(parents=True, exist_ok=True)
            if self._ownership is not None:
                self._ownership.journal.record(journal.OBSERVED, part)
            Path(scratch, part.name).rename(part)
            if part.is_dir() and (times := snapshot.times_of(part).values()):
                os.utime(part, ns=(max(times), max(times)))
        if self._ownership is not None:
            self._ownership.seal(Found.at(part))
        say(f"{part} is put back from the checkpoint of step {snapshot.step}")

    def _put_pointers(self, snapshot: Snapshot, staying: set[Path], aside: Path) -> None:
        for link, to in snapshot.pointers.items():
            # The checkpoint may come from somebody else's bucket.
            if link in staying or not link.parent.is_relative_to(self._pattern.base.parent) or link.is_symlink() and os.readlink(link) == to:
                continue
            if link.is_symlink() and link.exists() and self._judge(Found.at(link.resolve())).jobs:
                say(f"{link} stays: it leads to a checkpoint of another job")
                continue
            if os.path.lexists(link):
                set_aside(link, aside, f"does not lead to the checkpoint of step {snapshot.step}")
            link.parent.mkdir(parents=True, exist_ok=True)
            link.symlink_to(to)

    def _clear_additions(self, snapshot: Snapshot, staying: set[Path], aside: Path, newer_gives_way: str) -> None:
        """A watched directory may hold a series of saves, and then has the beginning of the next one."""
        saved_ns, families = max(snapshot.times.values(), default=0), {family(str(file)) for file in snapshot.times}
        kept = {above for file in snapshot.times for above in file.parents}
        for found in (Found.at(part) for part in snapshot.parts if part not in staying and part.is_dir()):
            added = [file for file, stamp in found.files.items() if file not in snapshot.times and stamp.modified_ns > saved_ns]
            added = [file for file in added if family(str(file)) in families and not LOG.search(file.name)]
            if added and not self._judge(found).jobs:
                for path in sorted({next(path for path in (file, *file.parents) if path.parent in kept) for file in added}):
                    set_aside(path, aside, newer_gives_way or _NOT_WHOLE)

    def _clear_successors(self, snapshot: Snapshot, staying: set[Path], since_ns: int, aside: Path, newer_gives_way: str) -> None:
        """Programs take the newest checkpoint or that with the highest number, and would fail on it in every attempt, or mix it with others."""
        own = [part for part in (*snapshot.parts, *staying) if self._pattern.matches(part)]
        own_families, matches, leaving = {family(str(part)) for part in own}, self._pattern.find(), set()
        saved_ns = max([*snapshot.times.values(), *(found.modified_ns for found in matches if found.path in staying)], default=0)
        siblings: dict[tuple[Path, str], list[Path]] = defaultdict(list)
        for part in own:
            siblings[part.parent, family(part.name)].append(part)
        for found in (found for found in matches if found.path not in own and not found.path.is_symlink()):
            path, is_later = found.path, found.modified_ns > saved_ns
            series = siblings[path.parent, family(path.name)]
            is_successor = bool(series) and (is_later or numbers(path) > max(map(numbers, series)))
            is_of_later_save = is_later and (family(str(path)) in own_families or newer_gives_way == NOT_CHOSEN and not TEXT.search(path.name))
            # Another job may be writing its own at this moment.
            if not (is_successor or is_of_later_save) or (verdict := self._judge(found)).jobs:
                continue
            is_own_work = verdict.writer == Writer.OWN and (is_later or found.modified_ns >= since_ns)
            is_in_the_way = is_successor and any(parse(path.name).model == parse(part.name).model for part in series)
            if is_own_work or is_in_the_way and (newer_gives_way or not self._looks_complete(found)):
                leaving.add(path)
        # A program that looks for the highest `step-*` would find it empty.
        kept = {above for found in matches if found.path not in leaving for above in found.path.parents} | {self._pattern.base}
        for path in sorted({path.parent if path.parent not in kept and numbers(path.parent) else path for path in leaving}):
            set_aside(path, aside, newer_gives_way or _NOT_WHOLE)

    def _looks_complete(self, found: Found) -> bool:
        """For what an earlier run has left. False, too, if half of it would look the same."""
        try:
            if self._pattern.complete:
                return any(seen.is_marker for seen in Scanner(self._pattern).scan([found]).values())
            if found.is_file:
                return formats.check_file(found.path, found.files[found.path].size)
            return formats.check_directory(found) != Evidence.NONE
        except Incomplete:
            return False


def _is_own_share(snapshot: Snapshot, part: Path) -> bool:
    """True for a directory that has some of the checkpoint's files, unchanged, and nothing else."""
    if not snapshot.is_sharded or not part.is_dir() or any(path.is_symlink() for path in (part, *part.rglob("*"))):
        return False
    files = Found.at(part).files.items()
    return all(file in snapshot.times and stamp == (snapshot.times[file], snapshot.source(file).stat().st_size) for file, stamp in files)

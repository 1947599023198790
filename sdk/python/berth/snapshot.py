"""Berth's own copy of a watched checkpoint, and how it is put back.

It is a copy and no hard link, because programs write their checkpoints again in place. The files lie below `files`, as they did
below the pattern's base. `watched.json` has what copies on other nodes lose: their times, the directories, and links to directories.
"""

from __future__ import annotations

import contextlib
import fcntl
import hashlib
import json
import os
import re
import shutil
import stat
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path

from . import formats, journal
from .checkpoint import CheckpointFile, write
from .ownership import Ownership, Verdict, Writer
from .pattern import Found, Pattern, numbers

INDEX = "watched.json"
FILES = "files"
#: Holds what was in the way of a checkpoint.
ASIDE = ".berth-aside"
#: Files that a program finds by itself, beside the model that it is told.
_NO_MODEL = re.compile(r"(?<![a-z])(opt|optim|optimizer|ema|sched|scheduler|scaler|rng)(?![a-z])", re.IGNORECASE)
_LAST = re.compile(r"last|latest", re.IGNORECASE)
#: Longer than a tick of the clock that files get their times from.
TICK_SECONDS = 0.02
#: So many restores into one directory are remembered.
MAX_STAMPS = 256
NOT_COMMON = "is not what the other nodes go on from"


def say(text: str) -> None:
    """Writes a line into the task's log."""
    with contextlib.suppress(OSError):
        os.write(2, f"berth: {text}\n".encode("utf-8", "backslashreplace"))


def take(
    parts: list[Found], base: Path, step: int, directory: Path, trained: int | None = None, jobs: Sequence[str] = ()
) -> list[CheckpointFile]:
    """Copies a checkpoint and the files beside it. Raises `Incomplete` if they change meanwhile."""
    times = {str(file.relative_to(base)): stamp.modified_ns for part in parts for file, stamp in part.files.items()}
    names = [str(part.path.relative_to(base)) for part in parts]
    below = (Path(parent, name) for part in parts for parent, inner, _ in os.walk(part.path) for name in (".", *inner))
    directories = {str(path.relative_to(base)): path for path in below}
    links = {name: os.readlink(path) for name, path in directories.items() if path.is_symlink() and name not in names}
    modes = {name: stat.S_IMODE(path.stat().st_mode) for name, path in directories.items() if name not in links}
    index = {"step": step, "parts": names, "modified_ns": times, "links": links, "modes": modes, "jobs": list(jobs)}
    if trained is not None:
        index["trained"] = trained

    def copy(into: Path) -> None:
        for name in times:
            _copy(base / name, into / FILES / name)
        if any(Found.at(part.path) != part for part in parts):
            raise formats.Incomplete("it changes faster than it can be copied")
        (into / INDEX).write_text(json.dumps(index))

    temporary = directory.with_suffix(".tmp")
    try:
        return write(directory, temporary, directory, copy, own=True)
    finally:
        shutil.rmtree(temporary, ignore_errors=True)


def _copy(source: Path, target: Path) -> None:
    target.parent.mkdir(parents=True, exist_ok=True)
    shutil.copy(source, target)


class Snapshot:
    """The checkpoint that an attempt goes on from."""

    def __init__(self, directory: Path, pattern: Pattern) -> None:
        self._index = (directory / INDEX).read_bytes()
        index = json.loads(self._index)
        #: The step that it was registered with.
        self.step: int = index["step"]
        #: The steps that went into it. Fewer if a program has saved twice at one step, since each needs a number of its own.
        self.trained: int = index.get("trained", self.step)
        self._parts: list[Path] = [pattern.base / name for name in index["parts"]]
        self._times: dict[Path, int] = {pattern.base / name: ns for name, ns in index["modified_ns"].items()}
        self._links: dict[Path, str] = {pattern.base / name: to for name, to in index.get("links", {}).items()}
        self._modes: dict[Path, int] = {pattern.base / name: mode for name, mode in index.get("modes", {}).items()}
        self._files = directory / FILES
        self._pattern = pattern
        #: The job that registered it, and those that it continued.
        self.jobs: list[str] = index.get("jobs", [])
        #: Tells a restore whose files are in its way. None where no other job can write.
        self.ownership: Ownership | None = None

    @classmethod
    def of_attempt(cls, pattern: Pattern) -> Snapshot | None:
        """None, too, for a checkpoint that the program has reported by itself: that is the program's to read."""
        directory = os.environ.get("BERTH_RESUME_FROM")
        return cls(Path(directory), pattern) if directory and Path(directory, INDEX).exists() else None

    def has(self, found: Found) -> bool:
        """True if it is one of the parts, and unchanged."""
        times = self._times_of(found.path).items()
        return found.path in self._parts and all(found.files.get(file) == (ns, self.source(file).stat().st_size) for file, ns in times)

    def _judge(self, found: Found) -> Verdict:
        return self.ownership.judge(found) if self.ownership else Verdict(Writer.OWN)

    @property
    def parts(self) -> list[Path]:
        """Where its files and directories belong."""
        return self._parts

    @property
    def path(self) -> Path:
        """The one to go on from: of `last.pt`, `best.pt` and `optimizer.pt`, the first."""
        matches = [part for part in self._parts if self._pattern.matches(part)] or self._parts
        return min(matches, key=lambda part: (bool(_NO_MODEL.search(part.name)), "best" in part.name.lower(), not _LAST.search(part.name)))

    def put_back(self, attempt: str, newer_stays: bool = True) -> None:
        """Makes the program find it, or a newer complete one. Deletes and overwrites nothing.

        Of the tasks that share a directory only the first does it: a late one would take away what the others are writing.
        """
        aside = _aside(self._pattern)
        name = hashlib.sha256(os.fsencode(f"{self._pattern.base.name}/{self._pattern.rest}")).hexdigest()[:16]
        stamp = f"{attempt} {hashlib.sha256(self._index).hexdigest()}"
        with (aside / f"{name}.lock").open("a+") as lock:
            # Some shared file systems have no locks.
            with contextlib.suppress(OSError):
                fcntl.flock(lock, fcntl.LOCK_EX)
            lock.seek(0)
            # Jobs that share the directory restart independently.
            stamps = lock.read().splitlines()
            if stamp not in stamps:
                self._put_parts(aside, newer_stays)
                self._clear_successors(aside, newer_stays)
                lock.truncate(0)
                lock.write("\n".join([*stamps[-MAX_STAMPS:], stamp]))

    def _times_of(self, part: Path) -> dict[Path, int]:
        return {file: ns for file, ns in self._times.items() if file.is_relative_to(part)}

    def _put_parts(self, aside: Path, newer_stays: bool) -> None:
        missing = []
        for part in self._parts:
            there, times = Found.at(part), self._times_of(part)
            if self.has(there):
                continue
            if newer_stays and there.modified_ns > max(times.values()) and not self._judge(there).is_foreign:
                if part == self._parts[0] and self._is_complete(there):
                    say(f"{part} stays: it is newer than the checkpoint of step {self.step}")
                    missing = [other for other in self._parts if self._is_replaced(Found.at(other))]
                    break
                if part != self._parts[0] and part.stat().st_size > 0:
                    continue
            missing.append(part)
        # Programs take the newest by any of its times, and one of those cannot be set.
        for index, part in enumerate(sorted(missing, key=lambda part: max(self._times_of(part).values(), default=0))):
            time.sleep(TICK_SECONDS if index else 0)
            verdict = self._judge(Found.at(part))
            self._put(part, aside, str(verdict) if verdict.is_foreign else "is older or may be half written" if newer_stays else NOT_COMMON)

    def _is_replaced(self, found: Found) -> bool:
        return not self.has(found) and self._judge(found).is_foreign

    def source(self, file: Path) -> Path:
        """Where Berth's own copy of a file or part lies."""
        return self._files / file.relative_to(self._pattern.base)

    def _put(self, part: Path, aside: Path, why: str) -> None:
        with tempfile.TemporaryDirectory(prefix="coming-", dir=aside) as scratch:
            for directory, mode in self._modes.items():
                if directory.is_relative_to(part):
                    (scratch / directory.relative_to(part.parent)).mkdir(mode | stat.S_IRWXU, parents=True, exist_ok=True)
            for link, to in self._links.items():
                if link.is_relative_to(part):
                    (scratch / link.relative_to(part.parent)).symlink_to(to)
            for file, ns in self._times_of(part).items():
                copy = scratch / file.relative_to(part.parent)
                _copy(self.source(file), copy)
                os.utime(copy, ns=(ns, ns))
            if os.path.lexists(part):
                _set_aside(part, aside, why)
            part.parent.mkdir(parents=True, exist_ok=True)
            if self.ownership is not None:
                self.ownership.journal.record(journal.OBSERVED, part)
            Path(scratch, part.name).rename(part)
            if part.is_dir() and (times := self._times_of(part).values()):
                os.utime(part, ns=(max(times), max(times)))
        if self.ownership is not None:
            self.ownership.seal(Found.at(part))
        say(f"{part} is put back from the checkpoint of step {self.step}")

    def _clear_successors(self, aside: Path, newer_stays: bool) -> None:
        """Programs take the checkpoint with the highest number, and would fail on it in every attempt."""
        own = self._parts[0]
        kin = [found for found in self._pattern.find() if found.path.parent == own.parent and found.path not in self._parts]
        kin = [found for found in kin if self._pattern.shape(found.path) == self._pattern.shape(own)]
        # Another job may be writing its own at this moment.
        kin = [found for found in kin if not self._judge(found).jobs]
        for found in sorted(kin, key=lambda found: numbers(found.path), reverse=True):
            if numbers(found.path) <= numbers(own) or (newer_stays and self._is_complete(found)):
                return
            _set_aside(found.path, aside, "may be half written" if newer_stays else NOT_COMMON)

    def _is_complete(self, found: Found) -> bool:
        """False, too, if half of it would look the same: it was not registered, so its writer may have died."""
        try:
            return formats.check(found, self._pattern).proven
        except formats.Incomplete:
            return False


def _aside(pattern: Pattern) -> Path:
    """On the disk of the checkpoints, but not among them: Accelerate takes every name there for one."""
    base = pattern.base
    base.mkdir(parents=True, exist_ok=True)
    above = base.parent.stat()
    is_own = above.st_uid == os.getuid() and os.access(base.parent, os.W_OK) and above.st_dev == base.stat().st_dev
    aside = (base.parent if is_own and base != pattern.origin else base) / ASIDE
    aside.mkdir(stat.S_IRWXU, exist_ok=True)
    return aside


def _set_aside(path: Path, aside: Path, why: str) -> None:
    target = Path(tempfile.mkdtemp(prefix="kept-", dir=aside), path.name)
    path.rename(target)
    say(f"{path} {why}, and is now {target}")

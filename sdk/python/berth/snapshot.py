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
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TextIO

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


@dataclass(frozen=True)
class OtherShards:
    """What other nodes add to a checkpoint. Paths are relative to the pattern's base."""

    parts: list[str]
    modified_ns: dict[str, int]
    #: Files on this node that are left out, since they are of an earlier save.
    outdated: set[str]
    #: For each kind of file that several nodes write: how many a save has, by the size of the job.
    counts: dict[str, dict[str, int]]


def take(
    parts: list[Found],
    base: Path,
    step: int,
    directory: Path,
    trained: int | None = None,
    jobs: Sequence[str] = (),
    others: OtherShards | None = None,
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
    if others is not None:
        times = {name: ns for name, ns in times.items() if name not in others.outdated}
        kept = [name for name in names if any(Path(file).is_relative_to(name) for file in times)]
        index.update(parts=list(dict.fromkeys(kept + others.parts)), modified_ns={**times, **others.modified_ns}, counts=others.counts)
    return copy_files(parts, base, directory, times, json.dumps(index))


def copy_files(parts: list[Found], base: Path, directory: Path, names: Iterable[str], index: str = "") -> list[CheckpointFile]:
    """Copies these files of `parts`. Of several shards, only the first has an index."""

    def copy(into: Path) -> None:
        for name in names:
            _copy(base / name, into / FILES / name)
        if any(Found.at(part.path) != part for part in parts):
            raise formats.Incomplete("it changes faster than it can be copied")
        if index:
            (into / INDEX).write_text(index)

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
        #: As in `OtherShards`; empty unless its files come from several nodes.
        self.counts: dict[str, dict[str, int]] = index.get("counts", {})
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
        # Of a newer one, this node has only its own share.
        newer_stays = newer_stays and not self.counts and not _partial_mark(self._pattern).exists()
        stamp = f"{attempt} {hashlib.sha256(self._index).hexdigest()}"
        with _locked(self._pattern) as lock:
            lock.seek(0)
            # Jobs that share the directory restart independently.
            stamps = lock.read().splitlines()
            if stamp not in stamps:
                self._put_parts(aside, newer_stays)
                newest = {self._pattern.shape(part): part for part in reversed(self._parts if self.counts else self._parts[:1])}
                for part in newest.values():
                    self._clear_successors(part, aside, newer_stays)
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

    def _is_own_share(self, part: Path) -> bool:
        """True for a directory that has some of the checkpoint's files, unchanged, and nothing else."""
        if not self.counts or not part.is_dir() or any(path.is_symlink() for path in (part, *part.rglob("*"))):
            return False
        files = Found.at(part).files.items()
        return all(file in self._times and stamp == (self._times[file], self.source(file).stat().st_size) for file, stamp in files)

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
            if self._is_own_share(part):
                # Setting it aside would cost its space again with every restart.
                part.rename(Path(scratch, f"{part.name}.same"))
            elif os.path.lexists(part):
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

    def _clear_successors(self, own: Path, aside: Path, newer_stays: bool) -> None:
        """Programs take the checkpoint with the highest number, and would fail on it in every attempt."""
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


def mark_partial(pattern: Pattern, since_ns: int) -> None:
    """Notes for later attempts that this node has only a share of the checkpoints from this time on."""
    _aside(pattern)
    with contextlib.suppress(FileExistsError), _partial_mark(pattern).open("x") as mark:
        mark.write(f"{os.environ['BERTH_ATTEMPT']} {since_ns}")


def clear_partial(pattern: Pattern, ownership: Ownership | None) -> None:
    """For an attempt without a checkpoint. The program would find this node's share of a lost one, and fail on it every time."""
    if not pattern.base.is_dir() or not os.path.exists(mark := _partial_mark(pattern)):
        return
    # Another task of this node may have been first.
    with _locked(pattern), contextlib.suppress(FileNotFoundError, ValueError):
        attempt, since_ns = mark.read_text().split()
        if attempt == os.environ["BERTH_ATTEMPT"]:
            return
        for found in pattern.find():
            if found.modified_ns >= int(since_ns) and not (ownership and ownership.judge(found).jobs):
                for path in (*formats.pointers_to(found.path), found.path):
                    _set_aside(path, mark.parent, "is of a checkpoint whose files on other nodes are lost")
        mark.unlink()


def _partial_mark(pattern: Pattern) -> Path:
    return _aside_path(pattern) / f"{journal.job_key()}.partial"


@contextlib.contextmanager
def _locked(pattern: Pattern) -> Iterator[TextIO]:
    name = hashlib.sha256(os.fsencode(f"{pattern.base.name}/{pattern.rest}")).hexdigest()[:16]
    with (_aside(pattern) / f"{name}.lock").open("a+") as lock:
        # Some shared file systems have no locks.
        with contextlib.suppress(OSError):
            fcntl.flock(lock, fcntl.LOCK_EX)
        yield lock


def _aside(pattern: Pattern) -> Path:
    pattern.base.mkdir(parents=True, exist_ok=True)
    aside = _aside_path(pattern)
    aside.mkdir(stat.S_IRWXU, exist_ok=True)
    return aside


def _aside_path(pattern: Pattern) -> Path:
    """On the disk of the checkpoints, but not among them: Accelerate takes every name there for one."""
    base = pattern.base
    above = base.parent.stat()
    is_own = above.st_uid == os.getuid() and os.access(base.parent, os.W_OK) and above.st_dev == base.stat().st_dev
    return (base.parent if is_own and base != pattern.origin else base) / ASIDE


def _set_aside(path: Path, aside: Path, why: str) -> None:
    target = Path(tempfile.mkdtemp(prefix="kept-", dir=aside), path.name)
    path.rename(target)
    say(f"{path} {why}, and is now {target}")

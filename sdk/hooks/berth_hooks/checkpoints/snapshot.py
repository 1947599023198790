"""Berth's own copy of a watched checkpoint, and how it is put back.

It is a copy and no hard link, because programs write their checkpoints again in place. The files lie below `files`, as they did
below the pattern's base. `watched.json` has what copies on other nodes lose: their times, the directories and the links. It
also has the history of the job's writes.
"""

from __future__ import annotations

import contextlib
import json
import os
import shutil
import stat
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from ..client.checkpoint import CheckpointFile, write
from . import formats
from .names import preference
from .pattern import Found, Pattern

INDEX = "watched.json"
FILES = "files"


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


@dataclass(frozen=True)
class Record:
    """What a checkpoint has besides its files."""

    step: int
    #: The steps that went into it. Fewer if a program has saved twice at one step, since each needs a number of its own.
    trained: int
    #: The job that registers it, and those that it continues.
    jobs: Sequence[str] = ()
    #: The links that lead into it, with their targets.
    pointers: Mapping[str, str] = field(default_factory=dict)
    history: Mapping[str, Any] | None = None
    #: The listings that the work in it may rest on.
    listings: Sequence[Sequence[str]] = ()


def take(parts: list[Found], base: Path, directory: Path, record: Record, others: OtherShards | None = None) -> list[CheckpointFile]:
    """Copies a checkpoint and the files beside it. Raises `Incomplete` if they change meanwhile."""
    times = {str(file.relative_to(base)): stamp.modified_ns for part in parts for file, stamp in part.files.items()}
    names = [str(part.path.relative_to(base)) for part in parts]
    below = (Path(parent, name) for part in parts for parent, inner, _ in os.walk(part.path) for name in (".", *inner))
    directories = {str(path.relative_to(base)): path for path in below}
    links = {name: os.readlink(path) for name, path in directories.items() if path.is_symlink() and name not in names}
    modes = {name: stat.S_IMODE(path.stat().st_mode) for name, path in directories.items() if name not in links}
    # The base may be another on the next node.
    absolute = {name: os.path.relpath(os.path.realpath(to), base) for name, to in record.pointers.items() if os.path.isabs(to)}
    pointers = {name: [absolute.get(name, to), name in absolute] for name, to in record.pointers.items()}
    index: dict[str, Any] = {"parts": names, "modified_ns": times, "links": links, "modes": modes, "pointers": pointers}
    index.update(step=record.step, trained=record.trained, jobs=list(record.jobs), history=record.history, listings=list(record.listings))
    if others is not None:
        times = {name: ns for name, ns in times.items() if name not in others.outdated}
        kept = [name for name in names if any(Path(file).is_relative_to(name) for file in times)]
        index.update(parts=list(dict.fromkeys(kept + others.parts)), modified_ns={**times, **others.modified_ns})
        # Earlier releases know a checkpoint of several nodes by this key.
        index["counts"] = {"shards": {}} if others.parts else {}
    return copy_files(parts, base, directory, times, json.dumps(index))


def copy_files(parts: list[Found], base: Path, directory: Path, names: Iterable[str], index: str = "") -> list[CheckpointFile]:
    """Copies these files of `parts`. Of several shards, only the first has an index."""

    def copy(into: Path) -> None:
        for name in names:
            copy_file(base / name, into / FILES / name)
        if any(Found.at(part.path) != part for part in parts):
            raise formats.Incomplete("it changes faster than it can be copied")
        if index:
            (into / INDEX).write_text(index)

    temporary = directory.with_suffix(".tmp")
    try:
        return write(directory, temporary, directory, copy, own=True)
    finally:
        shutil.rmtree(temporary, ignore_errors=True)


def copy_file(source: Path, target: Path) -> None:
    """With the directories above it."""
    target.parent.mkdir(parents=True, exist_ok=True)
    shutil.copy(source, target)


class Snapshot:
    """The checkpoint that an attempt goes on from."""

    def __init__(self, directory: Path, pattern: Pattern) -> None:
        #: Tells it from all others.
        self.index = (directory / INDEX).read_bytes()
        index, base = json.loads(self.index), pattern.base
        #: The step that it was registered with.
        self.step: int = index["step"]
        self.trained: int = index.get("trained", self.step)
        #: Where its files and directories belong.
        self.parts: list[Path] = [base / name for name in index["parts"]]
        self.times: dict[Path, int] = {base / name: ns for name, ns in index["modified_ns"].items()}
        #: Links and directories inside its parts.
        self.links: dict[Path, str] = {base / name: to for name, to in index.get("links", {}).items()}
        self.modes: dict[Path, int] = {base / name: mode for name, mode in index.get("modes", {}).items()}
        #: Links that lead into its parts.
        self.pointers: dict[Path, str] = {
            Path(os.path.normpath(base / name)): str(base / to) if is_absolute else to
            for name, (to, is_absolute) in index.get("pointers", {}).items()
        }
        self.jobs: list[str] = index.get("jobs", [])
        #: None if an earlier release has registered it.
        self.history: dict[str, Any] | None = index.get("history")
        self.listings: list[list[str]] = index.get("listings", [])
        #: Its files come from several nodes.
        self.is_sharded = bool(index.get("counts"))
        self._files, self._pattern = directory / FILES, pattern

    @classmethod
    def of_attempt(cls, pattern: Pattern) -> Snapshot | None:
        """None, too, for a checkpoint that the program has reported by itself: that is the program's to read."""
        directory = os.environ.get("BERTH_RESUME_FROM")
        return cls(Path(directory), pattern) if directory and Path(directory, INDEX).exists() else None

    def has(self, found: Found) -> bool:
        """True if it is one of the parts, and unchanged."""
        times = self.times_of(found.path).items()
        return found.path in self.parts and all(found.files.get(file) == (ns, self.source(file).stat().st_size) for file, ns in times)

    @property
    def path(self) -> Path:
        """The one to go on from."""
        matches = [part for part in self.parts if self._pattern.matches(part)] or self.parts
        return min(matches, key=lambda part: preference(part.name))

    def times_of(self, part: Path) -> dict[Path, int]:
        """When each file of a part was written."""
        return {file: ns for file, ns in self.times.items() if file.is_relative_to(part)}

    def source(self, file: Path) -> Path:
        """Where Berth's own copy of a file or part lies."""
        return self._files / file.relative_to(self._pattern.base)

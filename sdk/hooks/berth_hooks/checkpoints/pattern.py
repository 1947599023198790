"""What `checkpoint.watch` matches on disk."""

from __future__ import annotations

import contextlib
import fnmatch
import glob
import itertools
import os
import re
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from .names import series

#: `checkpoint.watch` and `checkpoint.complete`, as agent and supervisor tell them to a task's programs.
WATCH = "BERTH_CHECKPOINT_WATCH"
COMPLETE = "BERTH_CHECKPOINT_COMPLETE"
#: 1 if the agents take shards from nodes that share no directory.
NODE_SHARDS = "BERTH_CHECKPOINT_NODE_SHARDS"
#: The supervisor's working directory, which a program may leave.
ORIGIN = "BERTH_CHECKPOINT_ORIGIN"
#: Step of the checkpoint that was put back, and where it lies.
RESUMED_STEP = "BERTH_RESUMED_STEP"
RESUME_PATH = "BERTH_RESUME_PATH"
#: What `{step}` in `checkpoint.resume` stands for.
RESUME_STEP = "BERTH_RESUME_STEP"
#: The socket of a supervisor that takes steps which are counted from the program's start.
COUNTING_SOCKET = "BERTH_COUNTING_SOCKET"
#: With `1`, the job lists and reads the checkpoints of other jobs that its pattern matches.
READS_OTHERS = "BERTH_CHECKPOINT_READ_OTHERS"
READ_OTHERS_HINT = f"To read other jobs' checkpoints, leave checkpoint.watch out of this job, or set {READS_OTHERS}=1 in its env"
#: With `1`, a job that may have missed them only gets a warning.
ALLOWS_HIDDEN = "BERTH_CHECKPOINT_ALLOW_HIDDEN"
#: 1 if the job's owner has chosen the checkpoint, so that later ones have to give way.
ROLLBACK = "BERTH_CHECKPOINT_ROLLBACK"
#: With `1`, a first save counts as whole if its program dies right after it.
TRUSTS_FIRST_SAVE = "BERTH_CHECKPOINT_TRUST_FIRST_SAVE"
#: Files whose names begin like this are in the task's directory while a framework has a save pending.
SAVING = "saving"
#: What Accelerate's is called afterwards. It holds the step.
SAVED_STEP = "saved-step"
#: This file in the task's directory has the time at which a save that Berth has asked for was over.
SAVED = "saved"
#: This file in the task's directory is touched when a program's main thread begins to write a checkpoint.
WRITING = "writing"
#: This file is in the task's directory once a program has saved in the background.
BACKGROUND = "background"
#: This file in the task's directory has a line for each listing from which checkpoints were hidden.
HIDDEN = "hidden"
#: This file in the task's directory tells the agent that the program has opened the checkpoint that was put back.
OPENED = "checkpoint-opened"
#: This file in the task's directory tells when the last steps were done.
STEP_TIMES = "step-times"
#: In the task's directory if the program saves on request. While it does, the file has the time at which it began.
ANSWER = "answer"


class Stamp(NamedTuple):
    """Changes when a file is written."""

    modified_ns: int
    size: int


@dataclass(frozen=True)
class Found:
    """A file or directory as it was at one moment."""

    path: Path
    files: dict[Path, Stamp]

    @classmethod
    def at(cls, path: Path) -> Found:
        """Without files if there is nothing. Links to files count as these files."""
        files = {}
        below = (Path(parent, name) for parent, _, names in os.walk(path) for name in names)
        for file in itertools.chain([path], below):
            with contextlib.suppress(FileNotFoundError):
                if file.is_file():
                    status = file.stat()
                    files[file] = Stamp(status.st_mtime_ns, status.st_size)
        return cls(path, files)

    @property
    def is_file(self) -> bool:
        """True if it is no directory."""
        return self.path in self.files

    @property
    def modified_ns(self) -> int:
        """When its last file was written."""
        return max((stamp.modified_ns for stamp in self.files.values()), default=0)

    def named(self, *patterns: str) -> list[Path]:
        """Its files with such names, at any depth."""
        return [file for file in self.files if any(file.match(pattern) for pattern in patterns)]


class Pattern:
    """Each match is one checkpoint."""

    def __init__(self, text: str, origin: Path, complete: str = "") -> None:
        parts = Path(os.path.expanduser(os.path.expandvars(text))).parts
        fixed = list(itertools.takewhile(lambda part: glob.escape(part) == part, parts[:-1]))
        #: Where a relative pattern starts.
        self.origin = origin.resolve()
        #: The deepest directory that holds all matches.
        self.base = origin.joinpath(*fixed).resolve()
        #: The pattern below it.
        self.rest = "/".join(parts[len(fixed) :])
        #: The file that is written last; empty if the format has to tell.
        self.complete = complete
        self._whole = os.path.join(glob.escape(str(self.base)), self.rest)

    @classmethod
    def of_job(cls) -> Pattern:
        """The one in the job file."""
        return cls(os.environ[WATCH], Path(os.environ.get(ORIGIN, ".")), os.environ.get(COMPLETE, ""))

    def matches(self, path: Path) -> bool:
        """True if a checkpoint at this place would be found."""
        return (path.parent.resolve() / path.name).match(self._whole)

    def allows_one_part(self, name: str) -> bool:
        """True if the wildcards stand for nothing but numbers in this match, so that no other part of its save is likely to match."""
        return re.fullmatch(re.sub(r"\\\*|\\\?|\\\[.*?\\\]", r"[\\d_-]*", re.escape(self.rest)), name) is not None

    def may_contain(self, name: object) -> bool:
        """False if a path is in no checkpoint. This asks no file system, since programs open and list millions of data files."""
        names = os.fsdecode(name).split("/") if isinstance(name, (str, bytes, os.PathLike)) else []
        return bool(fnmatch.filter(names, self.rest.rpartition("/")[2]))

    def locate(self, name: str | bytes | Path) -> Path:
        """A program's path as `find` would spell it."""
        path = Path(os.path.abspath(os.fsdecode(name)))
        real = Path(os.path.realpath(path.parent), path.name)
        return path if path.is_relative_to(self.base) and not real.is_relative_to(self.base) else real

    def find(self) -> list[Found]:
        """What is there now, the newest first."""
        paths = [Path(path) for path in glob.glob(self._whole)]
        markers = {self.marker(path) for path in paths if self.complete}
        found = [Found.at(path) for path in paths if glob.escape(str(path)) not in markers]
        return sorted(found, key=lambda one: one.modified_ns, reverse=True)

    def shape(self, path: Path) -> str:
        """What the checkpoints of one series have in common: their path without the numbers that count up."""
        return series(str(path.relative_to(self.base)))

    def marker(self, checkpoint: Path) -> str:
        """The pattern of the file that makes this checkpoint complete."""
        beside = "{name}" in self.complete or not checkpoint.is_dir()
        directory = checkpoint.parent if beside else checkpoint
        return os.path.join(glob.escape(str(directory)), self.complete.replace("{name}", glob.escape(checkpoint.name)))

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

#: Files that a program finds by itself, beside the model that it is told.
NO_MODEL = re.compile(r"(?<![a-z])(opt|optim|optimizer|ema|sched|scheduler|scaler|rng)(?![a-z])", re.IGNORECASE)
#: Files that a program writes at any time, and needs no more.
LOG = re.compile(r"\.(log|out|err|csv|jsonl|png|jpe?g|gif|svg|pdf|mp4|wav|html)$|tfevents|(?<![a-z])logs?(?![a-z])[^/]*\.txt$")
#: Those too, and settings and metrics, which may or may not belong to a save.
TEXT = re.compile(rf"\.(json|ya?ml|toml|txt|py)$|{LOG.pattern}")
#: Those that tell files of one save, or trainings of one job, from each other are kept.
_NUMBER = re.compile(
    r"(?P<kept>(?<![a-z])(rank|shard|part|fold|seed|worker|node|gpu|trial|stage|[tpmd]p)[-_=]?\d+|\d+-of-\d+)|\d+", re.IGNORECASE
)


def preference(name: str) -> tuple[bool, ...]:
    """Least for the one to go on from: of `last.pt`, `best.pt` and `optimizer.pt`, the first."""
    name = name.lower()
    is_no_model = bool(NO_MODEL.search(name) or LOG.search(name) or re.search("replay_buffer|vecnormalize", name))
    return is_no_model, bool(TEXT.search(name)) or name.endswith(".npy"), "best" in name, not re.search("last|latest", name), "checkpoint" not in name


def numbers(path: Path) -> list[int]:
    """Those in its name."""
    return [int(number) for number in re.findall(r"\d+", path.name)]


def series(name: str) -> str:
    """A name or path without the numbers that count up."""
    return _NUMBER.sub(lambda number: number["kept"] or "0", name)


def named_step(name: str, pattern: str = "*") -> int | None:
    """The number by which a program finds a checkpoint: what the pattern's `*` stands for, a step, or the last that counts up.

    Ranks, shards, dates, metrics such as `loss=0.25` and models such as `gpt2` have no such number.
    """
    if pattern.count("*") == 1 and (alone := re.fullmatch(re.escape(pattern).replace(r"\*", r"(\d+)"), name)):
        return int(alone[1])
    name = _NUMBER.sub(lambda number: "" if number["kept"] else number[0], name.lower())
    name = re.sub(r"\de-\d+|(?<!\d)20\d\d-?(0[1-9]|1[0-2])-?[0-3]\d(?!\d)", "", name)
    found = re.findall(r"(?:step|iter|iteration|update|\bba)s?[-_=]?(\d+)", name)
    found = found or re.findall(r"(?:^|[-_=/]|(?<!\d)\.|checkpoint|ckpt|model|epoch)(\d+)(?![\da-z]|\.\d)", name)
    return int(found[-1]) if found else None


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

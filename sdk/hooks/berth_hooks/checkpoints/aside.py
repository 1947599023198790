"""`.berth-aside`, which holds what was in the way of a checkpoint, and the marks of nodes that have only a share of one."""

from __future__ import annotations

import contextlib
import fcntl
import hashlib
import os
import stat
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import TextIO

from . import formats, journal
from .ownership import Ownership
from .pattern import Pattern
from .snapshot import say

ASIDE = ".berth-aside"


def mark_partial(pattern: Pattern, since_ns: int) -> None:
    """Notes for later attempts that this node has only a share of the checkpoints from this time on."""
    if not pattern.base.is_dir() or partial_mark(pattern).exists():
        return
    make_aside(pattern)
    with contextlib.suppress(FileExistsError), partial_mark(pattern).open("x") as mark:
        mark.write(f"{os.environ['BERTH_ATTEMPT']} {since_ns}")


def clear_partial(pattern: Pattern, ownership: Ownership | None) -> None:
    """For an attempt without a checkpoint. The program would find this node's share of a lost one, and fail on it every time."""
    if not pattern.base.is_dir() or not os.path.exists(mark := partial_mark(pattern)):
        return
    # Another task of this node may have been first.
    with locked(pattern), contextlib.suppress(FileNotFoundError, ValueError):
        attempt, since_ns = mark.read_text().split()
        if attempt == os.environ["BERTH_ATTEMPT"]:
            return
        for found in pattern.find():
            if found.modified_ns >= int(since_ns) and not (ownership and ownership.judge(found).jobs):
                for path in (*formats.pointers_to(found.path), found.path):
                    set_aside(path, mark.parent, "is of a checkpoint whose files on other nodes are lost")
        mark.unlink()


def partial_mark(pattern: Pattern) -> Path:
    """Where `mark_partial` notes it."""
    return _aside_path(pattern) / f"{journal.job_key()}.partial"


@contextlib.contextmanager
def locked(pattern: Pattern) -> Iterator[TextIO]:
    """Against the other tasks that restore into this directory. They may keep notes in the file."""
    name = hashlib.sha256(os.fsencode(f"{pattern.base.name}/{pattern.rest}")).hexdigest()[:16]
    with (make_aside(pattern) / f"{name}.lock").open("a+") as lock:
        # Some shared file systems have no locks.
        with contextlib.suppress(OSError):
            fcntl.flock(lock, fcntl.LOCK_EX)
        yield lock


def make_aside(pattern: Pattern) -> Path:
    """Creates the directory, and the pattern's base."""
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


def set_aside(path: Path, aside: Path, why: str) -> None:
    """Moves it, and says so."""
    target = Path(tempfile.mkdtemp(prefix="kept-", dir=aside), path.name)
    path.rename(target)
    say(f"{path} {why}, and is now {target}")

"""Tells a job that reads other jobs' checkpoints from one that has only searched for its own."""

from __future__ import annotations

import contextlib
import fnmatch
import json
import os
from collections.abc import Collection
from pathlib import Path

from .parts import family
from .pattern import HIDDEN


def misled_by(task_dir: Path, own: Collection[Path], *, has_trained: bool) -> Path | None:
    """A checkpoint that was hidden from a listing which cannot have been a search for the job's `own`.

    Each line of the task's notes has a process, the pattern of a listing, and what was hidden from it, if anything.
    """
    notes = []
    with contextlib.suppress(OSError):
        for line in (task_dir / HIDDEN).read_text().splitlines():
            with contextlib.suppress(ValueError):
                process, query, hidden = json.loads(line)
                notes.append((process, query, hidden))
    # A program that walks a tree lists the directories of other runs, too.
    searching = {process for process, query, hidden in notes if not hidden and any(_finds(query, path.parents) for path in own)}
    for process, query, hidden in notes:
        if hidden and process not in searching:
            is_search = _finds(query, own)
            # An average is one file of another name, written without training.
            if not is_search or not has_trained and len(own) == 1 and family(os.path.basename(hidden)) != family(next(iter(own)).name):
                return Path(hidden)
    return None


def _finds(query: str, paths: Collection[Path]) -> bool:
    """Directories that differ only in their numbers, such as Lightning's versions, count as one."""
    directory, name = os.path.split(query)
    parents = {family(directory), family(directory).replace("/**", "")}
    for path in paths:
        is_there = any(fnmatch.fnmatchcase(family(str(path.parent)), parent) for parent in parents)
        if is_there and fnmatch.fnmatchcase(path.name, name):
            return True
        # A file inside a checkpoint shows that checkpoint.
        if any(fnmatch.fnmatchcase(str(path), parent) for parent in map(str, Path(query).parents) if "*" in os.path.basename(parent).replace("**", "")):
            return True
    return False

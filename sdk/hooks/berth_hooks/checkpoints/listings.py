"""Tells a job that reads other jobs' checkpoints from one that has only searched for its own.

A job that saves checkpoints is a reader if the listing could not have found them, or if the listing's line or the
next picks the hidden series by name. One that saves a single file and makes no steps is a reader if that file is of
another series. One that saves nothing is a reader unless it is a PyTorch training. A reader that picks the names
elsewhere goes undetected.
"""

from __future__ import annotations

import contextlib
import fnmatch
import json
from collections.abc import Collection, Iterable, Sequence
from pathlib import Path
from typing import NamedTuple

from .names import TEXT, family, numbers
from .pattern import HIDDEN

#: Most listings that a checkpoint passes on to later attempts.
MAX_LISTINGS = 1024


class Listing(NamedTuple):
    process: str
    #: Its pattern.
    query: str
    #: What was hidden from it, if anything.
    hidden: str


def read(task_dir: Path, earlier: Iterable[Sequence[str]]) -> list[Listing]:
    """Those of this task and of `earlier` attempts, or none if nothing was hidden."""
    notes = [Listing(*listing) for listing in earlier]
    with contextlib.suppress(OSError):
        for line in (task_dir / HIDDEN).read_text().splitlines():
            with contextlib.suppress(ValueError):
                process, query, hidden = json.loads(line)
                notes.append(Listing(f"{task_dir}:{process}", query, hidden))
    return notes[:MAX_LISTINGS] if any(note.hidden for note in notes) else []


def misled_by(notes: Sequence[Listing], writes: Sequence[tuple[int, Path]], *, has_trained: bool) -> Path | None:
    """A checkpoint that was hidden from a listing which cannot have been a search for the job's own, which it has made in these `writes`."""
    # Scores and logs are no checkpoints, unless those of the others are text too.
    if not has_trained and not any(TEXT.search(note.hidden) for note in notes):
        writes = [(age, path) for age, path in writes if not TEXT.search(path.name)]
    own = {path for _, path in writes}
    # A training may end before its first save.
    if has_trained and not own:
        return None
    # A program that walks a tree lists the directories of other runs, too.
    searching = {process for process, query, hidden in notes if not hidden and any(_finds(query, path.parents) for path in own)}
    # An average is one file beside a series of another name, written once in an attempt and without training.
    is_one_result = not has_trained and len(own) == 1 and len(set(writes)) == len(writes)
    own_families = {family(str(path)) for path in own}
    for process, query, hidden in notes:
        if hidden and process not in searching:
            is_average = is_one_result and bool(numbers(Path(hidden))) and family(hidden) not in own_families
            if is_average or not _finds(query, own):
                return Path(hidden)
    return None


def _finds(query: str, paths: Collection[Path]) -> bool:
    """A file inside a checkpoint shows that checkpoint, too."""
    queries = [query, query.replace("/**", "")]
    queries += [str(above) for above in Path(query).parents if "*" in above.name.replace("**", "")]
    return any(fnmatch.fnmatchcase(str(path), one) if "**" in one else path.match(one) for path in paths for one in queries)

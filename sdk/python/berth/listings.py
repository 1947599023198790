"""Tells a job that reads other jobs' checkpoints from one that has only searched for its own."""

from __future__ import annotations

import contextlib
import fnmatch
import json
from collections import Counter
from collections.abc import Collection, Sequence
from pathlib import Path

from .parts import family
from .pattern import HIDDEN


def misled_by(task_dir: Path, writes: Sequence[Path], *, has_trained: bool) -> Path | None:
    """A checkpoint that was hidden from a listing which cannot have been a search for the job's own, which it has made in these `writes`.

    Each line of the task's notes has a process, the pattern of a listing, and what was hidden from it, if anything.
    """
    notes = []
    with contextlib.suppress(OSError):
        for line in (task_dir / HIDDEN).read_text().splitlines():
            with contextlib.suppress(ValueError):
                process, query, hidden = json.loads(line)
                notes.append((process, query, hidden))
    own = set(writes)
    # A training may end before its first save.
    if has_trained and not own:
        return None
    # A program that walks a tree lists the directories of other runs, too.
    searching = {process for process, query, hidden in notes if not hidden and any(_finds(query, path.parents) for path in own)}
    series = Counter(family(hidden) for hidden in {hidden for _, _, hidden in notes if hidden})
    for process, query, hidden in notes:
        if hidden and process not in searching:
            # An average is one file beside a series of another name, written once and without training.
            is_average = not has_trained and len(writes) == 1 and series[family(hidden)] > 1 and family(str(writes[0])) not in series
            if is_average or not _finds(query, own):
                return Path(hidden)
    return None


def _finds(query: str, paths: Collection[Path]) -> bool:
    """A file inside a checkpoint shows that checkpoint, too."""
    queries = [query, query.replace("/**", "")]
    queries += [str(above) for above in Path(query).parents if "*" in above.name.replace("**", "")]
    return any(fnmatch.fnmatchcase(str(path), one) if "**" in one else path.match(one) for path in paths for one in queries)

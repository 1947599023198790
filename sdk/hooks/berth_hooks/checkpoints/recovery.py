"""Which of the files that an earlier attempt has left are a whole save."""

from __future__ import annotations

import contextlib
import json
import os
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import Any

from .formats import Incomplete
from .history import History
from .journal import job_key
from .saves import Activity, Check
from .writes import SECOND, Ending, Seen, Write, WriteLog

NOTE = "writes.json"


def whole_on_disk(
    history: History, since_ns: int, there: Mapping[str, Seen], is_proven: Callable[[str], bool], check: Check, *, trusts_first_save: bool = False
) -> list[Write]:
    """The newest whole state, or nothing if it is overwritten or gone. It reads no clock and no file.

    Files after `since_ns` that the history lacks are added to it. `is_proven` raises `Incomplete` for one that is cut off.
    """
    known = {(write.name, write.seen.stamp) for write in history.writes}
    old = {name: seen for name, seen in there.items() if seen.stamp.modified_ns < since_ns or (name, seen.stamp) in known}
    alive_ns, steps = history.alive
    end_ns = max([since_ns, alive_ns, *(seen.stamp.modified_ns for seen in there.values())])
    # Nobody knows how often it has written the other files.
    log, ending = WriteLog(since_ns, old), Ending(end_ns, is_well=False)
    history.compare(end_ns, there)
    last = history.last_whole()
    history.writes = sorted(history.writes + log.look(end_ns, there), key=lambda write: write.order)
    for write in log.unfinished:
        write.blind_ns = 2**62
        try:
            write.lack = "" if is_proven(write.name) else "may be cut off"
        except Incomplete as lack:
            write.lack = str(lack)
    # A program that has merely paused since, as for an evaluation, is judged by the time.
    steps = steps if any(write.steps is not None and write.steps < (steps or 0) for write in history.writes[-1:]) else None
    activity = Activity(end_ns, history.processes or 1, steps, is_asynchronous=history.is_asynchronous, ending=ending)
    chosen = history.newest_whole(activity._replace(trusts_first_save=trusts_first_save), check)
    return chosen or ([] if any(write.gone_ns for write in last) else last)


class RecoveryNote:
    """Keeps the history beside the job's files, which may outlive the node and be newer than any checkpoint."""

    def __init__(self, journal: Path | None, predecessors: Iterable[str] = ()) -> None:
        """`journal` is the task's write journal, if the nodes that share the files share that too."""
        task_dir = Path(os.environ["BERTH_TASK_DIR"])
        if journal is None:
            # Tasks' directories are ATTEMPT/RANK in that of their job.
            is_in_job = task_dir.parent.parent.name == os.environ.get("BERTH_JOB_ID")
            earlier = sorted(task_dir.parent.parent.glob(f"*/*/{NOTE}")) if is_in_job else []
            self._path = earlier[0] if earlier else task_dir / NOTE
        else:
            self._path = journal.with_name(f"{job_key()}-{NOTE}")
            earlier = [self._path, *(journal.with_name(f"{job}-{NOTE}") for job in sorted(predecessors, key=_submitted, reverse=True))]
        self._earlier = earlier
        self._attempt = f"{job_key()}.{os.environ.get('BERTH_ATTEMPT', '1')}"
        self._since_ns = 0
        self._written: object = None

    def read(self) -> tuple[bool, int, dict[str, Any]] | None:
        """Whether it is this attempt's, when its attempt began, and the history."""
        for path in (self._path, *self._earlier):
            with contextlib.suppress(OSError, ValueError, LookupError, TypeError):
                note = json.loads(path.read_bytes())
                History.from_json(note["history"])
                return note["attempt"] == self._attempt, int(note["since_ns"]), note["history"]
        return None

    def begin(self, history: History) -> None:
        """What is written from now on is this attempt's work."""
        self._since_ns, self._written = 0, None
        self.update(history)
        # By the clock of the file system.
        with contextlib.suppress(OSError):
            self._since_ns, self._written = self._path.stat().st_mtime_ns, None
            self.update(history)

    def update(self, history: History) -> None:
        """No error reaches the job."""
        is_open = any(not write.save and not write.lack and not write.gone_ns for write in history.writes)
        writes = [(id(write), write.save, bool(write.lack)) for write in history.writes]
        state = writes, history.processes, history.is_asynchronous, is_open and history.alive[0] // SECOND
        if state != self._written:
            temporary = self._path.with_name(f"{self._path.name}.{os.getpid()}")
            note = {"attempt": self._attempt, "since_ns": self._since_ns or 2**62, "history": history.to_json(is_whole=False)}
            with contextlib.suppress(OSError):
                temporary.write_text(json.dumps(note))
                temporary.replace(self._path)
                self._written = state


def _submitted(job: str) -> tuple[int, str]:
    time_ms = job.partition("-")[2]
    return len(time_ms), time_ms

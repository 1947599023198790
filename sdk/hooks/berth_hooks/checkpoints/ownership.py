"""Decides from the write journals which job has written a checkpoint.

The last recorded write names the writer. A file without a record belongs to the only job that can have written it: one that was running,
watches the path, and does not record its writes of that series.
"""

from __future__ import annotations

import contextlib
import enum
import glob
import math
import os
import re
import signal
import stat
import threading
import time
from collections import defaultdict
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import NamedTuple

from . import journal
from .journal import job_key
from .names import series
from .pattern import Found, Pattern

HEARTBEAT_SECONDS = 2.0
#: A task without a heartbeat for so long has died.
TIMEOUT_NS = 30 * 10**9
#: Records precede their writes, so two that are this close do not tell whose write came last.
RACE_NS = 50_000_000
#: Set for the command if another running job watches the same pattern.
CONTENDED = "BERTH_CHECKPOINT_CONTENDED"


class Writer(enum.IntEnum):
    """Who wrote a file. A directory counts as the highest among its files."""

    #: It was there before this job, and is of no job that has run beside it.
    EARLIER = enum.auto()
    #: No job that watches it.
    OUTSIDE = enum.auto()
    #: This job or another one.
    AMBIGUOUS = enum.auto()
    OWN = enum.auto()
    OTHER = enum.auto()


class Verdict(NamedTuple):
    writer: Writer
    #: The ids of the other jobs in question.
    jobs: str = ""

    @property
    def is_foreign(self) -> bool:
        """True if the job must neither register it nor resume from it."""
        return self.writer not in (Writer.OWN, Writer.EARLIER)

    def __str__(self) -> str:
        if self.writer == Writer.AMBIGUOUS:
            return f"may have been written by job {self.jobs}, which watches the same path"
        return f"was written by job {self.jobs}" if self.jobs else "was not written by this job"


class _Attempt:
    """The merged journals of one attempt's tasks."""

    def __init__(self, job: str, number: int) -> None:
        self.job, self.number = job, number
        self.first_ns = self.stopped_ns = math.inf
        self.last_ns = 0
        self.running: set[Path] = set()
        self.writes: dict[Path, list[int]] = defaultdict(list)
        self.directories: set[Path] = set()
        self._sealed: dict[Path, int] = {}
        self._series: dict[str, dict[Path, int]] = defaultdict(dict)
        self._untracked: list[int] = []

    def add(self, file: Path, kind: str, time_ns: int, path: Path) -> None:
        if kind != journal.SEALED:
            self.first_ns = min(self.first_ns, time_ns)
        if kind == journal.BEGIN:
            self.running.add(file)
        elif kind == journal.END:
            self.running.discard(file)
        elif kind == journal.STOP:
            self.stopped_ns = min(self.stopped_ns, time_ns)
        elif kind == journal.UNTRACKED:
            self._untracked.append(time_ns)
        elif kind == journal.SEALED:
            self._sealed[path] = time_ns
        elif kind == journal.MKDIR:
            self.directories.add(path)
            self._series[_directory_series(path)][path] = time_ns
        elif kind in (journal.WRITE, journal.OBSERVED):
            # The last record may announce a write that has not happened yet.
            self.writes[path] = [*self.writes[path][-3:], time_ns]
            if kind == journal.WRITE:
                self._series[series(path.name)][path] = time_ns

    def wrote_at(self, file: Path, status: os.stat_result) -> int:
        """The time of the record that explains the file's content, or 0. Renaming a directory writes all files in it."""
        sealed_ns = self._sealed.get(file, 0)
        since_ns = sealed_ns if status.st_mtime_ns > sealed_ns else 0
        times = [0]
        for path in self.writes.keys() & {file, file.resolve(), *file.parents}:
            changed_ns = max(status.st_ctime_ns, path.lstat().st_ctime_ns)
            times += [time_ns for time_ns in self.writes[path] if since_ns < time_ns <= changed_ns]
        return max(times)

    def would_have_recorded(self, file: Path, time_ns: int) -> bool:
        """True if at that time it recorded its writes of such files, or of such directories as the file lies in."""
        # A native library may update a database that Python has created, but none updates these formats.
        is_rewritten_whole = file.suffix in (".pt", ".pth", ".ckpt", ".safetensors", ".bin", ".pkl", ".json")
        times = [ns for path, ns in self._series.get(series(file.name), {}).items() if path != file or is_rewritten_whole]
        for parent in file.parents:
            similar = {**self._series.get(_directory_series(parent), {}), **self._series.get(series(parent.name), {})}
            times += [] if parent in similar else similar.values()
        start = max((ns for ns in self._untracked if ns <= time_ns), default=0)
        return any(start < ns <= time_ns for ns in times)


def _directory_series(path: Path) -> str:
    return re.sub(r"\d+", "0", str(path))


class Ownership:
    """One job's view of the journals. `predecessors` are the jobs whose checkpoint it has inherited through a requeue."""

    def __init__(self, pattern: Pattern, predecessors: Iterable[str] = ()) -> None:
        self.journal = journal.Journal(pattern)
        #: The jobs that count as this one.
        self.jobs = sorted({job_key(), *predecessors})
        self._pattern, self._reader = pattern, journal.Reader()
        self._current = _Attempt(job_key(), int(os.environ.get("BERTH_ATTEMPT", "1")))
        self._attempts = {(self._current.job, self._current.number): self._current}
        self._now_ns = 0
        self._patterns: dict[Path, list[tuple[str, Path]]] = {}
        self._loaded: dict[Path, set[_Attempt]] = {}

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        """Tells other jobs that this task may be writing."""
        self.journal.prune(self.journal.record(journal.BEGIN))
        ended = threading.Event()

        def beat() -> None:
            # Signals have to stay pending for the supervisor's main thread.
            signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
            while not ended.wait(HEARTBEAT_SECONDS):
                is_stopping = signal.SIGTERM in signal.sigpending()
                self.journal.record(journal.STOP if is_stopping else "" if os.path.exists(self.journal.file) else journal.BEGIN)

        threading.Thread(target=beat, daemon=True).start()
        try:
            yield
        finally:
            ended.set()
            self.journal.record(journal.END)

    def refresh(self) -> None:
        """Makes the next verdict read the journals again."""
        self._patterns, self._loaded = {}, {}

    def rivals(self, path: Path | None = None) -> str:
        """The ids of other running jobs that watch the same pattern, or that have written `path`."""
        attempts = [one for one in self._watchers(path) if path is None or any(own.is_relative_to(path) for own in one.writes)]
        return self._ids(one for one in attempts if self._end_ns(one) == one.stopped_ns == math.inf)

    def await_rivals(self) -> None:
        """Waits for the next heartbeat of jobs that seem to run. A new job may continue the work of one that has just died."""
        deadline = time.monotonic() + 1.5 * HEARTBEAT_SECONDS
        while time.monotonic() < deadline:
            self.refresh()
            if all(one.last_ns > self._began_ns() for one in self._watchers() if self._end_ns(one) == math.inf and one.job not in self.jobs):
                return
            time.sleep(0.1)

    def knows_first_attempt(self) -> bool:
        """False if files from before the job's oldest journal may be its own."""
        return all((job, 1) in self._attempts for job in self.jobs)

    def seal(self, found: Found) -> None:
        """Records that these files are complete."""
        for file, stamp in found.files.items():
            with contextlib.suppress(OSError):
                if (status := file.stat()).st_mtime_ns == stamp.modified_ns:
                    self.journal.record(journal.SEALED, file, status.st_ctime_ns)

    def observe(self, found: Found) -> None:
        """Records the files that a process of this job has open for writing, in whatever language it is written."""
        job = f"BERTH_JOB_ID={os.environ.get('BERTH_JOB_ID')}".encode()
        for file, process in open_for_writing(found.path, found.files):
            with contextlib.suppress(OSError):
                if file in found.files and job in (process / "environ").read_bytes().split(b"\0"):
                    self.journal.record(journal.OBSERVED, file, file.stat().st_ctime_ns)

    def judge(self, found: Found) -> Verdict:
        """Who has written a checkpoint."""
        watchers, verdicts = self._watchers(found.path), [Verdict(Writer.EARLIER)]
        for file in found.files:
            try:
                verdicts.append(self._judge_file(file, watchers))
            except OSError:
                verdicts.append(Verdict(Writer.OUTSIDE))
        return max(verdicts)

    def _judge_file(self, file: Path, watchers: set[_Attempt]) -> Verdict:
        status = file.stat()
        changed_ns, began_ns = status.st_ctime_ns, self._began_ns()
        running = [one for one in watchers if one.first_ns <= changed_ns <= self._end_ns(one)]
        records = {one: time_ns for one in running if (time_ns := one.wrote_at(file, status))}
        writers = [one for one, time_ns in records.items() if time_ns >= max(records.values()) - RACE_NS]
        if not writers:
            writers = [one for one in running if not one.would_have_recorded(file, changed_ns)]
            # The creator of a directory has written what lies in it, unless a rival does not record its directories.
            if all(one.directories for one in writers):
                creators = ([one for one in writers if parent in one.directories] for parent in file.parents)
                writers = next(filter(None, creators), writers)
        others = self._ids(writers)
        if any(one.job in self.jobs for one in writers):
            return Verdict(Writer.AMBIGUOUS, others) if others else Verdict(Writer.OWN)
        jobs = {one.job for one in writers}
        if changed_ns < began_ns and not any(one.job in jobs and min(one.last_ns, one.stopped_ns) > began_ns for one in watchers):
            return Verdict(Writer.EARLIER)
        return Verdict(Writer.OTHER, others) if others else Verdict(Writer.OUTSIDE)

    def _ids(self, attempts: Iterable[_Attempt]) -> str:
        return " or ".join(sorted({one.job.partition("-")[0] for one in attempts if one.job not in self.jobs}))

    def _began_ns(self) -> float:
        return min(one.first_ns for one in self._attempts.values() if one.job in self.jobs)

    def _end_ns(self, attempt: _Attempt) -> float:
        is_alive = attempt.running and attempt.job not in self.jobs and self._now_ns - attempt.last_ns < TIMEOUT_NS
        if attempt is self._current or is_alive:
            return math.inf
        return attempt.last_ns + (int(HEARTBEAT_SECONDS * 1e9) if attempt.running else 0)

    def _watchers(self, path: Path | None = None) -> set[_Attempt]:
        """The attempts that have watched this job's pattern, or another pattern that covers `path`."""
        if not self._loaded:
            self._now_ns = self.journal.record()
        attempts = set(self._load(self._pattern.base, self.journal.file.parent))
        for base in (path, *path.parents) if path else [self._pattern.base]:
            if base not in self._patterns:
                self._patterns[base] = list(journal.patterns_at(base))
            for rest, directory in self._patterns[base]:
                if base == path or (journal.covers(rest, path.relative_to(base)) if path else rest == self._pattern.rest):
                    attempts |= self._load(base, directory)
        return attempts

    def _load(self, base: Path, directory: Path) -> set[_Attempt]:
        if directory not in self._loaded:
            attempts = set()
            for file, heartbeat_ns, records in self._reader.read(directory):
                if name := re.fullmatch(r"(.+)\.(\d+)\.\w+", file.name):
                    key = name[1], int(name[2])
                    attempt = self._attempts.setdefault(key, _Attempt(*key))
                    attempt.last_ns = max(attempt.last_ns, heartbeat_ns)
                    for kind, time_ns, relative in records:
                        attempt.add(file, kind, time_ns, base / relative)
                    attempts.add(attempt)
            self._loaded[directory] = attempts
        return self._loaded[directory]


def open_for_writing(top: Path, known: Iterable[Path]) -> Iterator[tuple[Path, Path]]:
    """The files below `top` that a process of this user on this node may still write to, each with that process's directory in /proc.

    Those that are `known` are also found behind links.
    """
    files = {os.path.realpath(file): file for file in known}
    for link in glob.iglob("/proc/[0-9]*/fd/*"):
        with contextlib.suppress(OSError):
            target = os.readlink(link)
            if (target in files or target.startswith(f"{top}/")) and os.lstat(link).st_mode & stat.S_IWUSR:
                yield files.get(target, Path(target)), Path(link).parents[1]

"""Write journals: when each task with `checkpoint.watch` ran, and which checkpoints it wrote.

A journal is `.berth-writers-UID/BASE/PATTERN/JOB.ATTEMPT.TASK` in a directory above the checkpoints, so exactly the jobs that share the
files share the journals. Each line is `[KIND, TIME, PATH]`, and the file's modification time is a heartbeat. All times come from the file
system, which makes them comparable between nodes, and with the times of checkpoints.
"""

from __future__ import annotations

import contextlib
import fnmatch
import hashlib
import json
import os
from collections.abc import Iterator
from pathlib import Path
from urllib.parse import quote, unquote

from .formats import POINTERS
from .pattern import Pattern

#: The task has started, has been asked to stop, has ended.
BEGIN, STOP, END = "begin", "stop", "end"
#: A Python process is about to write this path, or to create this directory.
WRITE, MKDIR = "write", "mkdir"
#: The supervisor restores this path, or has found it open for writing in a process of the job.
OBSERVED = "observed"
#: The file is complete, so earlier records do not explain a later change.
SEALED = "sealed"
#: A Python process has exited or started another program, which may write without records.
UNTRACKED = "untracked"
KEEP_NS = 30 * 86_400 * 10**9


def job_key() -> str:
    """Identifies the job in files that outlive its cluster. A new cluster counts ids from 1 again."""
    return f"{os.environ.get('BERTH_JOB_ID', '0')}-{os.environ.get('BERTH_SUBMIT_TIME_MS', '0')}"


def covers(rest: str, relative: Path) -> bool:
    """True if a path below a pattern's base is a match, a directory above one, a file in one, or a pointer file beside one."""
    names = relative.parts[:-1] if relative.name in POINTERS else relative.parts
    return bool(relative.parts) and all(fnmatch.fnmatchcase(name, part) for name, part in zip(names, rest.split("/")))


def _digest(text: object) -> str:
    return hashlib.sha256(os.fsencode(str(text))).hexdigest()[:16]


def _store(parent: Path) -> Path:
    return parent / f".berth-writers-{os.getuid()}"


def _is_trusted(store: Path) -> bool:
    """Anybody can create the name in /tmp. Some mounts give all files one owner."""
    try:
        return store.lstat().st_uid in (os.getuid(), store.parent.stat().st_uid)
    except OSError:
        return False


def _entries(directory: Path) -> list[Path]:
    try:
        with os.scandir(directory) as entries:
            return [Path(entry) for entry in entries]
    except OSError:
        return []


def is_private(pattern: Pattern) -> bool:
    """True for checkpoints in the job's own directory on the node, which holds its upload and ATTEMPT/RANK."""
    job_dir = Path(os.environ["BERTH_TASK_DIR"]).resolve().parent.parent
    return job_dir.name == os.environ.get("BERTH_JOB_ID") and pattern.base.is_relative_to(job_dir)


class Journal:
    """This task's journal. Its processes append to it, and no error of it reaches the program."""

    def __init__(self, pattern: Pattern) -> None:
        self._base = pattern.base
        task_dir = os.environ["BERTH_TASK_DIR"]
        name = f"{job_key()}.{os.environ.get('BERTH_ATTEMPT', '1')}.{_digest((os.environ.get('BERTH_NODE_NAME'), task_dir))}"
        shared = self._shared_directory(pattern)
        #: False if other jobs cannot find it.
        self.is_shared = shared is not None
        self.file = (shared or Path(task_dir, "writers")) / name

    @staticmethod
    def _shared_directory(pattern: Pattern) -> Path | None:
        """Not among the checkpoints, and without creating their directory: programs test whether that exists or is empty."""
        base = pattern.base
        for parent in [pattern.origin] * base.is_relative_to(pattern.origin) + list(base.parents):
            with contextlib.suppress(OSError):
                device = next(path for path in (base, *base.parents) if path.exists()).stat().st_dev
                store = _store(parent)
                if parent.stat().st_dev != device:
                    continue
                store.mkdir(0o700, exist_ok=True)
                if not _is_trusted(store):
                    continue
                if not (store / ".gitignore").exists():
                    (store / ".gitignore").write_text("*\n")
                directory = store / _digest(base.relative_to(parent)) / quote(pattern.rest, safe="*")
                with contextlib.suppress(OSError):
                    directory.mkdir(parents=True, exist_ok=True)
                    return directory
                break
        return None

    def record(self, kind: str = "", path: Path | None = None, time_ns: int | None = None) -> int:
        """Returns the file system's time, or 0 after an error. Without `kind` it is only a heartbeat."""
        try:
            # The job may have cleaned its directory.
            if not self.file.parent.is_dir():
                for level in (2, 1, 0):
                    self.file.parents[level].mkdir(0o700, exist_ok=True)
            with open(self.file, "ab", buffering=0) as file:
                os.utime(file.fileno())
                now_ns = os.fstat(file.fileno()).st_mtime_ns
                if kind:
                    line = [kind, time_ns or now_ns, str(path.relative_to(self._base)) if path else ""]
                    file.write(json.dumps(line).encode() + b"\n")
                return now_ns
        except OSError:
            return 0

    def prune(self, now_ns: int) -> None:
        """Deletes the pattern's journals of long ago."""
        for file in _entries(self.file.parent):
            with contextlib.suppress(OSError):
                if file.stat().st_mtime_ns < now_ns - KEEP_NS:
                    file.unlink()


def patterns_at(base: Path) -> Iterator[tuple[str, Path]]:
    """Each pattern that a job has watched below exactly this base, with the directory of its journals."""
    for parent in (base, *base.parents):
        if _is_trusted(_store(parent)):
            for directory in _entries(_store(parent) / _digest(base.relative_to(parent))):
                yield unquote(directory.name), directory


class Reader:
    """Reads journals incrementally."""

    def __init__(self) -> None:
        self._offsets: dict[Path, int] = {}

    def read(self, directory: Path) -> Iterator[tuple[Path, int, list[tuple[str, int, str]]]]:
        """Each journal with its last heartbeat and its new records. Damaged lines are skipped."""
        for path in _entries(directory):
            try:
                # Unlike `stat`, opening makes NFS revalidate its cache.
                with open(path, "rb") as file:
                    status, offset = os.fstat(file.fileno()), self._offsets.get(path, 0)
                    offset = file.seek(offset if offset <= status.st_size else 0)
                    text = file.read()
            except OSError:
                continue
            self._offsets[path] = offset + text.rfind(b"\n") + 1
            records = []
            for line in text.split(b"\n")[:-1]:
                with contextlib.suppress(ValueError, TypeError):
                    kind, time_ns, name = json.loads(line)
                    records.append((str(kind), int(time_ns), str(name)))
            yield path, status.st_mtime_ns, records

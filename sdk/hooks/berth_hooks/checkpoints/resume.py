"""Whether a program goes on from the checkpoint that was put back for it, or has begun anew beside it, and at which step it saves."""

from __future__ import annotations

import mmap
import os
import struct
import threading
import time
from collections.abc import Iterable
from pathlib import Path

# From sys/inotify.h.
ACCESSED, MODIFIED, CLOSED_WRITTEN, CLOSED_UNWRITTEN, OPENED, OVERFLOW = 0x1, 0x2, 0x8, 0x10, 0x20, 0x4000
#: Time for a file that was opened for writing to be truncated or written.
WRITE_SECONDS = 0.2
EVENT = struct.Struct("iIII")
#: Most files that are watched. A user's watches are limited, and with more than this nothing is concluded.
MAX_FILES = 4096
#: From linux/time.h. Files get their times from this clock, which is some milliseconds behind the usual one.
CLOCK_REALTIME_COARSE = 5
#: When a step was done, and its number.
STEP_TIME = struct.Struct("qq")
#: Of so many steps the time is kept.
TIMED_STEPS = 4096


class Reads:
    """Has the kernel tell whether a process of this node reads one of these files."""

    def __init__(self, files: Iterable[Path]) -> None:
        self._descriptor = _watch(list(files))
        self._is_read = False
        self._opened: set[int] = set()
        self._written: set[int] = set()

    def has_read(self) -> bool | None:
        """So far; `None` if that cannot be known."""
        if self._descriptor is None:
            return None
        self._take_events(self._descriptor)
        if not self._is_read and self._opened - self._written:
            time.sleep(WRITE_SECONDS)
            self._take_events(self._descriptor)
        # A file that is mapped into memory is opened, and nothing more.
        return self._is_read or bool(self._opened - self._written)

    def _take_events(self, descriptor: int) -> None:
        while events := self._next_events(descriptor):
            # Events of files have no names, so all are of one length.
            for watch, kind, _, _ in EVENT.iter_unpack(events):
                if kind & (MODIFIED | CLOSED_WRITTEN):
                    self._written.add(watch)
                if kind & OPENED:
                    self._opened.add(watch)
                is_reading = kind & (ACCESSED | CLOSED_UNWRITTEN) and watch not in self._written
                self._is_read |= bool(is_reading or kind & OVERFLOW)

    def close(self) -> None:
        """Stops watching."""
        if self._descriptor is not None:
            os.close(self._descriptor)
            self._descriptor = None

    @staticmethod
    def _next_events(descriptor: int) -> bytes:
        try:
            return os.read(descriptor, EVENT.size << 12)
        except BlockingIOError:
            return b""


def _watch(files: list[Path]) -> int | None:
    if not 0 < len(files) <= MAX_FILES:
        return None
    try:
        import ctypes

        libc = ctypes.CDLL(None)
        descriptor: int = libc.inotify_init1(os.O_NONBLOCK | os.O_CLOEXEC)
    except (ImportError, OSError, AttributeError):
        return None
    if descriptor < 0:
        return None
    kinds = ACCESSED | MODIFIED | CLOSED_WRITTEN | CLOSED_UNWRITTEN | OPENED
    if all(libc.inotify_add_watch(descriptor, os.fsencode(file), kinds) >= 0 for file in files):
        return descriptor
    os.close(descriptor)
    return None


def file_time_ns() -> int:
    """The time that a file would get now."""
    return time.clock_gettime_ns(CLOCK_REALTIME_COARSE)


class StepTimes:
    """Notes each step for the supervisor. Reports are too rare to tell after which one a checkpoint was written."""

    def __init__(self, path: Path) -> None:
        # Not for appending: where a file system lacks `fallocate`, the C library refuses to emulate it for such a file.
        with open(os.open(path, os.O_RDWR | os.O_CREAT, 0o666), "r+b") as file:
            # On a full disk, writing into a hole of the file would kill the program.
            os.posix_fallocate(file.fileno(), 0, STEP_TIME.size * TIMED_STEPS)
            self._memory = mmap.mmap(file.fileno(), 0)

    def note(self, step: int) -> None:
        """It is done now. This makes no call to the kernel."""
        STEP_TIME.pack_into(self._memory, step % TIMED_STEPS * STEP_TIME.size, file_time_ns(), step)


def steps_until(path: Path, time_ns: int) -> int | None:
    """How many steps the program had done since its start; `None` if that is not known."""
    try:
        times = sorted(one for one in STEP_TIME.iter_unpack(path.read_bytes()) if one[1])
    except (OSError, struct.error):
        return None
    before = [step for done_ns, step in times if done_ns <= time_ns]
    if before:
        return int(before[-1])
    return 0 if times and times[0][1] == 1 else None


class Resumption:
    """The step at which this worker's program has begun. It is settled once, when the program is seen to work."""

    def __init__(self, step: int, files: Iterable[Path], trained: int) -> None:
        #: Of the checkpoint that was put back; 0 without one.
        self.step = step
        self._trained = trained
        #: True once it is settled that nothing of it was read.
        self.is_fresh = False
        self._reads = Reads(files) if step else None
        self._has_read: bool | None = None
        self._lock = threading.Lock()

    def has_opened(self) -> bool:
        """True if the program has been seen to open the checkpoint."""
        with self._lock:
            return bool(self._has_read if self._reads is None else self._reads.has_read())

    @property
    def first_step(self) -> int:
        """What steps that are counted from the program's start have to be added to."""
        return 0 if self.is_fresh else self._trained

    def settle(self, told_step: int | None = None) -> bool:
        """True if it turns out now that the program has begun anew. `told_step` is where its framework says that it is."""
        with self._lock:
            reads, self._reads = self._reads, None
            if reads is None:
                return False
            # It may have its state from another worker.
            is_beyond = told_step is not None and told_step > self.step
            self._has_read = reads.has_read()
            self.is_fresh = self._has_read is False and not is_beyond
            reads.close()
            return self.is_fresh

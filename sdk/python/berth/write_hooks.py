"""Records in the task's journal which checkpoints a Python process writes."""

from __future__ import annotations

import atexit
import contextlib
import functools
import os
import sys
import threading
from pathlib import Path
from types import ModuleType
from typing import Any

from . import journal
from .after import After
from .ownership import CONTENDED
from .pattern import Pattern
from .resume_filter import ResumeFilter

#: Audit events whose second argument is a new name.
RENAMES = frozenset(("os.rename", "os.link", "os.symlink"))
SPAWNS = frozenset(("subprocess.Popen", "os.system", "os.exec", "os.posix_spawn"))
EVENTS = RENAMES | SPAWNS | {"open", "os.mkdir"}


class Recorder:
    """Takes audit events, and the calls of libraries that open files in native code."""

    def __init__(self, pattern: Pattern, resume_filter: ResumeFilter | None) -> None:
        self._pattern, self._filter = pattern, resume_filter
        self._has_recorded = False
        self._thread = threading.local()

    @functools.cached_property
    def _journal(self) -> journal.Journal:
        return journal.Journal(self._pattern)

    def handle(self, event: str, args: tuple[Any, ...]) -> None:
        """Ignores the events that the journal itself causes."""
        if getattr(self._thread, "is_busy", False):
            return
        self._thread.is_busy = True
        try:
            if event in SPAWNS:
                self.lose_track()
            elif event in RENAMES:
                self._record(journal.WRITE, args[1])
            elif event == "os.mkdir":
                self._record(journal.MKDIR, args[0])
            elif args[2] & os.O_ACCMODE != os.O_RDONLY:
                # With `O_TMPFILE`, the path is the directory of a file that has no name.
                if not args[2] & os.O_DIRECTORY:
                    self._record(journal.WRITE, args[0])
            elif self._filter is not None and not args[2] & os.O_DIRECTORY:
                self._filter.check_read(args[0])
        finally:
            self._thread.is_busy = False

    def _record(self, kind: str, name: Any) -> None:
        with contextlib.suppress(OSError, TypeError, ValueError):
            path = self._pattern.locate(name)
            if journal.covers(self._pattern.rest, path.relative_to(self._pattern.base)) and ".berth-writers-" not in str(path):
                self._journal.record(kind, path)
                self._has_recorded = True
                if self._filter is not None and kind == journal.WRITE and self._pattern.matches(path):
                    self._filter.is_active = False

    def lose_track(self) -> None:
        """From now on, another program may continue this one's series of checkpoints."""
        if self._has_recorded:
            self._has_recorded = False
            self._journal.record(journal.UNTRACKED)

    def wrap(self, owner: object, name: str) -> None:
        """Hooks a function that writes the file which its second argument names."""
        write = getattr(owner, name)

        @functools.wraps(write)
        def recorded(*args: object, **kwargs: object) -> object:
            if len(args) > 1 and isinstance(args[1], (str, Path)):
                self.handle("open", (args[1], "w", os.O_WRONLY))
            return write(*args, **kwargs)

        setattr(owner, name, recorded)


def install() -> None:
    """Does nothing where no other job can write."""
    pattern = Pattern.of_job()
    if journal.is_private(pattern):
        return
    resume_filter = None
    if os.environ.get("BERTH_RESUME_FROM") or os.environ.get("BERTH_ATTEMPT", "1") != "1" or CONTENDED in os.environ:
        resume_filter = ResumeFilter(pattern)
        resume_filter.install()
    recorder, events = Recorder(pattern, resume_filter), EVENTS

    def audit(event: str, args: tuple[Any, ...]) -> None:
        if event in events:
            recorder.handle(event, args)

    def hook_torch(module: ModuleType) -> None:
        recorder.wrap(module._open_zipfile_writer_file, "__init__")

    sys.addaudithook(audit)
    atexit.register(recorder.lose_track)
    After("torch.serialization", hook_torch).install()
    for name in ("safetensors.torch", "safetensors.numpy"):
        After(name, lambda module: recorder.wrap(module, "serialize_file")).install()

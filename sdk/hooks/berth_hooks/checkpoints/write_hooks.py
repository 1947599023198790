"""Records which checkpoints a Python process writes: in the task's journal for other jobs, and in notes for its supervisor."""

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

from ..hook import Hook, release
from . import journal
from .ownership import CONTENDED
from .pattern import BACKGROUND, READS_OTHERS, SAVING, WRITING, Pattern
from .resume_filter import ResumeFilter

TORCH_WRITES = Hook("noticing the files of torch.save")
SAFETENSORS_WRITES = Hook("noticing the files of safetensors")
ASYNC_SAVES = Hook("waiting for the files of async_save")

#: Audit events whose second argument is a new name.
RENAMES = frozenset(("os.rename", "os.link", "os.symlink"))
SPAWNS = frozenset(("subprocess.Popen", "os.system", "os.exec", "os.posix_spawn"))
EVENTS = RENAMES | SPAWNS | {"open", "os.mkdir"}


class Recorder:
    """Takes audit events, and the calls of libraries that open files in native code."""

    def __init__(self, pattern: Pattern, resume_filter: ResumeFilter | None, *, is_private: bool = False) -> None:
        self._pattern, self._filter, self._is_private = pattern, resume_filter, is_private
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
        with contextlib.suppress(OSError, TypeError, ValueError, KeyError):
            path = self._pattern.locate(name)
            if journal.covers(self._pattern.rest, path.relative_to(self._pattern.base)) and ".berth-writers-" not in str(path):
                if not self._is_private:
                    self._journal.record(kind, path)
                    self._has_recorded = True
                if kind == journal.WRITE:
                    _note_write()
                if self._filter is not None and kind == journal.WRITE and self._pattern.matches(path):
                    self._filter.is_active = False

    def lose_track(self) -> None:
        """From now on, another program may continue this one's series of checkpoints."""
        if self._has_recorded:
            self._has_recorded = False
            self._journal.record(journal.UNTRACKED)

    def wrap(self, hook: Hook, owner: object, name: str) -> None:
        """Hooks a function that writes the file which its second argument names."""
        write = getattr(owner, name)

        @functools.wraps(write)
        def recorded(*args: object, **kwargs: object) -> object:
            if len(args) > 1 and isinstance(args[1], (str, Path)):
                self.handle("open", (args[1], "w", os.O_WRONLY))
            return write(*args, **kwargs)

        hook.replace(owner, name, recorded)


def _note(name: str) -> Path:
    return Path(os.environ["BERTH_TASK_DIR"], name)


def _note_write() -> None:
    """Tells the supervisor whether more of the save may come from elsewhere after this thread has gone on."""
    is_main, frames = threading.current_thread() is threading.main_thread(), sys._current_frames()
    others = [frames.get(thread.ident or 0) for thread in threading.enumerate() if not thread.daemon and thread is not threading.main_thread()]
    # A pool's idle thread waits in this function.
    is_working = any(frame is not None and frame.f_code.co_name != "_worker" for frame in others)
    # `active_children` would reap those that the program waits for.
    processes = list(getattr(sys.modules.get("multiprocessing.process"), "_children", ()))
    if is_main:
        _note(WRITING).touch()
    if not is_main or is_working or any(not process.daemon for process in processes):
        _note(BACKGROUND).touch()


@ASYNC_SAVES.patches("torch.distributed.checkpoint.state_dict_saver", ["async_save"], when=lambda: release("torch") >= (2, 3))
def _hook_async_save(module: ModuleType) -> None:
    """The files of `torch.distributed.checkpoint.async_save` may be begun long after it has returned."""
    save = module.async_save

    @functools.wraps(save)
    def announced(*args: object, **kwargs: object) -> object:
        result = save(*args, **kwargs)
        future = getattr(result, "upload_completion", result)
        with contextlib.suppress(OSError, AttributeError):
            note = _note(f"{SAVING}-{os.getpid()}-{id(future)}")
            _note(BACKGROUND).touch()
            note.touch()
            future.add_done_callback(lambda done: None if done.exception() else note.unlink(missing_ok=True))
        return result

    ASYNC_SAVES.replace(module, "async_save", announced)
    # A standby has imported the package already.
    if hasattr(package := sys.modules.get("torch.distributed.checkpoint"), "async_save"):
        ASYNC_SAVES.replace(package, "async_save", announced)


def install() -> None:
    """Writers are not recorded where no other job can write."""
    pattern = Pattern.of_job()
    is_private, resume_filter = journal.is_private(pattern), None
    may_search = os.environ.get("BERTH_RESUME_FROM") or os.environ.get("BERTH_ATTEMPT", "1") != "1" or CONTENDED in os.environ
    if may_search and not is_private:
        resume_filter = ResumeFilter(pattern, reads_others=os.environ.get(READS_OTHERS) == "1")
        resume_filter.install()
    recorder, events = Recorder(pattern, resume_filter, is_private=is_private), EVENTS

    def audit(event: str, args: tuple[Any, ...]) -> None:
        if event in events:
            recorder.handle(event, args)

    @TORCH_WRITES.patches("torch.serialization", ["_open_zipfile_writer_file.__init__(self, name)"])
    def hook_torch(module: ModuleType) -> None:
        recorder.wrap(TORCH_WRITES, module._open_zipfile_writer_file, "__init__")

    @SAFETENSORS_WRITES.patches("safetensors.torch", ["serialize_file"])
    @SAFETENSORS_WRITES.patches("safetensors.numpy", ["serialize_file"])
    def hook_safetensors(module: ModuleType) -> None:
        recorder.wrap(SAFETENSORS_WRITES, module, "serialize_file")

    sys.addaudithook(audit)
    atexit.register(recorder.lose_track)
    for hook in (TORCH_WRITES, SAFETENSORS_WRITES, ASYNC_SAVES):
        hook.install()

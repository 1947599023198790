"""Keeps a Python program that searches for its latest checkpoint from finding another job's.

Until the process has opened a checkpoint of its own, directory listings omit those of other jobs. Nothing changes on disk, where
those jobs still need them. The supervisor fails a job whose shortened listing was no such search.
"""

from __future__ import annotations

import contextlib
import functools
import glob
import json
import linecache
import os
import re
import sys
import threading
from collections.abc import Callable
from pathlib import Path
from types import FrameType, ModuleType
from typing import Any

from ..hook import Hook
from .names import numbers, stem
from .ownership import Ownership, Verdict, Writer
from .pattern import HIDDEN, READ_OTHERS_HINT, Found, Pattern
from .snapshot import Snapshot, say

LIGHTNING_SEARCH = Hook("hiding other jobs' checkpoints from Lightning's search for the last one")

#: Most listings and hidden checkpoints that a process notes for its supervisor.
MAX_NOTES = 1024


class ResumeFilter:
    """Filters listings, and refuses to open another job's checkpoint in place of the restored one."""

    def __init__(self, pattern: Pattern, *, reads_others: bool = False) -> None:
        self.is_active, self._reads_others = True, reads_others
        self._pattern = pattern
        self._depth = len(pattern.base.parts) + len(pattern.rest.split("/"))
        self._snapshot = Snapshot.of_attempt(pattern)
        self._reported: set[Path] = set()
        self._noted: set[tuple[str, str]] = set()
        self._lock = threading.RLock()

    @functools.cached_property
    def _ownership(self) -> Ownership:
        return Ownership(self._pattern, self._snapshot.jobs if self._snapshot else ())

    def install(self) -> None:
        """Transformers and Accelerate search with `os.listdir`, and Lightning through fsspec."""
        if self._reads_others:
            return
        listdir = os.listdir

        def filtered(path: Any = None) -> Any:
            names, directory = listdir(path), self._locate(path or ".") if self.is_active else None
            if directory is None or not (directory := directory.resolve()).is_relative_to(self._pattern.base):
                return names
            query = f"{glob.escape(str(directory))}/*"
            if len(directory.parts) < self._depth - 1:
                self._note_listing(query, "")
            caller = _Caller(sys._getframe())
            return [name for name in names if self._is_visible(directory / os.fsdecode(name), query, caller)]

        # Like a built-in function, this does not become a method in a class.
        os.listdir = _Listdir(filtered)
        os.supports_fd.add(os.listdir)
        self._filter_results(glob, "iglob", iter, lambda pathname, root_dir=None, **_: os.path.join(root_dir or "", os.fsdecode(pathname)))
        self._filter_results(Path, "glob", iter, lambda path, pattern, **_: os.path.join(path, pattern))
        self._filter_results(Path, "rglob", iter, lambda path, pattern, **_: os.path.join(path, "**", pattern))
        self._filter_results(Path, "iterdir", iter, lambda path: os.path.join(path, "*"))
        for package in ("lightning.pytorch", "pytorch_lightning"):
            LIGHTNING_SEARCH.patches(f"{package}.callbacks.model_checkpoint", ["ModelCheckpoint._find_last_checkpoints"])(self._hook_lightning)
        LIGHTNING_SEARCH.install()
        # A forked process must not inherit a held lock.
        os.register_at_fork(after_in_child=lambda: setattr(self, "_lock", threading.RLock()))

    def _hook_lightning(self, module: ModuleType) -> None:
        self._filter_results(module.ModelCheckpoint, "_find_last_checkpoints", set, lambda *_, **__: "")

    def _filter_results(self, owner: object, name: str, collect: Callable[[Any], object], describe: Callable[..., str]) -> None:
        """`describe` turns the function's arguments into a pattern; an empty one stands for a search for the own checkpoint."""
        search = getattr(owner, name)

        @functools.wraps(search)
        def filtered(*args: Any, **kwargs: Any) -> object:
            paths, root = search(*args, **kwargs), kwargs.get("root_dir")
            query = describe(*args, **kwargs)
            if self.is_active and len(self._noted) < MAX_NOTES // 2 and self._pattern.base.name in query:
                self._note_listing(query, "")
            caller = _Caller(sys._getframe())
            return collect(path for path in paths if self._is_visible(os.path.join(root, path) if root else path, query, caller))

        setattr(owner, name, filtered)

    def _locate(self, name: Any) -> Path | None:
        with contextlib.suppress(OSError, TypeError, ValueError):
            return self._pattern.locate(name)
        return None

    def _checkpoint_of(self, name: Any) -> Path | None:
        """The match that a path is or lies in."""
        path = self._locate(name) if self.is_active and self._pattern.may_contain(name) else None
        if path is None or len(path.parts) < self._depth or not path.is_relative_to(self._pattern.base):
            return None
        path = Path(*path.parts[: self._depth])
        return path if "/.berth-" not in f"/{path.relative_to(self._pattern.base)}" and self._pattern.matches(path) else None

    def _judge(self, path: Path) -> Verdict:
        try:
            found = Found.at(path)
            if self._snapshot is not None and self._snapshot.has(found):
                return Verdict(Writer.OWN)
        except OSError:
            return Verdict(Writer.EARLIER)
        with self._lock:
            self._ownership.refresh()
            return self._ownership.judge(found)

    def _restored_like(self, path: Path) -> list[Path]:
        """The restored checkpoints of the same series."""
        parts = self._snapshot.parts if self._snapshot else []
        return [part for part in parts if self._pattern.shape(part) == self._pattern.shape(path)]

    def _is_named(self, path: Path) -> bool:
        """True if the job's owner has given it as an argument or in a variable."""
        texts = [*sys.argv[1:], *(value for name, value in os.environ.items() if not name.startswith("BERTH_"))]
        words = (word for text in texts if path.name in text for word in (text, *re.split("[=,]", text)))
        return any(self._checkpoint_of(word) == path for word in words)

    def _note_listing(self, query: str, hidden: str) -> None:
        """For the supervisor."""
        if query and (query, hidden) not in self._noted and len(self._noted) < MAX_NOTES:
            self._noted.add((query, hidden))
            with contextlib.suppress(OSError, KeyError), Path(os.environ["BERTH_TASK_DIR"], HIDDEN).open("a") as notes:
                notes.write(json.dumps([os.getpid(), os.path.realpath(query), hidden]) + "\n")

    def _is_visible(self, name: Any, query: str, caller: _Caller) -> bool:
        path = self._checkpoint_of(name)
        if path is None:
            return True
        verdict, restored = self._judge(path), self._restored_like(path)
        if verdict.writer == Writer.EARLIER:
            # An earlier run in the same directory may have got further than this job.
            is_hidden = bool(restored) and self._ownership.knows_first_attempt() and numbers(path) > max(map(numbers, restored))
        else:
            # A file of an unknown writer may be an input, or all that the job has to resume from.
            is_hidden = verdict.writer == Writer.OTHER or (verdict.is_foreign and bool(restored))
        if not is_hidden or self._is_named(path):
            return True
        if Path(query).name.startswith("*") and caller.picks(path):
            query = os.path.join(os.path.dirname(query), f"{glob.escape(stem(path))}*")
        self._note_listing(query, str(path))
        if path not in self._reported:
            fix = "" if self._reported else f". {READ_OTHERS_HINT}"
            self._reported.add(path)
            say(f"{path} {verdict}, so it is hidden from the search for a checkpoint to resume from{fix}")
        return False

    def check_read(self, name: Any) -> None:
        """Raises `RuntimeError` rather than `OSError`, which programs take for a missing checkpoint."""
        path = self._checkpoint_of(name)
        if path is None or not (restored := self._restored_like(path)) or not os.path.isfile(name):
            return
        verdict = self._judge(path)
        if verdict.writer == Writer.OWN:
            self.is_active = False
        elif verdict.is_foreign and (path in restored or not (self._reads_others or self._is_named(path))):
            raise RuntimeError(
                f"berth: {path} {verdict}, so this job does not resume from it. "
                "Load $BERTH_RESUME_PATH, or give each job its own directory, such as out/$BERTH_JOB_ID"
            )


class _Caller:
    """The program's line that lists a directory, and the next, in which it may pick some of the names."""

    def __init__(self, frame: FrameType) -> None:
        while frame.f_back and frame.f_globals.get("__name__", "").partition(".")[0] in ("berth_hooks", "glob", "pathlib"):
            frame = frame.f_back
        self._frame, self._line = frame, frame.f_lineno

    def picks(self, path: Path) -> bool:
        """True if it names the series of this checkpoint, as in `"teacher" in name` or `re.match(args.teacher, name)`."""
        start = re.compile(rf"\^?{re.escape(stem(path))}(?![-_]?[a-zA-Z/])")
        return bool(stem(path)) and any(start.match(text) for text in self._texts - {path.parent.name})

    @functools.cached_property
    def _texts(self) -> set[str]:
        """A line with a negation may as well exclude them."""
        frame = self._frame
        lines = [linecache.getline(frame.f_code.co_filename, self._line + offset) for offset in (0, 1)]
        source = " ".join(line for line in lines if not re.search(r"\bnot\b|!=", line))
        texts = {text for _, text in re.findall(r"""(["'])(.*?)\1""", source)}
        for name, attribute in re.findall(r"(?<![\w.])(\w+)(?:\.(\w+))?", source):
            value = frame.f_locals.get(name, frame.f_globals.get(name))
            value = value.pattern if isinstance(value, re.Pattern) else getattr(value, "__dict__", {}).get(attribute, value)
            texts |= {value} if isinstance(value, str) else set()
        return texts


class _Listdir:
    """Stands in for `os.listdir`."""

    __name__ = __qualname__ = "listdir"

    def __init__(self, function: Callable[..., Any]) -> None:
        self._function, self.__module__ = function, "os"

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        return self._function(*args, **kwargs)

    def __reduce__(self) -> str:
        return self.__name__

"""One node's share of a watched checkpoint that lies on the disks of several. Rank 0 decides about it, in `gather`."""

from __future__ import annotations

import os
import re
import shutil
import signal
import time
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

from . import formats, snapshot
from .checkpoint import Saved
from .ownership import Ownership, open_for_writing
from .pattern import STEP_TIMES, Found, Pattern, Stamp
from .peers import CALL_SECONDS, Json, Listener
from .registrar import LOOK_SECONDS, drop_if_refused, pause_after
from .resume import steps_until
from .task import ACK_SECONDS

#: For so long after its command has ended, a supervisor waits for the other nodes to finish the last checkpoint.
LINGER_SECONDS = 60.0
#: The same after a failure, which the agent has to hear of soon.
BRIEF_LINGER_SECONDS = 1.0
#: For so long after its start, a supervisor takes one that it has not heard of for late, and then for unreachable.
JOIN_SECONDS = 15.0

_RANK = re.compile(
    r"((?<![a-z])(?:rank|shard|part|worker|node|gpu|proc|process|stage|[tpmd]p)[-_=]?)\d+|\d+(?=-of-\d|_\d+\.distcp)", re.IGNORECASE
)
#: As in `rng_state_3.pth`. It is taken for a rank only where rank 0 has written number 0.
_LAST_NUMBER = re.compile(r"(?<!epoch)(?<!step)(?<!iter)([-_.])(\d+)(?=(\.[a-z]\w*)+$)")


def family(name: str) -> str:
    """What the ranks' files of one save have in common: the path without the rank."""
    return (_RANK if _RANK.search(name) else _LAST_NUMBER).sub(r"\1#", name)


def is_per_rank(name: str) -> bool:
    """True if this path of the first node suggests that other ranks write one like it."""
    last = _LAST_NUMBER.search(name)
    return bool(_RANK.search(name) or last and int(last[2]) == 0)


def is_stopping() -> bool:
    """True once the agent has told the task to end. The job's grace then bounds all waiting."""
    return signal.SIGTERM in signal.sigpending()


class Version(NamedTuple):
    """A file as this attempt has written it. Times are by its node's clock."""

    modified_ns: int
    size: int
    #: When the version was written that it has replaced; 0 if none was seen.
    previous_ns: int
    #: The fewest and the most steps that were done by then, since the clock of files is coarse. None if they are not counted.
    fewest_steps: int | None
    most_steps: int | None


class NodeFiles:
    """What this attempt has written on this node. After a restore, each node also has the old files of all others."""

    def __init__(self, pattern: Pattern) -> None:
        self.pattern = pattern
        self._old = {file: stamp for found in pattern.find() for file, stamp in found.files.items()}
        # For each file, the times of the last two versions that no program had open.
        self._closed: dict[Path, list[int]] = {}
        self._is_marked = False
        #: The matches with new files, and only those files.
        self.written: list[Found] = []

    def name(self, path: Path) -> str:
        """What all nodes call it."""
        return str(path.relative_to(self.pattern.base))

    def new_in(self, found: Found) -> dict[Path, Stamp]:
        """Its files that were not there like this at the start."""
        return {file: stamp for file, stamp in found.files.items() if self._old.get(file) != stamp}

    def look(self, there: list[Found]) -> None:
        """Notes which files are written again."""
        self.written = [Found(found.path, files) for found in there if (files := self.new_in(found))]
        stamps = {file: stamp for found in self.written for file, stamp in found.files.items()}
        self._closed = {file: self._closed.get(file, [0]) for file in stamps}
        changed = {file: stamp for file, stamp in stamps.items() if self._closed[file][-1] != stamp.modified_ns}
        if changed:
            for file in changed.keys() - {file for file, _ in open_for_writing(Found(self.pattern.base, changed))}:
                # It may have been finished and closed since it was listed.
                if Found.at(file).files.get(file) == changed[file]:
                    self._closed[file] = [self._closed[file][-1], changed[file].modified_ns]

    def version(self, file: Path, stamp: Stamp) -> Version:
        """What tells which save a file is of."""
        previous_ns = max(ns for ns in [0, *self._closed.get(file, [])] if ns != stamp.modified_ns or not ns)
        times = Path(os.environ["BERTH_TASK_DIR"], STEP_TIMES)
        return Version(*stamp, previous_ns, steps_until(times, stamp.modified_ns - 1), steps_until(times, stamp.modified_ns))

    def mark_partial(self) -> None:
        """What this attempt writes here is of no use without the other nodes' files."""
        if self.written and not self._is_marked:
            snapshot.mark_partial(self.pattern, min(found.modified_ns for found in self.written))
            self._is_marked = True


class ShardWriter:
    """Lists, copies and reports this node's files when rank 0 asks."""

    def __init__(self, pattern: Pattern, ownership: Ownership | None) -> None:
        self._files, self._pattern, self._ownership = NodeFiles(pattern), pattern, ownership
        self._listener = Listener(ownership.journal.file.name if ownership else "")
        self._is_welcome = self._is_dismissed = False
        self._ended_well: bool | None = None
        self._started_at = self._lingers_since = self._heard_at = time.monotonic()
        self._listed: dict[str, Found] = {}
        self._copied: Saved | None = None
        self._reported: list[Saved] = []

    def serve(self, report: Callable[[Saved], None], ended_well: Callable[[], bool | None]) -> None:
        """Until rank 0 needs nothing more. `ended_well` gives none while the command runs."""
        try:
            while not self._is_dismissed:
                began, ended = time.monotonic(), ended_well()
                self._files.look(self._pattern.find())
                if ended is not None and self._ended_well is None:
                    self._ended_well, self._heard_at, self._lingers_since = ended, began, began
                if ended is not None and self._is_welcome and not self._files.written:
                    # After a failure, rank 0 must not conclude that this node had nothing to write.
                    self._listener.announce(leaves=ended)
                    break
                if ended is not None and began > self._leave_at():
                    break
                if not self._is_welcome or ended is not None and began - self._heard_at > BRIEF_LINGER_SECONDS:
                    self._listener.announce()
                self._listener.answer(lambda request: self._handle(request, report), pause_after(began) if ended is None else LOOK_SECONDS[0])
                self._drop_refused()
        finally:
            self._listener.close()
            self._drop_copy()
        if self._reported:
            self._reported[-1].wait(ACK_SECONDS)
            self._drop_refused()

    def _leave_at(self) -> float:
        """Until when it waits for rank 0 once the command has ended."""
        soon = self._lingers_since + BRIEF_LINGER_SECONDS
        if self._is_welcome and (self._ended_well or is_stopping()):
            # Waiting for a rank 0 that is lost would hold up the next attempt.
            return min(self._lingers_since + LINGER_SECONDS, self._heard_at + CALL_SECONDS)
        if self._ended_well and any(not found.is_file or "#" in family(self._files.name(found.path)) for found in self._files.written):
            return max(soon, self._started_at + JOIN_SECONDS)
        return soon

    def _handle(self, request: Json, report: Callable[[Saved], None]) -> Json:
        self._is_welcome = True
        try:
            if request["type"] == "list":
                return self._list(set(request["parts"]), set(request["files"]))
            if request["type"] == "copy":
                self._copy(int(request["step"]), request["files"])
            elif request["type"] == "report":
                report(self._release_copy(request))
            elif request["type"] == "drop":
                self._drop_copy()
            elif request["type"] == "end":
                self._is_dismissed = True
        except (formats.Incomplete, FileNotFoundError) as lack:
            return {"lack": str(lack), "runs": self._ended_well is None}
        except OSError as error:
            return {"error": str(error)}
        finally:
            self._heard_at = time.monotonic()
        return {}

    def _list(self, parts: set[str], taken: set[str]) -> Json:
        """This node's files in `parts` and their families, but for the names that rank 0 has `taken`."""
        now_ns, files = time.time_ns(), self._files
        files.look(self._pattern.find())
        written = {files.name(found.path): found for found in files.written}
        # A number that this node uses too is no rank.
        families = {family(name) for name in parts if is_per_rank(name) and name not in written}
        self._listed = {}
        listed: dict[str, dict[str, Version]] = {}
        for name, found in written.items():
            if name not in parts and family(name) not in families:
                continue
            own = Found(found.path, {file: stamp for file, stamp in found.files.items() if files.name(file) not in taken})
            if not own.files or self._is_foreign(own):
                continue
            for part in [own, *self._check(own, is_own_match=name not in parts)]:
                listed[files.name(part.path)] = {files.name(file): files.version(file, stamp) for file, stamp in part.files.items()}
                self._listed.update((files.name(file), Found(file, {file: stamp})) for file, stamp in part.files.items())
        if listed:
            files.mark_partial()
        steps = steps_until(Path(os.environ["BERTH_TASK_DIR"], STEP_TIMES), now_ns - int(formats.QUIET_SECONDS * 1e9))
        return {"parts": listed, "now_ns": now_ns, "steps": steps, "runs": self._ended_well is None, "failed": self._ended_well is False}

    def _is_foreign(self, found: Found) -> bool:
        if self._ownership is None:
            return False
        self._ownership.refresh()
        return self._ownership.judge(found).is_foreign

    def _check(self, found: Found, *, is_own_match: bool) -> list[Found]:
        """Raises `Incomplete`. Returns the markers beside it."""
        for file, _ in open_for_writing(found):
            raise formats.Incomplete(f"a program has {file.name} open for writing")
        marker = self._pattern.complete
        if is_own_match and marker and ("{name}" in marker or not found.is_file):
            return [Found.at(path) for path in formats.check(found, self._pattern).beside if found.path.name in path.name]
        if not formats.check_files(found) and not self._ended_well:
            if self._ended_well is False:
                raise formats.Incomplete(f"the program may have ended while it wrote {found.path.name}")
            if found.is_file and not marker and abs(time.time_ns() - found.modified_ns) < formats.QUIET_SECONDS * 1e9:
                raise formats.Incomplete(f"{found.path.name} has just been written")
        return []

    def _copy(self, step: int, names: list[str]) -> None:
        self._drop_copy()
        parts = [self._listed[name] for name in names]
        directory = Path(os.environ["BERTH_CHECKPOINT_DIR"], f"watched-{step}")
        self._copied = Saved(step, directory, files=snapshot.copy_files(parts, self._pattern.base, directory, names))
        if self._ownership is not None:
            for part in parts:
                self._ownership.seal(part)
        # The copies of other nodes may take longer.
        self._lingers_since = time.monotonic()

    def _release_copy(self, request: Json) -> Saved:
        saved = self._copied
        if saved is None or saved.step != request["step"]:
            raise formats.Incomplete("its copy is gone")
        saved.shard, saved.shards = request["shard"], request["shards"]
        saved.seconds, saved.trains_on = request["seconds"], request["trains_on"]
        self._copied, self._reported = None, [*self._reported[-7:], saved]
        return saved

    def _drop_copy(self) -> None:
        if self._copied is not None and self._copied.path is not None:
            shutil.rmtree(self._copied.path, ignore_errors=True)
        self._copied = None

    def _drop_refused(self) -> None:
        for saved in [saved for saved in self._reported if saved.accepted is not None]:
            drop_if_refused(saved)
            self._reported.remove(saved)

"""One node's share of a watched checkpoint that lies on the disks of several. Rank 0 decides about it, in `gather`."""

from __future__ import annotations

import os
import shutil
import signal
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from ..client.checkpoint import Saved
from ..client.task import ACK_SECONDS
from . import formats, snapshot
from .aside import mark_partial
from .names import family, may_be_of_rank
from .ownership import Ownership
from .pattern import Found, Pattern, Stamp
from .peers import CALL_SECONDS, Json, Listener
from .registrar import LOOK_SECONDS, drop_if_refused, pause_after
from .resume import file_time_ns
from .saves import Activity
from .scan import Scanner
from .writes import Write, WriteLog

#: For so long after its command has ended, a supervisor waits for the other nodes to finish the last checkpoint.
LINGER_SECONDS = 60.0
#: The same after a failure, which the agent has to hear of soon.
BRIEF_LINGER_SECONDS = 1.0
#: For so long after its start, a supervisor takes one that it has not heard of for late, and then for unreachable.
JOIN_SECONDS = 15.0
#: Most overwritten versions that are kept for a rank 0 that does not ask.
MAX_GONE = 4096


def is_stopping() -> bool:
    """True once the agent has told the task to end. The job's grace then bounds all waiting."""
    return signal.SIGTERM in signal.sigpending()


class ShardWriter:
    """Lists, copies and reports this node's files when rank 0 asks."""

    def __init__(self, pattern: Pattern, ownership: Ownership | None) -> None:
        self._pattern, self._ownership, self._scanner = pattern, ownership, Scanner(pattern)
        # After a restore, each node also has the old files of all others.
        self._log = WriteLog(file_time_ns(), self._scanner.scan(pattern.find()))
        # Each write with its number, its state, and the number of the change that gave it this state.
        self._writes: dict[Write, tuple[int, object, int]] = {}
        self._changes = 0
        self._activity, self._listing_seconds = Activity(0), 0.0
        self._listener = Listener(ownership.journal.file.name if ownership else "")
        self._is_welcome = self._is_dismissed = False
        self._ended_well: bool | None = None
        self._started_at = self._lingers_since = self._heard_at = time.monotonic()
        self._copied: Saved | None = None
        self._reported: list[Saved] = []

    def serve(self, report: Callable[[Saved], None], activity: Callable[[], Activity]) -> None:
        """Until rank 0 needs nothing more."""
        try:
            while not self._is_dismissed:
                began = time.monotonic()
                self._look(activity())
                ended = self._activity.ending.is_well if self._activity.ending else None
                if ended is not None and self._ended_well is None:
                    self._ended_well, self._heard_at, self._lingers_since = ended, began, began
                if ended is not None and self._is_welcome and not self._log.current:
                    # After a failure, rank 0 must not conclude that this node had nothing to write.
                    self._listener.announce(leaves=ended)
                    break
                if ended is not None and began > self._leave_at():
                    break
                if not self._is_welcome or ended is not None and began - self._heard_at > BRIEF_LINGER_SECONDS:
                    self._listener.announce()
                pause = pause_after(began, self._listing_seconds) if ended is None else LOOK_SECONDS[0]
                self._listener.answer(lambda request: self._handle(request, report, activity), pause)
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
        if self._ended_well and any(name != write.seen.match or "#" in family(name) for name, write in self._log.current.items()):
            return max(soon, self._started_at + JOIN_SECONDS)
        return soon

    def _handle(self, request: Json, report: Callable[[Saved], None], activity: Callable[[], Activity]) -> Json:
        self._is_welcome = True
        try:
            if request["type"] == "list":
                self._look(activity())
                return self._list(request)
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

    def _look(self, activity: Activity) -> None:
        began, matches = time.monotonic(), self._pattern.find()
        self._activity, self._listing_seconds = activity, time.monotonic() - began
        new = self._log.look(activity.now_ns, self._scanner.scan(matches))
        if self._log.unfinished:
            self._scanner.examine(self._log, activity.now_ns, activity.ending)
        for write in [*self._writes, *(write for write in new if not self._is_foreign(write))]:
            state = (write.seen, write.lack, write.gone_ns)
            number, known, _ = self._writes.get(write, (self._changes, None, 0))
            if state != known:
                self._changes += 1
                self._writes[write] = (number, state, self._changes)
        for write in [write for write in self._writes if write.gone_ns][:-MAX_GONE]:
            del self._writes[write]

    def _is_foreign(self, write: Write) -> bool:
        if self._ownership is None or write.seen.is_beside:
            return False
        self._ownership.refresh()
        return self._ownership.judge(Found.at(self._pattern.base / write.name)).is_foreign

    def _list(self, request: Json) -> Json:
        """The writes that have changed after the change that rank 0 knows."""
        activity, ending = self._activity, self._activity.ending
        answer: Json = {"now_ns": file_time_ns(), "runs": ending is None, "failed": ending is not None and not ending.has_finished}
        taken = set(request["files"])
        if own := [write for write in self._writes if write.name not in taken and not write.gone_ns]:
            mark_partial(self._pattern, min(write.seen.stamp.modified_ns for write in own))
        if "after" not in request:
            return {**answer, "steps": None, "parts": _for_old_release(own, request["parts"])}
        self._writes = {write: entry for write, entry in self._writes.items() if entry[2] > request["after"] or not write.gone_ns}
        changed = [(number, write) for write, (number, _, change) in self._writes.items() if change > request["after"]]
        writes = [[number, one.name, one.seen, one.began_ns, one.ended_ns, one.blind_ns, one.lack, bool(one.gone_ns)] for number, one in changed]
        busy_ns = max(activity.busy_ns, self._scanner.temporary_ns)
        return {**answer, "writes": writes, "changes": self._changes, "busy_ns": busy_ns, "is_asynchronous": activity.is_asynchronous}

    def _copy(self, step: int, files: dict[str, list[int]] | list[str]) -> None:
        """A supervisor of 0.5.0 names the files without their times and sizes."""
        self._drop_copy()
        names, base, current = list(files), self._pattern.base, self._log.current
        if not current.keys() >= set(names):
            raise formats.Incomplete("its files are gone")
        stamps = {name: Stamp(*files[name]) if isinstance(files, dict) else current[name].seen.stamp for name in names}
        parts = [Found(base / name, {base / name: stamp}) for name, stamp in stamps.items()]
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


def _for_old_release(writes: list[Write], parts: list[str]) -> dict[str, dict[str, list[Any]]]:
    """The answer to a rank 0 of 0.5.0: the files in its parts, and in their families."""
    families = {family(name) for name in parts if may_be_of_rank(name)}
    listed: dict[str, dict[str, list[Any]]] = {}
    for write in writes:
        if not write.seen.link and (write.seen.match in parts or family(write.seen.match) in families):
            if write.lack:
                raise formats.Incomplete(f"{write.name} {write.lack}")
            listed.setdefault(write.name if write.seen.is_beside else write.seen.match, {})[write.name] = [*write.seen.stamp, 0, None, None]
    return listed

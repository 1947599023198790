"""Rank 0 completes a watched checkpoint with the files on other nodes' disks.

It adds the other nodes' writes to its own history, so one rule decides for all. Then every node copies its files of the save. Only if
all copies succeed are they reported, as shards of one step. Of a name that several nodes have written, the lowest node's file counts,
so a checkpoint to which no other node adds anything is reported whole.

If a firewall blocks the exchange, a checkpoint with ranks in its names is not registered. Any other has only the files
of rank 0's node, unless shards were seen on another. A node that starts over 15 s late counts as blocked until then. A
task may outlast its command by about a minute while the others finish.
"""

from __future__ import annotations

import os
import re
import shutil
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from ..client.checkpoint import Saved
from ..client.task import SAVE_SECONDS
from . import snapshot
from .aside import mark_partial
from .formats import Incomplete
from .history import History
from .names import OPTIONAL, family, may_be_of_rank, series
from .ownership import Ownership
from .pattern import Found, Pattern, Stamp
from .peers import CALL_SECONDS, Json, Peer, Roster
from .resume import file_time_ns
from .saves import Activity
from .shards import BRIEF_LINGER_SECONDS, JOIN_SECONDS, LINGER_SECONDS, is_stopping
from .writes import SECOND, Ending, Seen, Write

#: While rank 0 has written nothing new, the other nodes are asked this often.
IDLE_SECONDS = 5.0
#: The clock that files get their times from is coarse.
TICK_NS = 20_000_000
MAX_CALLS = 256


class Gatherer:
    """Rank 0's view of the other nodes."""

    def __init__(self, pattern: Pattern, ownership: Ownership | None) -> None:
        self._pattern, self._ownership = pattern, ownership
        self.roster = Roster(int(os.environ["GROUP_WORLD_SIZE"]), self._shares_directory)
        # By node: its writes under its own numbers, and the number of the last change that it has told.
        self._writes: dict[int, dict[int, Write]] = {}
        self._told: dict[int, int] = {}
        self._answers: dict[int, Json] = {}
        self._silent: list[Peer] = []
        # So many nodes could not be asked, since they had not announced themselves.
        self._absent = 0
        # The families in which a node repeats the files of a lower one.
        self._repeated: set[tuple[int, str]] = set()
        self._holders: list[Peer] = []
        self._most_processes = self._failed_ns = self._joined_ns = 0
        self._started_at = time.monotonic()
        # When another node was last seen to run, or was waited for.
        self._awaited_at = self._listed_at = 0.0
        self._warnings: set[str] = set()

    def _shares_directory(self, journal: str) -> bool:
        """Exactly the tasks that share the files share the journals."""
        if self._ownership is None or not journal:
            return False
        return self._ownership.journal.file.with_name(journal).exists()

    @property
    def is_needed(self) -> bool:
        """False once it is known that this node sees all files."""
        return bool(self.roster.absent or self.roster.writers)

    def may_complete(self, ended_at: float, ended_well: bool) -> bool:
        """True if it is worth waiting for other nodes, though the command here has ended."""
        waited = time.monotonic() - ended_at
        # Relative to the last listing and not to now, since looks at a slow disk are seconds apart.
        is_awaited = ended_at < self._listed_at < self._awaited_at + BRIEF_LINGER_SECONDS
        is_patient = is_awaited and (ended_well or is_stopping())
        return self.is_needed and waited < (LINGER_SECONDS if is_patient else BRIEF_LINGER_SECONDS)

    def pull(self, history: History, activity: Activity) -> Activity:
        """Adds the other nodes' writes to the history, and returns what all programs together are doing."""
        if history.has_new or activity.ending or time.monotonic() - self._listed_at > IDLE_SECONDS:
            self._ask(history, activity.processes)
        own = [write for write in history.writes if not write.age]
        if any(write.node for write in own) or self._silent and any(map(_may_be_spread, own)):
            mark_partial(self._pattern, min((write.seen.stamp.modified_ns for write in own if not write.node), default=activity.now_ns))
        answers = self._answers.values()
        busy_ns = max([activity.busy_ns, *(answer["busy_ns"] for answer in answers)])
        ending = activity.ending
        if any(_may_be_spread(write) or write.node for write in own if not write.save):
            # A node that has started late saves as much later.
            busy_ns = max(busy_ns, self._joined_ns)
            if any(answer["failed"] for answer in answers):
                self._failed_ns = self._failed_ns or activity.now_ns
                ending = Ending(min(self._failed_ns, ending.time_ns if ending else self._failed_ns), is_well=False)
            elif ending and ending.has_finished and (any(answer["runs"] for answer in answers) or self._absent and self._is_joining):
                ending = None
        is_asynchronous = activity.is_asynchronous or any(answer.get("is_asynchronous") for answer in answers)
        return activity._replace(busy_ns=busy_ns, is_asynchronous=is_asynchronous, ending=ending)

    @property
    def _is_joining(self) -> bool:
        return time.monotonic() - self._started_at < JOIN_SECONDS

    def _ask(self, history: History, processes: int) -> None:
        self._most_processes = max(processes, self._most_processes)
        own = [write for write in history.writes if not write.node and not write.age]
        # A supervisor of 0.5.0 lists only the files that belong with these `parts`.
        parts = list({write.seen.match for write in own if _may_be_spread(write)})
        request = {"type": "list", "parts": parts, "files": [write.name for write in own]}
        # Counted first: a node that announces itself during the calls has not been asked.
        absent, peers, asked_ns = self.roster.absent, self.roster.writers, file_time_ns()
        answers = _call(peers, lambda peer: {**request, "after": self._told.get(peer.node, 0)})
        self._joined_ns = asked_ns if absent < self._absent else self._joined_ns
        self._absent, self._listed_at, self._silent = absent, time.monotonic(), []
        if absent and self._is_joining or any(answer and answer.get("runs") for answer in answers):
            self._awaited_at = self._listed_at
        self._answers = {}
        for peer, answer in zip(peers, answers):
            if answer is not None and "now_ns" in answer:
                ahead_ns = answer["now_ns"] - asked_ns
                self._answers[peer.node] = {**answer, "busy_ns": answer["busy_ns"] - ahead_ns if answer.get("busy_ns") else 0}
                self._merge(history, peer, answer, ahead_ns)
            elif processes == self._most_processes:
                self._silent.append(peer)
            else:
                # An elastic launcher has gone on without it.
                history.writes = [write for write in history.writes if write.node != peer.node]
        lowest: dict[str, int] = {}
        for write in sorted((write for write in history.writes if not write.age), key=lambda write: write.node):
            if lowest.setdefault(write.name, write.node) < write.node:
                self._repeated.add((write.node, series(write.name)))
        history.writes = [write for write in history.writes if (write.node, series(write.name)) not in self._repeated]

    def _merge(self, history: History, peer: Peer, answer: Json, ahead_ns: int) -> None:
        kept = set(history.writes)
        known = self._writes[peer.node] = {key: write for key, write in self._writes.get(peer.node, {}).items() if write in kept}
        self._told[peer.node] = answer.get("changes", 0)
        for key, name, (match, stamp, *rest), began_ns, ended_ns, blind_ns, lack, is_gone in answer.get("writes") or _of_old_release(answer):
            if Path(name).is_absolute() or ".." in Path(name).parts + Path(match).parts:
                continue
            seen = Seen(match, Stamp(*stamp), *rest)
            if key not in known:
                known[key] = Write(name, seen, began_ns - ahead_ns, ended_ns - ahead_ns, blind_ns, node=peer.node)
                history.writes.append(known[key])
            elif known[key].seen != seen:
                known[key].seen, known[key].ended_ns = seen, ended_ns - ahead_ns
            known[key].lack, known[key].gone_ns = lack, (answer["now_ns"] - ahead_ns) * is_gone

    def check(self, found: Found, history: History) -> tuple[Found, str]:
        """The match with the files of all nodes, and what to say of missing shards. Raises `Incomplete`."""
        match = os.path.relpath(found.path, self._pattern.base)
        own = [write for write in history.writes if not write.gone_ns and not write.age]
        inside = [write for write in own if write.seen.match == match and not write.seen.is_beside]
        if any(map(_may_be_spread, inside)):
            is_first = not any(write.save and family(write.seen.match) == family(match) for write in history.writes)
            if self._silent and (is_first or any(write.node for write in own)):
                raise Incomplete(f"{self._silent[0]} may have some of its files, and does not answer")
            if self._absent:
                self._check_absent(inside, own, history.processes)
        outdated = self._outdated(found, inside)
        files = {file: stamp for file, stamp in found.files.items() if file not in outdated}
        files.update({self._pattern.base / write.name: Stamp(write.ended_ns - TICK_NS, write.seen.stamp.size) for write in inside if write.node})
        return Found(found.path, files), self._absence if self._absent else "no node that answers has the rest"

    def _outdated(self, found: Found, writes: list[Write]) -> set[Path]:
        """What a restore has left here of other ranks must not stand in for their new files."""
        families = {family(write.name) for write in writes if not write.age and (write.node or may_be_of_rank(write.name))}
        own = {self._pattern.base / write.name for write in writes if not write.age and not write.node}
        return {file for file in found.files.keys() - own if family(os.path.relpath(file, self._pattern.base)) in families}

    @property
    def _absence(self) -> str:
        return f"{self._absent} of the other nodes have not reached UDP port {os.environ['MASTER_PORT']} of rank 0, or accept no TCP"

    def _check_absent(self, inside: list[Write], own: list[Write], processes: int) -> None:
        """Rank 0 may be the only writer behind a firewall, unless names have ranks, or other nodes have files."""
        if self._is_joining:
            raise Incomplete(self._absence)
        counts: dict[str, int] = {}
        for write in own:
            counts[family(write.name)] = counts.get(family(write.name), 0) + 1
        ranked = {family(write.name) for write in inside if may_be_of_rank(write.name)}
        # A full set such as `model-00001-of-00002` needs no other file, and `.metadata` names all shards.
        doubtful = {key for key in ranked if not key.endswith(".distcp") and not _is_full_set(key, counts[key])}
        doubtful = set() if any(1 < processes <= counts[key] for key in ranked) else doubtful
        doubtful |= {family(write.name) for write in own if write.node and not write.name.endswith(".distcp")}
        if doubtful := {key for key in doubtful if not OPTIONAL.search(key)}:
            self._warn("no checkpoint with ranks' files is registered; open the ports or, if only rank 0 saves, leave the rank out of the name")
            raise Incomplete(f"{self._absence}, and may have some of the files {min(doubtful)}")
        self._warn("files on their disks are in no checkpoint")

    def _warn(self, consequence: str) -> None:
        if consequence not in self._warnings:
            self._warnings.add(consequence)
            snapshot.say(f"checkpoint.watch: {self._absence}, so {consequence}")

    def others(self, parts: list[Found], chosen: list[Write]) -> snapshot.OtherShards:
        """What other nodes add to these parts."""
        remote = [write for write in chosen if write.node and not write.seen.link]
        outdated = {os.path.relpath(file, self._pattern.base) for part in parts for file in self._outdated(part, chosen)}
        matches = sorted({write.name if write.seen.is_beside else write.seen.match for write in remote})
        return snapshot.OtherShards(matches, {write.name: write.seen.stamp.modified_ns for write in remote}, outdated)

    def copy(self, step: int, chosen: list[Write], copy_own: Callable[[], Saved]) -> Saved:
        """All nodes copy their files at the same time. If one fails, no copy stays."""
        files: dict[int, dict[str, Stamp]] = {}
        for write in (write for write in chosen if write.node and not write.seen.link):
            files.setdefault(write.node, {})[write.name] = write.seen.stamp
        self._holders = peers = [peer for peer in self.roster.writers if peer.node in files]
        if len(peers) < len(files):
            raise Incomplete("a node has left with its files")
        saved = None
        try:
            with ThreadPoolExecutor(1) as pool:
                answers = pool.submit(_call, peers, lambda peer: {"type": "copy", "step": step, "files": files[peer.node]}, SAVE_SECONDS)
                saved = copy_own()
            for peer, answer in zip(peers, answers.result()):
                _checked(peer, answer)
        except (Incomplete, OSError):
            _call(peers, lambda _: {"type": "drop"})
            if saved is not None and saved.path is not None:
                shutil.rmtree(saved.path, ignore_errors=True)
            raise
        saved.shards = 1 + len(peers)
        return saved

    def report(self, saved: Saved) -> None:
        """Has the other nodes report their shards. If one does not, `saved` is refused."""
        peers = self._holders
        request = {"type": "report", "step": saved.step, "shards": saved.shards, "seconds": saved.seconds, "trains_on": saved.trains_on}
        try:
            for peer, answer in zip(peers, _call(peers, lambda peer: {**request, "shard": 1 + peers.index(peer)})):
                _checked(peer, answer)
        except (Incomplete, OSError) as error:
            saved.answer(False, str(error))

    def close(self) -> None:
        """Lets the other supervisors end."""
        _call(self.roster.writers, lambda _: {"type": "end"})


def _call(peers: list[Peer], request: Callable[[Peer], Json], seconds: float = CALL_SECONDS) -> list[Json | None]:
    with ThreadPoolExecutor(MAX_CALLS) as pool:
        return list(pool.map(lambda peer: peer.call(request(peer), seconds), peers))


def _checked(peer: Peer, answer: Json | None) -> Json:
    if answer is None:
        raise Incomplete(f"{peer} does not answer")
    if "lack" in answer:
        raise Incomplete(f"on {peer}, {answer['lack']}")
    if "error" in answer:
        raise OSError(f"on {peer}: {answer['error']}")
    return answer


def _may_be_spread(write: Write) -> bool:
    """True if other nodes may have files that belong with it."""
    return not write.seen.is_beside and (write.name != write.seen.match or may_be_of_rank(write.name))


def _is_full_set(key: str, count: int) -> bool:
    total = re.search(r"#-of-(\d+)", key)
    return total is not None and int(total[1]) <= count


def _of_old_release(answer: Json) -> list[list[Any]]:
    """The writes in the answer of a supervisor of 0.5.0, which lists finished files."""
    files = [(match, name, version[:2]) for match, names in answer.get("parts", {}).items() for name, version in names.items()]
    return [[hash((name, *stamp)), name, (match, stamp), stamp[0], stamp[0], SECOND, "", False] for match, name, stamp in files]

"""Rank 0 completes a watched checkpoint with the files on other nodes' disks.

Once its own files are complete, it has the other nodes list theirs, and checks that all are there and of one save. Then every node
copies exactly what it has listed. Only if all copies succeed are they reported, as shards of one step. Of a name that several nodes
have written, the lowest node's file counts, so a checkpoint to which no other node adds anything is reported whole.
"""

from __future__ import annotations

import os
import re
import shutil
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

from . import formats, snapshot
from .checkpoint import Saved
from .formats import Incomplete
from .ownership import Ownership
from .pattern import Found, Pattern, Stamp
from .peers import CALL_SECONDS, Json, Peer, Roster
from .shards import (
    BRIEF_LINGER_SECONDS,
    JOIN_SECONDS,
    LINGER_SECONDS,
    NodeFiles,
    Version,
    family,
    is_per_rank,
    is_stopping,
)
from .task import SAVE_SECONDS

#: For so long the first file with a rank in its name waits for those of other ranks. Later saves are compared with the first.
FIRST_SAVE_SECONDS = 15.0
#: Overwritten files that only their times relate must be this old: saves that follow each other faster are not all seen.
SETTLED_NS = 500_000_000
#: `torch.distributed.checkpoint` and DeepSpeed write their marker once all ranks have written these.
_COLLECTIVE = (".distcp", "_optim_states.pt", "_model_states.pt")
#: Transformers and Accelerate load a checkpoint without these.
_OPTIONAL = ("rng_state_#.pth", "random_states_#.pkl")
MAX_CALLS = 256
MAX_KINDS = 1024


def _kind(name: str) -> str:
    """What a family has in common with that of the next save."""
    return re.sub(r"\d+", "0", family(name))


class _File(NamedTuple):
    node: int
    #: The match that it is, or lies in.
    part: str
    version: Version
    #: At most so much is its node's clock ahead of this one's.
    ahead_ns: int = 0

    @property
    def written_ns(self) -> int:
        return self.version.modified_ns - self.ahead_ns


@dataclass
class _Listing:
    """The files that this attempt has written of one checkpoint, on all nodes."""

    files: dict[str, _File]
    answers: dict[int, Json] = field(default_factory=dict)
    silent: list[Peer] = field(default_factory=list)
    #: So many nodes could not be asked, since they had not announced themselves.
    absent: int = 0
    #: The command has ended well on all nodes that answer.
    is_final: bool = False

    def names_on(self, node: int) -> list[str]:
        return [name for name, file in self.files.items() if file.node == node]


class Gatherer:
    """`counts` are those of the checkpoint that was put back."""

    def __init__(self, pattern: Pattern, ownership: Ownership | None, counts: dict[str, dict[str, int]]) -> None:
        self._pattern, self._ownership, self._files = pattern, ownership, NodeFiles(pattern)
        self._nodes = int(os.environ["GROUP_WORLD_SIZE"])
        self.roster = Roster(self._nodes, self._shares_directory)
        self._counts = dict(counts)
        self._first_seen: dict[str, float] = {}
        self._processes = self._most_processes = 1
        self._listing = _Listing({})
        self._registered: dict[str, _File] = {}
        self._holders: list[Peer] = []
        self._registered_kinds: set[str] = set()
        self._started_at = time.monotonic()
        # When another node was last seen to run, or was waited for.
        self._awaited_at = 0.0
        self._listed_at = 0.0
        self._late_seconds = 0.0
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

    def look(self, there: list[Found]) -> None:
        """Notes what has changed."""
        if self.roster.absent:
            self._late_seconds = time.monotonic() - self._started_at
        if self.is_needed:
            self._files.look(there)

    def is_outdated(self, found: Found) -> bool:
        """True for another node's match that was put back here, once the ranks have saved again."""
        kind = _kind(self._files.name(found.path))
        if self._files.new_in(found) or "#" not in kind or not any(Path(known).is_relative_to(kind) for known in self._counts):
            return False
        return any(_kind(self._files.name(new.path)) == kind for new in self._files.written)

    def may_complete(self, ended_at: float, ended_well: bool) -> bool:
        """True if it is worth waiting for other nodes, though the command here has ended."""
        waited = time.monotonic() - ended_at
        # Relative to the last listing and not to now, since looks at a slow disk are seconds apart.
        is_awaited = ended_at < self._listed_at < self._awaited_at + BRIEF_LINGER_SECONDS
        is_patient = is_awaited and (ended_well or is_stopping())
        return self.is_needed and waited < (LINGER_SECONDS if is_patient else BRIEF_LINGER_SECONDS)

    def gather(self, parts: list[Found], processes: int, ended_well: bool | None) -> snapshot.OtherShards:
        """What other nodes add to these parts. Raises `Incomplete`."""
        self._processes, self._most_processes = processes, max(processes, self._most_processes)
        self._listing = listing = self._list(parts)
        listing.is_final = bool(ended_well) and not any(answer["runs"] or answer["failed"] for answer in listing.answers.values())
        remote = {name: file for name, file in listing.files.items() if file.node}
        if remote or listing.silent and any(map(is_per_rank, listing.files)):
            self._files.mark_partial()
        if listing.silent and (remote or self._counts):
            raise Incomplete(f"{listing.silent[0]} does not answer")
        families: dict[str, dict[str, _File]] = {}
        for name, file in listing.files.items():
            families.setdefault(family(name), {})[name] = file
            if is_per_rank(name) and len(self._first_seen) < MAX_KINDS:
                self._first_seen.setdefault(_kind(name), time.monotonic())
        if listing.absent and time.monotonic() - self._started_at < JOIN_SECONDS:
            self._awaited_at = time.monotonic()
            raise Incomplete(self._absence)
        spread = {*self._counts, *map(_kind, remote)}
        # What a restore has left here of other ranks must not stand in for their new files.
        old = {self._files.name(file) for part in parts for file in part.files.keys() - self._files.new_in(part).keys()}
        outdated = {name for name in old if family(name) in families and (_kind(name) in spread or name.endswith(_COLLECTIVE))}
        for part in parts:
            self._check_format(part, remote, outdated)
        sizes: dict[str, list[int]] = {}
        for key, files in families.items():
            if not all(self._is_registered(name) for name in files):
                self._check_family(key, files)
            if any(file.node for file in files.values()):
                sizes.setdefault(_kind(min(files)), []).append(len(files))
        if listing.absent:
            self._check_absent(spread, families)
        counts = dict(list(self._counts.items())[-MAX_KINDS:])
        counts.update((kind, {self._size: min(lengths)}) for kind, lengths in sizes.items())
        times = {name: file.version.modified_ns for name, file in remote.items()}
        return snapshot.OtherShards(sorted({file.part for file in remote.values()}), times, outdated, counts)

    @property
    def _size(self) -> str:
        return f"{self._nodes} nodes, {self._processes} processes"

    def _is_registered(self, name: str) -> bool:
        """Such a file is not judged again, since clocks drift and the times of steps are forgotten."""
        known = self._registered.get(name)
        return known is not None and known.version.modified_ns == self._listing.files[name].version.modified_ns

    def _list(self, parts: list[Found]) -> _Listing:
        own, listing = self._files, _Listing({})
        for part in parts:
            for file, stamp in own.new_in(part).items():
                listing.files[own.name(file)] = _File(0, own.name(part.path), own.version(file, stamp))
        names = [own.name(part.path) for part in parts if not part.is_file or is_per_rank(own.name(part.path))]
        request = {"type": "list", "parts": names, "files": list(listing.files)}
        # Counted first: a node that announces itself during the calls has not been asked.
        listing.absent = self.roster.absent if names else 0
        peers, asked_ns = self.roster.writers if names else [], time.time_ns()
        answers = _call(peers, lambda _: request)
        self._listed_at = time.monotonic()
        if any(answer and answer.get("runs") for answer in answers):
            self._awaited_at = self._listed_at
        for peer, answer in zip(peers, answers):
            if answer is None:
                # An elastic launcher may have gone on without it.
                listing.silent += [peer] if self._processes == self._most_processes else []
                continue
            listing.answers[peer.node] = _checked(peer, answer)
            for match, files in answer["parts"].items():
                for name, version in files.items():
                    if Path(name).is_absolute() or ".." in Path(name).parts or not Path(name).is_relative_to(match):
                        raise Incomplete(f"{peer} has listed {name}, which is outside the checkpoint")
                    listing.files.setdefault(name, _File(peer.node, match, Version(*version), answer["now_ns"] - asked_ns))
        return listing

    def _check_format(self, part: Found, remote: dict[str, _File], outdated: set[str]) -> None:
        if part.is_file or self._pattern.complete and not part.named(".metadata"):
            return
        files = {file: stamp for file, stamp in part.files.items() if self._files.name(file) not in outdated}
        theirs = {name: file for name, file in remote.items() if file.part == self._files.name(part.path)}
        for name, file in theirs.items():
            written_ns = 0 if self._is_registered(name) else file.written_ns - int(snapshot.TICK_SECONDS * 1e9)
            files[self._pattern.base / name] = Stamp(written_ns, file.version.size)
        if theirs or self._files.new_in(part):
            hint = self._absence if self._listing.absent else "no node that answers has the rest"
            formats.check_shards(Found(part.path, files), 1 if self._pattern.complete else self._processes, hint)

    @property
    def _absence(self) -> str:
        return f"{self._listing.absent} of the other nodes have not reached UDP port {os.environ['MASTER_PORT']} of rank 0, or accept no TCP"

    def _check_absent(self, spread: set[str], families: dict[str, dict[str, _File]]) -> None:
        """Rank 0 may be the only writer behind a firewall, unless names have ranks, or other nodes have written the kinds `spread`."""
        doubtful = [kind for kind in spread if not kind.endswith((*_OPTIONAL, ".distcp"))]
        has_all_ranks = any(1 < self._processes <= len(files) and _has_ranks(files) for files in families.values())
        if not has_all_ranks:
            for key, files in families.items():
                is_vouched_for = key.endswith(".distcp") and str(Path(key).with_name(".metadata")) in self._listing.files
                if _has_ranks(files) and not key.endswith(_OPTIONAL) and not is_vouched_for:
                    doubtful.append(key)
        if doubtful:
            self._warn("no checkpoint with ranks' files is registered; open the ports or, if only rank 0 saves, leave the rank out of the name")
            raise Incomplete(f"{self._absence}, and may have some of the files {min(doubtful)}")
        self._warn("files on their disks are in no checkpoint")

    def _warn(self, consequence: str) -> None:
        if consequence not in self._warnings:
            self._warnings.add(consequence)
            snapshot.say(f"checkpoint.watch: {self._absence}, so {consequence}")

    def _check_family(self, key: str, files: dict[str, _File]) -> None:
        name = min(files)
        expected = self._counts.get(_kind(name), {}).get(self._size)
        if expected is not None and len(files) < expected and not name.endswith(".distcp"):
            raise Incomplete(f"it has {len(files)} of {expected} files {key}")
        if expected is None and is_per_rank(name):
            self._await_first_save(key, files)
        # `.metadata` vouches for its shards, which `async_save` writes at any step.
        if name.endswith(".distcp") or not any(file.node for file in files.values()):
            return
        known = files.keys() & self._registered.keys()
        if 0 < sum(map(self._is_registered, known)) < len(known):
            raise Incomplete(f"only some ranks have written their files {key} again")
        if not self._listing.is_final and (self._is_rank_ahead(files) or not _are_of_one_save(list(files.values()))):
            raise Incomplete(f"the files {key} of different ranks may be of different saves; put the step into their names")

    def _is_rank_ahead(self, files: dict[str, _File]) -> bool:
        """True if no steps are counted, and some ranks have saved once since the last checkpoint, and others more often.

        Higher counts are not compared: one save that a node has not seen would then prevent all later checkpoints.
        """
        if all(file.version.most_steps is not None for file in files.values()):
            return False
        once = 0
        for name, file in files.items():
            known = self._registered.get(name)
            once += file.version.previous_ns == (known.version.modified_ns if known else 0)
        return 0 < once < len(files)

    def _await_first_save(self, key: str, files: dict[str, _File]) -> None:
        """Nothing tells yet how many ranks write such a file."""
        listing, nodes = self._listing, [file.node for file in files.values()]
        if key.endswith(".distcp") and not self._pattern.complete:
            return
        kind = _kind(min(files))
        # Only this node wrote them last time, so the loss of another does not matter.
        if kind in self._registered_kinds and kind not in self._counts and not any(nodes) and listing.silent:
            return
        if listing.silent:
            raise Incomplete(f"{listing.silent[0]} may have some of the files {key}, and does not answer")
        if not listing.absent:
            is_even = all(nodes.count(node) >= nodes.count(0) for node in listing.answers)
            # A program that reports nothing does not tell its size. Each task then counts as a rank.
            ranks = self._processes if self._processes > 1 else int(os.environ.get("WORLD_SIZE", "1"))
            if key.endswith(_COLLECTIVE) or is_even and len(files) >= ranks:
                return
            step = files[min(files)].version.most_steps
            if step is not None and all((answer["steps"] or 0) > step for answer in listing.answers.values()):
                return
        if any(answer["failed"] for answer in listing.answers.values()):
            raise Incomplete(f"a program has failed that may have had to write one of the files {key}")
        may_write = not listing.is_final or listing.absent and not is_stopping()
        # A node that has started late saves as much later.
        patience = FIRST_SAVE_SECONDS + (0 if listing.absent else self._late_seconds)
        if may_write and time.monotonic() - self._first_seen.get(kind, 0) < patience:
            self._awaited_at = time.monotonic()
            raise Incomplete(f"other ranks may yet write their files {key}")

    def copy(self, step: int, others: snapshot.OtherShards, copy_own: Callable[[], Saved]) -> Saved:
        """All nodes copy what `gather` has found, at the same time. If one fails, no copy stays."""
        listing, saved = self._listing, None
        request = {"type": "copy", "step": step}
        self._holders = peers = [peer for peer in self.roster.writers if listing.names_on(peer.node)]
        if len(peers) < len({file.node for file in listing.files.values()} - {0}):
            raise Incomplete("a node has left with its files")
        try:
            with ThreadPoolExecutor(1) as pool:
                answers = pool.submit(_call, peers, lambda peer: {**request, "files": listing.names_on(peer.node)}, SAVE_SECONDS)
                saved = copy_own()
            for peer, answer in zip(peers, answers.result()):
                _checked(peer, answer)
        except (Incomplete, OSError):
            _call(peers, lambda _: {"type": "drop"})
            if saved is not None and saved.path is not None:
                shutil.rmtree(saved.path, ignore_errors=True)
            raise
        self._counts, self._registered, saved.shards = others.counts, listing.files, 1 + len(peers)
        self._registered_kinds = set(map(_kind, listing.files))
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


def _has_ranks(files: dict[str, _File]) -> bool:
    """True if a family's numbers may be ranks. A full set such as `model-00001-of-00002` needs no other file."""
    total = re.search(r"\d-of-(\d+)", min(files))
    return is_per_rank(min(files)) and not (total and int(total[1]) == len(files))


def _are_of_one_save(files: list[_File]) -> bool:
    """By their names if each is written once, or else by the steps after which they were written, or else by their times."""
    versions = [file.version for file in files]
    intervals = [version.modified_ns - version.previous_ns for version in versions if version.previous_ns]
    fewest = [version.fewest_steps for version in versions if version.fewest_steps is not None]
    most = [version.most_steps for version in versions if version.most_steps is not None]
    if len(fewest) == len(most) == len(files):
        if max(fewest) <= min(most):
            return True
        # One rank counts for its node, and may be a step behind another.
        if intervals and max(fewest) > min(most) + 1:
            return False
    times = [file.written_ns for file in files]
    if abs(time.time_ns() - max(times)) < SETTLED_NS:
        return False
    return not intervals or max(times) - min(times) < min(intervals) / 2

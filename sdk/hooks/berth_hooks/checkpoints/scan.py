"""Reads what a job's pattern matches on this node's disk, with the markers, pointer files and links that belong to it."""

from __future__ import annotations

import contextlib
import fnmatch
import glob
import itertools
import os
import re
from collections.abc import Iterable, Iterator
from pathlib import Path

from . import formats
from .formats import Evidence, Incomplete
from .history import History
from .names import LOG, TEXT, family
from .ownership import open_for_writing
from .pattern import Found, Pattern, Stamp
from .writes import Ending, Seen, WriteLog

#: Of a directory above the checkpoints, so many entries are searched for links.
MAX_ENTRIES = 4096
#: A directory without a number in its name is a checkpoint only if it has such a file, unlike those of logs.
_WEIGHTS = re.compile(r"\.(pt|pth|ckpt|safetensors|bin|pkl|npz|h5|keras|msgpack|distcp)$|^(trainer_state\.json|_CHECKPOINT_METADATA)$")
#: A name that says that it is all of a checkpoint.
_WHOLE_NAME = re.compile(r"((global_)?step|epoch|iter|iteration|checkpoint|ckpt|[\d_=-])+|.*\.ckpt", re.IGNORECASE)
_SHARE = "all ranks have to write into one shared directory, unless checkpoints go to object storage"


class Scanner:
    """Names are relative to the pattern's base."""

    def __init__(self, pattern: Pattern) -> None:
        self._pattern, self._prefix = pattern, os.path.join(pattern.base, "")
        self._beside: dict[str, Seen] = {}
        self._seen_markers: dict[str, Seen] = {}
        self._whole: dict[str, bool] = {}
        #: The matches at the last scan, without links to other matches.
        self.found: dict[str, Found] = {}
        #: Matches that are no checkpoints, and why.
        self.ignored: dict[str, str] = {}
        #: When a match with a temporary name was last written.
        self.temporary_ns = 0

    def name(self, path: Path) -> str:
        """What all nodes call it."""
        text = str(path)
        return text[len(self._prefix) :] if text.startswith(self._prefix) else os.path.relpath(text, self._pattern.base)

    def scan(self, matches: Iterable[Found]) -> dict[str, Seen]:
        """The files of these matches, which come newest first."""
        pattern, matches = self._pattern, list(matches)
        real = {found.path: found for found in matches if not found.path.is_symlink()}
        self.found, self.ignored = {}, {}
        there: dict[str, Seen] = {}
        for found in matches:
            match = self.name(found.path)
            if found.path not in real and _match_behind(found.path, real) or _is_pointer(found, matches):
                continue
            if found.path.name != pattern.rest and (formats.TEMPORARY.search(found.path.name) or found.path.suffix == ".lock"):
                self.ignored[match] = f"{found.path.name} is a temporary name"
                self.temporary_ns = max(self.temporary_ns, found.modified_ns)
            elif not found.is_file and not pattern.complete and _is_run(found):
                self.ignored[match] = "it holds logs, and so is no checkpoint itself; watch the checkpoints in it"
            elif found.is_file or pattern.complete or re.search(r"\d", match) or match == pattern.rest or _has_weights(found):
                self.found[match] = found
                there.update(self._files(match, found))
            elif found.files:
                self.ignored[match] = "it looks like no checkpoint; if it is one, name the file that is written last in checkpoint.complete"
        beside = {}
        for name, seen in itertools.chain(self._pointers(), self._markers(), self._links()):
            # A file that has not changed still belongs to the match for which it was written.
            known = self._beside.get(name, seen)
            beside[name] = known if (known.stamp, known.link) == (seen.stamp, seen.link) else seen
        self._beside, there = beside, {**beside, **there}
        self._seen_markers, self._whole = {name: seen for name, seen in there.items() if seen.is_marker}, {}
        return there

    def _files(self, match: str, found: Found) -> Iterator[tuple[str, Seen]]:
        if not found.is_file and found.path / formats.ORBAX in found.files:
            # Orbax commits all its files at once, and names them at random.
            yield f"{match}/{formats.ORBAX}", Seen(match, Stamp(found.modified_ns, sum(stamp.size for stamp in found.files.values())))
            return
        marker = self._pattern.marker(found.path) if self._pattern.complete else ""
        for file, stamp in found.files.items():
            yield self.name(file), Seen(match, stamp, is_marker=bool(marker) and fnmatch.fnmatchcase(str(file), marker))

    def _pointers(self) -> Iterator[tuple[str, Seen]]:
        for directory in {found.path.parent for found in self.found.values()}:
            for file in (directory / name for name in formats.POINTERS):
                with contextlib.suppress(OSError):
                    stamp = Found.at(file).files.get(file) if file.is_file() and not file.is_symlink() else None
                    if stamp is not None and stamp.size < formats.MAX_POINTER_BYTES:
                        text = file.read_text(errors="replace")
                        named = (match for match, found in self.found.items() if found.path.parent == directory and formats.names(text, found.path))
                        if (match := next(named, None)) and self.name(file) != match:
                            yield self.name(file), Seen(match, stamp, is_beside=True)

    def _markers(self) -> Iterator[tuple[str, Seen]]:
        """One that several files share belongs to the last that was written before it."""
        sharing: dict[str, list[str]] = {}
        for match, found in self.found.items() if self._pattern.complete else ():
            if found.is_file or "{name}" in self._pattern.complete:
                sharing.setdefault(self._pattern.marker(found.path), []).append(match)
        for marker, matches in sharing.items():
            for file, stamp in (item for path in glob.glob(marker) for item in Found.at(Path(path)).files.items()):
                match = next((match for match in matches if self.found[match].modified_ns <= stamp.modified_ns), matches[-1])
                yield self.name(file), Seen(match, stamp, is_beside=True, is_marker=True)

    def _links(self) -> Iterator[tuple[str, Seen]]:
        """Those that lead into a match, from the directories above it up to the parent of the pattern's base."""
        real = {found.path: found for found in self.found.values() if not found.path.is_symlink()}
        base = self._pattern.base
        top = base if base == self._pattern.origin else base.parent
        parents = {path.parent for path in real}
        for directory in {above for parent in parents for above in (parent, *parent.parents) if above.is_relative_to(top)}:
            with contextlib.suppress(OSError), os.scandir(directory) as entries:
                for entry in itertools.islice(entries, None if directory.is_relative_to(base) else MAX_ENTRIES):
                    with contextlib.suppress(OSError):
                        if entry.is_symlink() and (match := _match_behind(Path(entry), real)):
                            stamp = Stamp(entry.stat(follow_symlinks=False).st_mtime_ns, 0)
                            yield self.name(Path(entry)), Seen(self.name(match), stamp, is_beside=True, link=os.readlink(entry))

    def is_proven(self, name: str, seen: Seen) -> bool:
        """Raises `Incomplete` for a file that is cut off. False if half of it would look the same."""
        file = self._pattern.base / name
        if file.name != self._pattern.rest and formats.TEMPORARY.search(file.name) and not self._pattern.complete:
            raise Incomplete("is a temporary name")
        # `.metadata` gets its name when it is whole, and vouches for the shards.
        if seen.is_beside or seen.is_marker or file.name in (formats.ORBAX, ".metadata") or file.suffix == ".distcp":
            return True
        if any(marker.stamp.modified_ns >= seen.stamp.modified_ns for marker in self._markers_of(seen.match)):
            return True
        try:
            return formats.check_file(file, seen.stamp.size) or not self._pattern.complete and self._is_whole(seen.match)
        except OSError as error:
            raise Incomplete(f"cannot be read: {error.strerror}") from error

    def _markers_of(self, match: str) -> list[Seen]:
        marker = self._pattern.marker(self._pattern.base / match) if self._seen_markers else ""
        return [seen for name, seen in self._seen_markers.items() if fnmatch.fnmatchcase(str(self._pattern.base / name), marker)]

    def _is_whole(self, match: str) -> bool:
        if match not in self._whole:
            found, self._whole[match] = self.found.get(match), False
            with contextlib.suppress(Incomplete):
                self._whole[match] = found is not None and not found.is_file and formats.check_directory(found) == Evidence.WHOLE
        return self._whole[match]

    def examine(self, log: WriteLog, now_ns: int, ending: Ending | None) -> None:
        """Tells the log which of its files are finished, and notes temporary files that are open."""
        names = [write.name for write in log.unfinished]
        opened = {self.name(file) for file, _ in open_for_writing(self._pattern.base, [self._pattern.base / name for name in names])}
        if any(formats.TEMPORARY.search(os.path.basename(name)) for name in opened):
            self.temporary_ns = now_ns
        for write in log.unfinished:
            try:
                if write.name in opened:
                    raise Incomplete("is open for writing")
                is_proven, file = self.is_proven(write.name, write.seen), self._pattern.base / write.name
                # It may have been finished since the scan.
                if file.name != formats.ORBAX and Found.at(file).files.get(file) != write.seen.stamp:
                    raise Incomplete("is being written")
                log.examine(write, "", ending, is_proven=is_proven)
            except Incomplete as lack:
                log.examine(write, str(lack), ending, is_proven=False)

    def check(self, found: Found, history: History, hint: str = "") -> Evidence:
        """Raises `Incomplete`. `hint` says what to do about shards that are missing."""
        if not any(stamp.size for stamp in found.files.values()):
            raise Incomplete("it is empty")
        try:
            # Without collectives, each rank of `torch.distributed.checkpoint` writes metadata of its own.
            if not found.is_file and not (self._pattern.complete and found.named("__*.metadata")):
                formats.check_shards(found, 1 if self._pattern.complete else history.processes, hint or _SHARE)
            return self._evidence(found, history)
        except OSError as error:
            raise Incomplete(str(error)) from error

    def _evidence(self, found: Found, history: History) -> Evidence:
        pattern, match = self._pattern, self.name(found.path)
        is_alone = pattern.allows_one_part(match) or found.path.suffix == ".ckpt" or not found.is_file and _WHOLE_NAME.fullmatch(found.path.name)
        if pattern.complete:
            markers = (write.name for write in history.writes if write.seen.is_marker and not write.gone_ns)
            if not any(fnmatch.fnmatchcase(str(pattern.base / name), pattern.marker(found.path)) for name in markers):
                raise Incomplete(f"{pattern.complete} is missing, or was not written by this job")
            is_alone = is_alone or found.is_file and "{name}" not in pattern.complete
            # The marker may precede a file that another thread has yet to begin.
            return Evidence.WHOLE if is_alone and not history.is_asynchronous else Evidence.CLOSED
        if found.is_file:
            return Evidence.WHOLE if is_alone else Evidence.CLOSED
        evidence = formats.check_directory(found)
        if evidence != Evidence.NONE:
            history.closed.add(family(match))
        elif family(match) in history.closed:
            raise Incomplete("it lacks the file with which the earlier ones ended")
        return evidence if is_alone else min(evidence, Evidence.CLOSED)


def _match_behind(link: Path, matches: dict[Path, Found]) -> Path | None:
    target = Path(os.path.realpath(link))
    return next((path for path in (target, *target.parents) if path in matches), None)


def _is_pointer(found: Found, matches: list[Found]) -> bool:
    """True for a pointer file that the pattern matches too."""
    if not found.is_file or found.path.name not in formats.POINTERS or found.files[found.path].size >= formats.MAX_POINTER_BYTES:
        return False
    with contextlib.suppress(OSError):
        text = found.path.read_text(errors="replace")
        return any(other is not found and other.path.parent == found.path.parent and formats.names(text, other.path) for other in matches)
    return False


def _has_weights(found: Found) -> bool:
    if any(_WEIGHTS.search(file.name) for file in found.files):
        return True
    # `torch.save` and `pickle` write under any name.
    with contextlib.suppress(OSError, StopIteration), next(file for file in found.files if not TEXT.search(file.name)).open("rb") as stream:
        return stream.read(2) in (b"PK", b"\x80\x02", b"\x80\x03", b"\x80\x04", b"\x80\x05")
    return False


def _is_run(found: Found) -> bool:
    """True for the directory of a whole run."""
    if not any(LOG.search(file.name) for file in found.files):
        return False
    if _WHOLE_NAME.fullmatch(found.path.name):
        # Its name may be the date of a run.
        return bool(found.named("*.log", "*tfevents*")) and all(TEXT.search(file.name) for file in found.files)
    with contextlib.suppress(Incomplete, OSError):
        return formats.check_directory(found) == Evidence.NONE
    return False

"""What the files of a checkpoint tell: whether it is complete, and its step. Nothing is unpickled."""

from __future__ import annotations

import contextlib
import glob
import json
import pickletools
import re
import zipfile
from dataclasses import dataclass, replace
from pathlib import Path

from .pattern import Found, Pattern, numbers

#: For so long a checkpoint must stay the same if its files do not prove that nothing more will come.
QUIET_SECONDS = 2.0
#: Longest header of a safetensors file, as its own reader has it.
MAX_HEADER_BYTES = 100_000_000
#: Longest file that names a checkpoint.
MAX_POINTER_BYTES = 4096

#: Megatron writes the number of a checkpoint into this file once all ranks have saved.
_TRACKER = "latest_checkpointed_iteration.txt"
_POINTERS = ("last_checkpoint", "latest", "latest.txt", "latest_checkpoint.txt", "checkpoint", _TRACKER)
_TEMPORARY = re.compile(r"^te?mp[-_.]|[-_.](te?mp|part|partial|incomplete)([-_.]?\d+)?$|\.new$")
#: What Transformers and Accelerate write before their last file.
_STATE = ("model*.safetensors", "pytorch_model*.bin", "optimizer*", "scheduler*")


class Incomplete(Exception):
    """Says what a checkpoint lacks."""


@dataclass(frozen=True)
class Complete:
    """Nothing is seen to be missing."""

    #: False if half of it would look the same.
    proven: bool = True
    quiet_seconds: float = 0.0
    #: Files outside of it, without which the program would not take it.
    beside: tuple[Path, ...] = ()


def check(found: Found, pattern: Pattern, processes: int = 1, *, has_all_shards: bool = True) -> Complete:
    """Raises `Incomplete`, or `OSError` if files cannot be read. So many `processes` train together."""
    if not any(stamp.size for stamp in found.files.values()):
        raise Incomplete("it is empty")
    for path in (found.path, *([] if pattern.complete else found.files)):
        if _TEMPORARY.search(path.name) and path.name != pattern.rest:
            raise Incomplete(f"{path.name} is a temporary name")
    if pattern.complete:
        markers = [Path(path) for path in glob.glob(pattern.marker(found.path))]
        if not markers:
            raise Incomplete(f"{pattern.complete} is missing")
        _check_last(max(markers, key=lambda path: path.stat().st_mtime_ns), list(found.files), found)
        return _with_pointer(found, Complete(beside=tuple(path for path in markers if path not in found.files)))
    proven = [_check_end(file, stamp.size) for file, stamp in found.files.items() if file.suffix != ".distcp"]
    if found.is_file:
        return _with_pointer(found, Complete() if any(proven) else Complete(proven=False, quiet_seconds=QUIET_SECONDS))
    if has_all_shards:
        check_shards(found, processes, "all ranks have to write into one shared directory, unless checkpoints go to object storage")
    complete = _check_directory(found, processes)
    return complete if complete.beside else _with_pointer(found, replace(complete, beside=_best_beside(found)))


def _with_pointer(found: Found, complete: Complete) -> Complete:
    """Adds the file in which a program notes its newest checkpoint. That is written a moment later."""
    for pointer in (found.path.parent / name for name in _POINTERS):
        is_known = pointer == found.path or pointer in complete.beside
        if not is_known and pointer.is_file() and not pointer.is_symlink() and pointer.stat().st_size < MAX_POINTER_BYTES:
            if _points_at(pointer, found.path):
                return replace(complete, beside=(*complete.beside, pointer))
            return replace(complete, quiet_seconds=QUIET_SECONDS)
    return complete


def pointers_to(path: Path) -> list[Path]:
    """The files beside a checkpoint that name it as the newest."""
    files = [file for name in _POINTERS if (file := path.parent / name) != path and file.is_file()]
    return [file for file in files if file.stat().st_size < MAX_POINTER_BYTES and _points_at(file, path)]


def _points_at(pointer: Path, path: Path) -> bool:
    """By its name, by that without an ending as TensorFlow has it, or by its number."""
    text = pointer.read_text(errors="replace").strip()
    if text.isdecimal():
        return [int(text)] == numbers(path)[-1:]
    return any(re.search(rf"{re.escape(name)}(?!\d)", text) for name in (path.name, path.stem))


def _best_beside(found: Found) -> tuple[Path, ...]:
    """The earlier checkpoint that Transformers loads at the end of a training."""
    with contextlib.suppress(OSError, ValueError, LookupError, TypeError):
        state = json.loads((found.path / "trainer_state.json").read_bytes())
        best = found.path.with_name(Path(state["best_model_checkpoint"]).name)
        if best != found.path and best.is_dir():
            return (best,)
    return ()


def _check_directory(found: Found, processes: int) -> Complete:
    top = {file.name for file in found.files if file.parent == found.path}
    for last, of_each in (("trainer_state.json", "rng_state*.pth"), ("random_states_0.pkl", "random_states_*.pkl")):
        if last in top:
            _check_last(found.path / last, [file for file in found.named(*_STATE) if file.parent == found.path], found)
            # Other ranks may be late with their random state, or write it to disks of their own. Both load without it.
            return Complete(quiet_seconds=QUIET_SECONDS if len(found.named(of_each)) < processes else 0.0)
    # Shards in a directory further down are only one part of what Transformers or Accelerate are writing.
    if ".metadata" in top and found.named("*.distcp"):
        # Lightning adds a file of its own afterwards.
        if found.path.suffix == ".ckpt":
            _check_last(found.path / "meta.pt", found.named("*.distcp"), found)
        return Complete()
    if any(name.endswith("_model_states.pt") for name in top):
        latest = found.path.parent / "latest"
        _check_last(latest, found.named("*_states.pt"), found)
        if latest.read_text(errors="replace").strip() != found.path.name:
            raise Incomplete("latest names another checkpoint")
        return Complete(beside=(latest,))
    if found.path.suffix == ".ckpt" and "latest" in top:
        _check_last(found.path / "latest", found.named("*_states.pt"), found)
        return Complete()
    if (tracker := found.path.parent / _TRACKER).is_file():
        if not _points_at(tracker, found.path):
            raise Incomplete(f"{_TRACKER} names another checkpoint")
        return Complete(beside=(tracker,))
    raise Incomplete("no file shows that it is complete; name the file that is written last in checkpoint.complete")


def _check_last(marker: Path, before: list[Path], found: Found) -> None:
    """A directory that is written again still has the marker of last time."""
    if not marker.is_file():
        raise Incomplete(f"{marker.name} is missing")
    written_ns = marker.stat().st_mtime_ns
    for file in before:
        if found.files[file].modified_ns > written_ns:
            raise Incomplete(f"{file.name} is newer than {marker.name}")


def check_files(found: Found) -> bool:
    """For files whose marker is on another node. Raises `Incomplete`; false if one could be cut off unnoticed."""
    for file in found.files:
        if _TEMPORARY.search(file.name):
            raise Incomplete(f"{file.name} is a temporary name")
    proven = [_check_end(file, stamp.size) for file, stamp in found.files.items() if file.suffix != ".distcp"]
    return all(proven)


def check_shards(found: Found, processes: int, hint: str) -> None:
    """Raises `Incomplete` unless it has the shards of all ranks. These are not read, so they may be on other nodes."""
    shards = found.named("*.distcp")
    for directory in {shard.parent for shard in shards}:
        metadata = directory / ".metadata"
        _check_last(metadata, [shard for shard in shards if shard.parent == directory], found)
        for name in set(re.findall(rb"__\d+_\d+\.distcp", metadata.read_bytes())):
            if directory / name.decode() not in found.files:
                raise Incomplete(f"{name.decode()} is missing; {hint}")
    zero = len(found.named("*zero_pp_rank_*_optim_states.pt"))
    if 0 < zero < processes:
        raise Incomplete(f"it has the optimizers of {zero} of {processes} ranks; {hint}")


def _check_end(file: Path, size: int) -> bool:
    """Raises if the file is cut off. False if its format does not tell."""
    with file.open("rb") as stream:
        start = stream.read(8)
        try:
            if start.startswith(b"PK\x03\x04"):
                # Of several archives in a row, nobody knows which is the last.
                return min(entry.header_offset for entry in zipfile.ZipFile(stream).infolist()) == 0
            if file.suffix == ".safetensors":
                length = int.from_bytes(start, "little")
                header = json.loads(stream.read(min(length, size, MAX_HEADER_BYTES)))
                ends = [tensor["data_offsets"][1] for name, tensor in header.items() if name != "__metadata__"]
                whole = size == 8 + length + max(ends, default=0)
            elif file.name == "trainer_state.json":
                whole = "global_step" in json.loads(start + stream.read())
            elif size == 0 and file.suffix in (".pt", ".pth", ".pkl"):
                whole = False
            else:
                return False
        except (zipfile.BadZipFile, ValueError, LookupError, TypeError, AttributeError):
            whole = False
    if not whole:
        raise Incomplete(f"{file.name} is cut off")
    return True


def step_of(found: Found, counted: int | None = None, counts_up: bool = True) -> int | None:
    """The step of a complete checkpoint, if its content or its name has it, or else the step that was counted."""
    with contextlib.suppress(OSError, ValueError, LookupError, TypeError, zipfile.BadZipFile):
        if not found.is_file:
            return int(json.loads((found.path / "trainer_state.json").read_bytes())["global_step"])
        return _pickled_step(found.path)
    name = found.path.name
    number = re.search(r"step[-_=]?(\d{1,15})(?!\d)", name)
    # A bare number may be an epoch, as in `model_3.pth`. Accelerate numbers its checkpoints, not their steps.
    if number is None and counts_up and counted is None and "epoch" not in name and not found.named("random_states_0.pkl"):
        number = re.fullmatch(r"\D*[-_](\d{1,9})(\.\w+)?", name)
    return int(number[1]) if number else counted


def _pickled_step(file: Path) -> int:
    """The number behind the key `global_step` or `step` in what `torch.save` wrote."""
    numbers: dict[object, int] = {}
    with zipfile.ZipFile(file) as archive:
        names = [name for name in archive.namelist() if name.endswith("/data.pkl")]
        with archive.open(names[0]) as stream:
            key: object = None
            for code, value, _ in pickletools.genops(stream):
                if isinstance(value, int) and code.name.startswith("BININT") and key in ("global_step", "step"):
                    numbers.setdefault(key, value)
                if "global_step" in numbers:
                    return numbers["global_step"]
                if not code.name.endswith(("PUT", "MEMOIZE", "FRAME")):
                    key = value
    return numbers["step"]

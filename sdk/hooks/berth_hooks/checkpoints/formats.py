"""What the files of a checkpoint tell: whether it is complete, and its step. Nothing is unpickled."""

from __future__ import annotations

import contextlib
import enum
import json
import pickle
import pickletools
import re
import zipfile
from pathlib import Path
from typing import BinaryIO

from .names import numbers
from .pattern import Found

#: Longest header of a safetensors file, as its own reader has it.
MAX_HEADER_BYTES = 100_000_000
#: Longest file that names a checkpoint.
MAX_POINTER_BYTES = 4096

#: Megatron writes the number of a checkpoint into this file once all ranks have saved.
_TRACKER = "latest_checkpointed_iteration.txt"
#: Files in which programs note their newest checkpoint.
POINTERS = ("last_checkpoint", "latest", "latest.txt", "latest_checkpoint.txt", "checkpoint", _TRACKER)
TEMPORARY = re.compile(r"^te?mp[-_.]|[-_.](te?mp|part|partial|incomplete)([-_.]?\d+)?$|\.new$")
#: Orbax writes this file first, and the time of the commit into it last.
ORBAX = "_CHECKPOINT_METADATA"
#: Opcodes that a length follows, and the short ones between them, with their arguments' sizes: a pickle's frames leave out large and tiny pieces.
_LENGTH_BYTES = {pickle.FRAME: 8, pickle.BINBYTES: 4, pickle.BINBYTES8: 8, pickle.BYTEARRAY8: 8, pickle.BINUNICODE: 4, pickle.BINUNICODE8: 8}
_BETWEEN_FRAMES = {one.code.encode("latin-1"): one.arg.n if one.arg else 0 for one in pickletools.opcodes if not one.arg or 0 < one.arg.n < 3}
#: What Transformers and Accelerate write before their last file.
_STATE = ("model*.safetensors", "pytorch_model*.bin", "optimizer*", "scheduler*")


class Incomplete(Exception):
    """Says what a checkpoint lacks."""


class Evidence(enum.IntEnum):
    """How much a checkpoint's format tells."""

    #: Half of it would look the same.
    NONE = enum.auto()
    #: A library has finished it, but the program may add files.
    CLOSED = enum.auto()
    #: It is a whole save.
    WHOLE = enum.auto()


def pointers_to(path: Path) -> list[Path]:
    """The files beside a checkpoint that name it as the newest."""
    files = [file for name in POINTERS if (file := path.parent / name) != path and file.is_file()]
    return [file for file in files if file.stat().st_size < MAX_POINTER_BYTES and names(file.read_text(errors="replace"), path)]


def names(text: str, path: Path) -> bool:
    """True if a pointer file has its name, that without an ending as TensorFlow has it, or its number."""
    if text.strip().isdecimal():
        return [int(text)] == numbers(path)[-1:]
    return any(re.search(rf"{re.escape(name)}(?!\d)", text) for name in (path.name, path.stem))


def best_beside(path: Path) -> list[Path]:
    """The earlier checkpoint that Transformers loads at the end of a training."""
    with contextlib.suppress(OSError, ValueError, LookupError, TypeError):
        state = json.loads((path / "trainer_state.json").read_bytes())
        best = path.with_name(Path(state["best_model_checkpoint"]).name)
        if best != path and best.is_dir():
            return [best]
    return []


def check_directory(found: Found) -> Evidence:
    """Raises `Incomplete` if it is of a known format, whose last file is missing or stale."""
    top = {file.name for file in found.files if file.parent == found.path}
    if ORBAX in top:
        with contextlib.suppress(ValueError, LookupError, TypeError):
            if "commit_success.txt" in top or json.loads((found.path / ORBAX).read_bytes())["commit_timestamp_nsecs"]:
                return Evidence.WHOLE
        raise Incomplete("Orbax has not committed it")
    for last in ("trainer_state.json", "random_states_0.pkl"):
        if last in top:
            _check_last(found.path / last, [file for file in found.named(*_STATE) if file.parent == found.path], found)
            return Evidence.WHOLE
    # Shards in a directory further down are only one part of what Transformers or Accelerate are writing.
    if ".metadata" in top and found.named("*.distcp"):
        if found.path.suffix != ".ckpt":
            return Evidence.CLOSED
        # Lightning adds a file of its own afterwards.
        _check_last(found.path / "meta.pt", found.named("*.distcp"), found)
    elif any(name.endswith("_model_states.pt") for name in top):
        latest = found.path.parent / "latest"
        _check_last(latest, found.named("*_states.pt"), found)
        if latest.read_text(errors="replace").strip() != found.path.name:
            raise Incomplete("latest names another checkpoint")
    elif found.path.suffix == ".ckpt" and "latest" in top:
        _check_last(found.path / "latest", found.named("*_states.pt"), found)
    elif (tracker := found.path.parent / _TRACKER).is_file():
        if not names(tracker.read_text(errors="replace"), found.path):
            raise Incomplete(f"{_TRACKER} names another checkpoint")
    else:
        return Evidence.NONE
    return Evidence.WHOLE


def _check_last(marker: Path, before: list[Path], found: Found) -> None:
    """A directory that is written again still has the marker of last time."""
    if not marker.is_file():
        raise Incomplete(f"{marker.name} is missing")
    written_ns = marker.stat().st_mtime_ns
    for file in before:
        if found.files[file].modified_ns > written_ns:
            raise Incomplete(f"{file.name} is newer than {marker.name}")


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


def check_file(file: Path, size: int) -> bool:
    """Raises `Incomplete` if the file is cut off. False if its format does not tell."""
    with file.open("rb") as stream:
        start = stream.read(8)
        try:
            if start.startswith(b"PK\x03\x04"):
                # Of several archives in a row, nobody knows which is the last.
                return min(entry.header_offset for entry in zipfile.ZipFile(stream).infolist()) == 0
            if start[:2] in (b"\x80\x04", b"\x80\x05") and file.suffix != ".safetensors":
                return _check_pickle(stream, size)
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
        raise Incomplete("is cut off")
    return True


def _check_pickle(stream: BinaryIO, size: int) -> bool:
    """Skips from frame to frame. A pickle that raw data follows, or that has some inside as joblib's have, does not tell."""

    def read(position: int, count: int) -> bytes:
        stream.seek(position)
        return stream.read(count)

    position, ends_with_stop = 2, read(size - 1, 1) == pickle.STOP
    while position < size:
        code = read(position, 1)
        if code in _LENGTH_BYTES:
            position += 1 + _LENGTH_BYTES[code] + int.from_bytes(stream.read(_LENGTH_BYTES[code]), "little")
            code = read(position - 1, 1) if code == pickle.FRAME and position <= size else b""
        elif code in _BETWEEN_FRAMES:
            position += 1 + _BETWEEN_FRAMES[code]
        else:
            return False
        if code == pickle.STOP:
            return position == size
    if not ends_with_stop:
        raise Incomplete("is cut off")
    return False


def step_of(found: Found, counted: int | None = None, counts_up: bool = True, above: str = "") -> int | None:
    """The step of a complete checkpoint, if its content, its name or the directories `above` it have it, or else the one that was counted."""
    with contextlib.suppress(OSError, ValueError, LookupError, TypeError, zipfile.BadZipFile):
        if not found.is_file:
            return int(json.loads((found.path / "trainer_state.json").read_bytes())["global_step"])
        return _pickled_step(found.path)
    name = found.path.name
    if re.fullmatch(r"\d{1,15}", name) and found.named(ORBAX):
        return int(name)
    number = re.search(r"step[-_=]?(\d{1,15})(?!\d)", f"{name}/{above}") or re.search(r"(?<!\d)(\d{1,15})[-_]steps", name)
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

"""The folder that an executor uploads: its calls, the script that runs them, and the caller's own modules."""

from __future__ import annotations

import importlib
import os
import pickle
import shutil
import sys
import zipfile
from collections.abc import Iterator, Sequence
from pathlib import Path

from . import calling

#: A call's number, its function and its arguments.
Packed = tuple[int, bytes, bytes]


class _ByName(pickle.Pickler):
    """Refuses what a job could not import."""

    def persistent_id(self, value: object) -> None:
        if getattr(value, "__module__", None) == "__main__":
            raise pickle.PicklingError(f"{value!r} is of a notebook or a script")


def dumps(value: object) -> bytes:
    """cloudpickle also takes what is defined in a notebook, in a script or in another function."""
    try:
        return bytes(importlib.import_module("cloudpickle").dumps(value))
    except ImportError:
        pass
    try:
        with open(os.devnull, "wb") as nowhere:
            _ByName(nowhere).dump(value)
    except (pickle.PicklingError, AttributeError) as error:
        raise pickle.PicklingError(f"{error}; to send it, run: pip install cloudpickle") from None
    return pickle.dumps(value)


def _own_paths() -> list[str]:
    """Where the caller imports from, beside what is installed."""
    installed = (sys.prefix + os.sep + "lib", sys.base_prefix + os.sep + "lib")
    paths = (os.path.abspath(path) for path in sys.path)
    return [path for path in paths if not path.startswith(installed) and not path.endswith("-packages")]


def _sources(paths: Sequence[str]) -> Iterator[tuple[Path, Path]]:
    """The files of modules from these paths that have been imported, and of those that calls need; each with its name."""
    for name, module in list(sys.modules.items()):
        file = getattr(module, "__dict__", {}).get("__file__")
        if not isinstance(file, str) or not file.endswith(".py") or name.startswith("__"):
            continue
        root = list(Path(file).parents)[name.count(".") + file.endswith("__init__.py") :][:1]
        if root and (str(root[0]) in paths or name.partition(".")[0] in ("berth", "cloudpickle")):
            yield Path(file), Path(file).relative_to(root[0])


def pack(folder: Path, chunks: Sequence[tuple[bool, Sequence[Packed]]], directory: str) -> None:
    """Element N of the array makes the calls of chunk N, in `directory` if its node has that."""
    functions: dict[bytes, int] = {}
    calls = [
        (is_loose, [(number, functions.setdefault(code, len(functions)), given) for number, code, given in own])
        for is_loose, own in chunks
    ]
    paths = _own_paths()
    (folder / "calls").write_bytes(pickle.dumps((sys.version_info[:2], directory, paths, list(functions), calls), 4))
    shutil.copyfile(calling.__file__, folder / "calling.py")
    with zipfile.ZipFile(folder / "code.zip", "w", strict_timestamps=False) as code:
        named = {name: file for file, name in _sources(paths) if file.is_file()}
        # Python finds a package without `__init__.py` only by its entry.
        for package in sorted({parent for name in named for parent in name.parents} - {Path()}):
            code.writestr(zipfile.ZipInfo(f"{package}/"), "")
        for name, file in sorted(named.items()):
            code.write(file, name)

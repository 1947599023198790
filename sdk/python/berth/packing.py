"""The folder that an executor uploads: its calls, the script that runs them, and the caller's own modules."""

from __future__ import annotations

import contextlib
import functools
import importlib
import os
import pickle
import pickletools
import re
import shutil
import sys
from collections.abc import Iterable, Sequence
from importlib.machinery import PathFinder
from pathlib import Path

from . import calling

#: A call's number, its function and its arguments.
Packed = tuple[int, bytes, bytes]
#: Packages within each other that are searched. Links may lead in a circle.
MOST_DEPTH = 8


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


def _modules(paths: Sequence[str]) -> tuple[calling.Modules, calling.Modules]:
    """The caller's own modules that it has imported, and those that calls need and a node may lack."""
    own: calling.Modules = {}
    spare: calling.Modules = {}
    for name, module in list(sys.modules.items()):
        file = getattr(module, "__dict__", {}).get("__file__")
        if not isinstance(file, str) or not file.endswith(".py") or name.startswith("__") or not os.path.isfile(file):
            continue
        folders = [str(folder) for folder in Path(file).parents][file.endswith("__init__.py") :]
        depth, is_needed = name.count("."), name.partition(".")[0] in ("berth", "cloudpickle")
        if depth < len(folders) and (is_needed or folders[depth] in paths):
            (spare if is_needed else own)[name] = (file, Path(file).read_bytes())
            # Packages without an `__init__.py`.
            for up in range(depth):
                spare.setdefault(name.rsplit(".", up + 1)[0], (os.path.join(folders[up], "__init__.py"), b""))
    return own, spare


def _add_later_imports(own: calling.Modules, spare: calling.Modules, pickles: Iterable[bytes], paths: Sequence[str]) -> None:
    """Adds the caller's modules that are not imported yet, but that a call or one of its modules names. None of them is run."""

    @functools.cache
    def entries(folder: str) -> set[str]:
        with contextlib.suppress(OSError):
            return {entry.removesuffix(".py") for entry in os.listdir(folder)}
        return set()

    def add(package: str, folder: str, words: set[str]) -> None:
        for word in (words & entries(folder)) - {"__init__", "__main__"}:
            name, path = f"{package}.{word}".lstrip("."), os.path.join(folder, word)
            file = next(filter(os.path.isfile, (f"{path}/__init__.py", f"{path}.py")), None)
            # Another of that name may come first.
            if not package and (word == "berth" or getattr(PathFinder.find_spec(word), "origin", None) != file):
                continue
            if file and name not in own and name not in sys.modules and os.access(file, os.R_OK):
                own[name] = (file, Path(file).read_bytes())
                waiting.append((name, own[name][1].decode(errors="replace")))
                for up, parent in zip(range(name.count(".")), Path(path).parents):
                    spare.setdefault(name.rsplit(".", up + 1)[0], (str(parent / "__init__.py"), b""))
            if name.count(".") < MOST_DEPTH:
                add(name, path, words)

    waiting = [(name, source.decode(errors="replace")) for name, (_, source) in own.items()]
    waiting += [("", " ".join(text for _, text, _ in pickletools.genops(code) if isinstance(text, str))) for code in pickles]
    while waiting:
        # With the module's own name, relative imports are found too.
        words = set(re.findall(r"[^\W\d]\w*", " ".join(waiting.pop())))
        for path in paths:
            add("", path, words)


def pack(folder: Path, chunks: Sequence[tuple[bool, Sequence[Packed]]], work_dir: str | None) -> None:
    """Element N of the array makes the calls of chunk N. Without `work_dir` they run here, if their node has this directory."""
    functions: dict[bytes, int] = {}
    calls = [
        (is_loose, [(number, functions.setdefault(code, len(functions)), given) for number, code, given in own])
        for is_loose, own in chunks
    ]
    paths, directory = _own_paths(), os.path.abspath(os.path.expanduser(work_dir or "."))
    modules = _modules(paths)
    _add_later_imports(*modules, functions, paths)
    setting = (sys.version_info[:2], directory, work_dir is not None, paths, *modules)
    (folder / "calls").write_bytes(pickle.dumps((setting, list(functions), calls), protocol=4))
    shutil.copyfile(calling.__file__, folder / "calling.py")

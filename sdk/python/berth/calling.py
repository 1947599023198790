"""What an executor's job runs: its calls, from the folder that was uploaded. It is a script, and imports little."""

from __future__ import annotations

import math
import os
import pickle
import sys
import time
from importlib.machinery import ModuleSpec, SourceFileLoader
from importlib.util import spec_from_file_location
from types import CodeType, ModuleType

#: File and source by name.
Modules = dict[str, tuple[str, bytes]]

#: A loose chunk begins no call after so long.
LOOSE_SECONDS = 2.0


class _Copy(SourceFileLoader):
    """A module as it was submitted. It keeps its path, so it finds the files beside it."""

    source = b""

    def get_code(self, _name: str) -> CodeType:
        return compile(self.source, self.path, "exec", dont_inherit=True)


class _Copies:
    def __init__(self, modules: Modules) -> None:
        self._modules = modules

    def find_spec(self, name: str, _path: object = None, _target: object = None) -> ModuleSpec | None:
        if name not in self._modules:
            return None
        loader = _Copy(name, self._modules[name][0])
        loader.source = self._modules[name][1]
        return spec_from_file_location(name, loader.path, loader=loader)


def _dumps(value: object) -> bytes:
    try:
        import cloudpickle  # type: ignore[import-not-found,import-untyped,unused-ignore]
    except ImportError:
        return pickle.dumps(value)
    return bytes(cloudpickle.dumps(value))


def _call(code: bytes, arguments: bytes, python: tuple[int, int]) -> tuple[bytes, str, float]:
    """The result and no text, or the exception and its traceback; and how long the function took."""
    began = time.monotonic()
    try:
        if sys.version_info[:2] != python:
            wanted, own = (".".join(map(str, version[:2])) for version in (python, sys.version_info))
            raise RuntimeError(f"the call is from Python {wanted}, and {sys.executable} is {own}; name one in `python`")
        # Anew for each call, so that none sees what another has changed.
        function, (positional, named) = pickle.loads(code), pickle.loads(arguments)
        inner = getattr(function, "func", function)
        if getattr(inner, "__module__", None) == "__main__":
            # Where a pool of its own processes looks for the script's functions.
            sys.modules["__main__"] = script = ModuleType("__main__")
            vars(script).update(getattr(inner, "__globals__", {}))
        began = time.monotonic()
        value = function(*positional, **named)
        seconds = time.monotonic() - began
        return _dumps(value), "", seconds
    except BaseException as error:  # noqa: BLE001 (the caller gets it)
        seconds = time.monotonic() - began
        import traceback

        told = traceback.format_exc()
        sys.stderr.write(told)
        try:
            return _dumps(error), told, seconds
        except Exception:  # noqa: BLE001 (its text stands for it)
            return b"", told, seconds


def main() -> int:
    folder = os.path.dirname(os.path.abspath(__file__))
    with open(os.path.join(folder, "calls"), "rb") as file:
        (python, directory, is_named, paths, own, spare), functions, chunks = pickle.load(file)
    sys.path[:1] = paths
    sys.meta_path[:] = [_Copies(own), *sys.meta_path, _Copies(spare)]
    if is_named or os.path.isdir(directory):
        os.chdir(directory)
    rank, code = int(os.environ.get("RANK", "0")), 0
    is_loose, calls = chunks[int(os.environ["BERTH_ARRAY_INDEX"])]
    first = time.monotonic()
    for number, function, arguments in calls:
        value, told, seconds = _call(functions[function], arguments, python)
        code |= bool(told)
        # Figures and checkpoints are a job's, so a call that has any shares none.
        is_task = getattr(sys.modules.get("berth.task"), "_task", None) is not None
        if told or rank == 0:
            partial = os.path.join(folder, f"partial-{number}-{rank}")
            with open(partial, "wb") as file:
                pickle.dump((value, told, math.inf if is_task else seconds), file, protocol=4)
            os.replace(partial, os.path.join(folder, f"result-{number}-{rank}"))
        if is_loose and (is_task or time.monotonic() - first > LOOSE_SECONDS):
            break
    if is_loose:
        open(os.path.join(folder, "result-end"), "wb").close()
    return code


if __name__ == "__main__":
    sys.exit(main())

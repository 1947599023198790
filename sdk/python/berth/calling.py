"""What an executor's job runs: its calls, from the folder that was uploaded. It is a script, and imports little."""

from __future__ import annotations

import os
import pickle
import sys
import time
from collections.abc import Callable

#: A loose chunk begins no call after so long.
LOOSE_SECONDS = 2.0


def _dumps(value: object) -> bytes:
    try:
        return pickle.dumps(value)
    except (pickle.PicklingError, AttributeError) as error:
        try:
            import cloudpickle  # type: ignore[import-not-found,import-untyped,unused-ignore]
        except ImportError:
            raise error from None
        return bytes(cloudpickle.dumps(value))


_functions: dict[bytes, Callable[..., object]] = {}


def _call(function: bytes, arguments: bytes, python: tuple[int, int]) -> tuple[bytes, str, float]:
    """The result and no text, or the exception and its traceback; and how long the function took."""
    began = time.monotonic()
    try:
        if sys.version_info[:2] != python:
            wanted, own = (".".join(map(str, version[:2])) for version in (python, sys.version_info))
            raise RuntimeError(f"the call is from Python {wanted}, and {sys.executable} is {own}; name one in `python`")
        if function not in _functions:
            _functions[function] = pickle.loads(function)
        positional, named = pickle.loads(arguments)
        began = time.monotonic()
        return _dumps(_functions[function](*positional, **named)), "", time.monotonic() - began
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
        python, directory, paths, functions, chunks = pickle.load(file)
    # The copy of the code is for nodes that lack the caller's directories.
    sys.path[:] = [*paths, *sys.path[1:], os.path.join(folder, "code.zip")]
    if os.path.isdir(directory):
        os.chdir(directory)
    rank, code = int(os.environ.get("RANK", "0")), 0
    is_loose, calls = chunks[int(os.environ["BERTH_ARRAY_INDEX"])]
    first = time.monotonic()
    for number, function, arguments in calls:
        if is_loose and time.monotonic() - first > LOOSE_SECONDS:
            break
        value, told, seconds = _call(functions[function], arguments, python)
        code |= bool(told)
        if told or rank == 0:
            partial = os.path.join(folder, f"partial-{number}-{rank}")
            with open(partial, "wb") as file:
                pickle.dump((value, told, seconds), file, protocol=4)
            os.replace(partial, os.path.join(folder, f"result-{number}-{rank}"))
    if is_loose:
        open(os.path.join(folder, "result-end"), "wb").close()
    return code


if __name__ == "__main__":
    sys.exit(main())

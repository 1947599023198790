"""What a program has imported by its first step, told to Berth so that a standby can import it for the next attempt.

`watch/berth_standby.py` reads the recipe. Only installed libraries are named in it: the job's own code is always loaded anew.
"""

from __future__ import annotations

import contextlib
import json
import os
import re
import sys
import time
import zlib
from collections.abc import Sequence
from pathlib import Path
from types import FrameType
from typing import Any

#: A program that has used less CPU time by its first step gains too little.
LEAST_SECONDS = 1.0
#: What an agent takes, less the interpreter's path.
MOST_BYTES = 120 << 10
#: Of so many files of its own it is known that they have not changed.
MOST_FILES = 256
#: The values of these stay on the node.
SECRET = re.compile(r"TOKEN(?!IZER)|KEY|SECRET|PASSW|CREDENTIAL|AUTH", re.IGNORECASE)
#: Stands for the agent's data directory, which differs between nodes.
ROOT = "\0"
SPAWNED = "from multiprocessing.spawn import spawn_main"


class _Listener:
    """Notes the imports that lead from one package into another, in their order. The others follow from them."""

    def __init__(self) -> None:
        # What came before is known by less.
        self.names = dict.fromkeys(name for name in list(sys.modules) if name.count(".") < 2)

    def find_spec(self, name: str, _path: object = None, _target: object = None) -> None:
        frame: FrameType | None = sys._getframe(1)
        while frame is not None and frame.f_code.co_name != "<module>":
            frame = frame.f_back
        importer = str(frame.f_globals.get("__name__")) if frame is not None else ""
        # What binds a stream at its import would keep the standby's.
        is_redirected = sys.stdout is not sys.__stdout__ or sys.stderr is not sys.__stderr__
        if importer.partition(".")[0] != name.partition(".")[0] and not is_redirected:
            self.names[name] = None


_listener: _Listener | None = None


def listen() -> None:
    """From now on. Nothing happens outside Berth."""
    global _listener
    if _listener is None and os.environ.get("BERTH_SOCKET"):
        _listener = _Listener()
        sys.meta_path.insert(0, _listener)


def message() -> dict[str, Any] | None:
    """What the agent is told, once; none if there is nothing worth telling."""
    if _listener not in sys.meta_path or _listener is None:
        return None
    sys.meta_path.remove(_listener)
    # A copy of a standby has not seen its libraries being imported.
    recipe = getattr(sys.modules.get("berth_become"), "recipe", None)
    if recipe is None and time.process_time() >= LEAST_SECONDS:
        with contextlib.suppress(OSError, LookupError):
            recipe = json.dumps(_recipe(list(_listener.names)), separators=(",", ":"))
    if recipe is None or len(recipe) > MOST_BYTES:
        return None
    return {"type": "imports", "python": sys.executable, "recipe": recipe}


def _recipe(names: list[str]) -> dict[str, Any]:
    root = str(Path(os.environ["BERTH_TASK_DIR"]).parents[3])
    entries = (os.fsdecode(entry).partition("=") for entry in Path("/proc/self/environ").read_bytes().split(b"\0"))
    first = {name: value for name, _, value in entries if name}
    files = _files()
    ours = [name for name in files if re.match(r"(berth|berth_\w+|sitecustomize)(\.|$)", name)]
    own = {name: file for name, file in files.items() if not _is_installed(file) and name not in ours}
    main = getattr(sys.modules["__main__"], "__file__", None)
    launchers = _launchers()
    modules = [name for name in names if name in files and name not in own and name not in ours and not name.startswith("__")]
    changed = [name for name in {*first, *os.environ} if first.get(name) != os.environ.get(name)]
    return {
        "program": program(_arguments(os.getpid())),
        "launchers": launchers,
        "modules": [*modules, *filter(None, launchers.values())],
        "own": sorted({name.partition(".")[0] for name in own if not name.startswith("__")}),
        "files": {
            os.path.abspath(file).replace(root, ROOT): zlib.crc32(Path(file).read_bytes())
            for file in list(dict.fromkeys([main, *own.values()]))[:MOST_FILES]
            if file and os.path.isfile(file)
        },
        "env": {name: None if SECRET.search(name) else value.replace(root, ROOT) for name, value in first.items()},
        "changed": {name: None if SECRET.search(name) else os.environ.get(name) for name in changed},
        "directory": os.getcwd().replace(root, ROOT),
    }


def _files() -> dict[str, str]:
    found = {name: getattr(module, "__dict__", {}).get("__file__") for name, module in list(sys.modules.items())}
    return {name: file for name, file in found.items() if isinstance(file, str) and os.path.isabs(file)}


def own_code() -> dict[str, int]:
    """Checksums of the modules that are loaded and not installed, by name."""
    own = {name: file for name, file in _files().items() if not _is_installed(file) and not re.match(r"berth|sitecustomize|__mp_", name)}
    files = [(os.path.basename(file) if name == "__main__" else name, Path(file)) for name, file in own.items()]
    return {name: zlib.crc32(file.read_bytes()) for name, file in files[:MOST_FILES] if file.suffix == ".py" and file.is_file()}


def _is_installed(file: str) -> bool:
    standard = os.path.dirname(os.__file__) + os.sep
    return "/site-packages/" in file or "/dist-packages/" in file or file.startswith(standard)


def _arguments(pid: int) -> list[str]:
    return [os.fsdecode(word) for word in Path(f"/proc/{pid}/cmdline").read_bytes().rstrip(b"\0").split(b"\0")]


def program(arguments: Sequence[str]) -> str:
    """The script or module of Python's command line."""
    words = [word for word in arguments[1:] if word != "-u"]
    if words[:1] == ["-c"]:
        return "multiprocessing" if SPAWNED in words[1] else ""
    return words[1] if words[:1] == ["-m"] else os.path.basename(words[0])


def _launchers() -> dict[str, str]:
    """The task's Python programs above this one, each with the module that it runs if that is installed."""
    found = {}
    pid = os.getppid()
    with contextlib.suppress(OSError, IndexError):
        while b"BERTH_TASK_DIR=" in Path(f"/proc/{pid}/environ").read_bytes():
            words = _arguments(pid)
            if os.path.basename(words[0]).startswith("python") and "-I" not in words[:2]:
                found[program(words)] = _entry([word for word in words[1:] if word != "-u"])
            pid = int(Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()[1])
    return found


def _entry(words: list[str]) -> str:
    if words[0] == "-m":
        package = sys.modules.get(words[1].partition(".")[0])
        return words[1] if _is_installed(getattr(package, "__file__", None) or "") else ""
    if os.path.dirname(os.path.realpath(words[0])) != os.path.realpath(os.path.join(sys.prefix, "bin")):
        return ""
    names = re.findall(r"^from ([\w.]+) import", Path(words[0]).read_text(errors="replace"), re.MULTILINE)
    return str(names[-1]) if names else ""

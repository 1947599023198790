"""The imports that a program begins with, told to Berth at its first step so that a standby can make them for the next attempt.

`berth_standby.py` of the hooks reads the recipe. Only installed libraries are named in it: the job's own code is always loaded anew.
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


def message() -> dict[str, Any] | None:
    """What the agent is told; none if there is nothing worth telling."""
    # A copy of a standby has the variables that its libraries have set among its first ones.
    recipe = getattr(sys.modules.get("berth_become"), "recipe", None)
    if recipe is None and time.process_time() >= LEAST_SECONDS:
        with contextlib.suppress(OSError, LookupError):
            recipe = json.dumps(_recipe(), separators=(",", ":"))
    if recipe is None or len(recipe) > MOST_BYTES:
        return None
    return {"type": "imports", "python": sys.executable, "recipe": recipe}


def _recipe() -> dict[str, Any]:
    from .preamble import Preamble, is_standard

    root = str(Path(os.environ["BERTH_TASK_DIR"]).parents[3])
    entries = (os.fsdecode(entry).partition("=") for entry in Path("/proc/self/environ").read_bytes().split(b"\0"))
    first = {name: value for name, _, value in entries if name}
    files = _files()
    ours = [name for name in files if re.match(r"(berth|berth_\w+|sitecustomize)(\.|$)", name)]
    own = {name: file for name, file in files.items() if not _is_installed(file) and name not in ours}
    preamble = Preamble()
    return {
        "program": program(_arguments(os.getpid())),
        "launchers": _launchers(),
        "preamble": preamble.imports,
        "end": preamble.end,
        "packages": sorted(name for name in files if "." not in name and not is_standard(name)),
        "own": sorted({name.partition(".")[0] for name in own if not name.startswith("__")}),
        "files": {file.replace(root, ROOT): checksum for file, checksum in preamble.files.items()},
        "env": {name: None if SECRET.search(name) else value.replace(root, ROOT) for name, value in first.items()},
        "directory": os.getcwd().replace(root, ROOT),
    }


def _files() -> dict[str, str]:
    found = {name: getattr(module, "__dict__", {}).get("__file__") for name, module in list(sys.modules.items())}
    return {name: file for name, file in found.items() if isinstance(file, str) and os.path.isabs(file)}


def own_code() -> dict[str, int]:
    """Checksums of the modules that are loaded and not installed, by name."""
    return {name: zlib.crc32(source) for name, source in own_sources().items()}


def own_sources() -> dict[str, bytes]:
    """The texts of the modules that are loaded and not installed, by name."""
    own = {name: file for name, file in _files().items() if not _is_installed(file) and not re.match(r"berth|sitecustomize|__mp_", name)}
    files = [(os.path.basename(file) if name == "__main__" else name, Path(file)) for name, file in own.items()]
    return {name: file.read_bytes() for name, file in files[:MOST_FILES] if file.suffix == ".py" and file.is_file()}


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

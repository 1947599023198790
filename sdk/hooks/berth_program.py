"""What a proxy and a standby both have to know of a process. It imports nothing that Python has not loaded at its start."""

import os
import sys

SPAWNED = "from multiprocessing.spawn import spawn_main"


def command(arguments: "list[str]") -> "tuple[str | None, str, str, list[str]]":
    """Of Python's command line: how it runs something (none if options stand in the way), what, its name, and `sys.argv`."""
    words = arguments[1:]
    while words[:1] == ["-u"]:
        words = words[1:]
    if len(words) > 1 and words[0] == "-m":
        return "-m", words[1], words[1], ["-m", *words[2:]]
    if len(words) > 1 and words[0] == "-c" and SPAWNED in words[1]:
        return "-c", words[1], "multiprocessing", ["-c", *words[2:]]
    if words and not words[0].startswith("-"):
        return "script", words[0], os.path.basename(words[0]), words
    return None, "", "", words


def surroundings() -> "dict[str, object]":
    """What a copy of a standby cannot change, by the words for it."""
    ours = os.path.dirname(os.path.abspath(__file__))
    return {
        "interpreter": (os.path.realpath(sys.executable), sys.prefix),
        "module path": [entry for entry in sys.path if entry != ours],
        "account": (os.getresuid(), os.getresgid(), sorted(os.getgroups())),
        "set of CPUs": sorted(os.sched_getaffinity(0)),
        "namespace": [os.readlink(f"/proc/self/ns/{kind}") for kind in ("mnt", "net", "pid", "user", "ipc")],
    }

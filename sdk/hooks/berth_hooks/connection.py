"""The process's connection to the agent, which the hooks share with a script that uses the client library itself."""

from __future__ import annotations

import functools
import importlib
import importlib.util
import os
from types import ModuleType

from .client.task import Task

#: What the hooks use of a task beyond its public methods.
SHARED = ("_post_rank", "_announce_pause", "_saved_elsewhere")


@functools.cache
def _library() -> str:
    """The job's own `berth`, unless that is something else, or a release that the hooks cannot speak through."""
    spec = importlib.util.find_spec("berth")
    folders = spec.submodule_search_locations if spec else None
    if any(os.path.exists(os.path.join(folder, "task.py")) for folder in folders or ()):
        kind = importlib.import_module("berth.task").Task
        if all(hasattr(kind, name) for name in SHARED):
            return "berth"
    return f"{__package__}.client"


def module(name: str) -> ModuleType:
    """A module of the client library that has state."""
    return importlib.import_module(f"{_library()}.{name}")


def task() -> Task:
    found: Task = module("task").init()
    return found

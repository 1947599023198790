"""Post-import callbacks. Most Python programs of a task load this at start-up, so it imports nothing that is slow."""

from __future__ import annotations

import sys

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Sequence
    from importlib.machinery import ModuleSpec
    from types import ModuleType
    from typing import Any


class _Finder:
    def __init__(self) -> None:
        self.waiting: dict[str, list[Callable[[ModuleType], None]]] = {}

    def find_spec(self, fullname: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        """The module's own spec, with a loader that calls back. Libraries also ask for specs that they never load."""
        if fullname not in self.waiting:
            return None
        import importlib.util

        callbacks = self.waiting.pop(fullname)
        try:
            spec = importlib.util.find_spec(fullname)
        finally:
            self.waiting[fullname] = callbacks
        if spec is None or spec.loader is None or not hasattr(spec.loader, "exec_module"):
            return spec
        loader: Any = spec.loader
        run = loader.exec_module

        def exec_module(module: ModuleType) -> None:
            run(module)
            # The loader of a zip archive serves many modules.
            for callback in self.waiting.pop(module.__name__, ()):
                callback(module)

        loader.exec_module = exec_module
        return spec


_finder = _Finder()


def after_import(name: str, callback: Callable[[ModuleType], None]) -> None:
    """Calls back with the module, in the order of these calls. It does so at once if a standby has imported the module."""
    if name in sys.modules:
        return callback(sys.modules[name])
    if _finder not in sys.meta_path:
        sys.meta_path.insert(0, _finder)
    return _finder.waiting.setdefault(name, []).append(callback)

"""Post-import hooks. Most Python programs of a task load this at start-up, so it imports nothing that is slow."""

from __future__ import annotations

import sys

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Sequence
    from importlib.machinery import ModuleSpec
    from types import ModuleType
    from typing import Any


class After:
    """Calls a function with a module once that has been imported."""

    def __init__(self, name: str, then: Callable[[ModuleType], None]) -> None:
        self._name = name
        self._then = then
        self._is_waiting = True

    def install(self) -> None:
        """Calls the function at once if a standby has imported the module."""
        if self._name in sys.modules:
            self._call(sys.modules[self._name])
        else:
            sys.meta_path.insert(0, self)

    def _call(self, module: ModuleType) -> None:
        self._is_waiting = False
        try:
            self._then(module)
        except (AttributeError, LookupError, ImportError) as error:
            print(f"berth: the hooks do not support this version of {self._name}: {error!r}", file=sys.stderr)

    def find_spec(self, fullname: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        """The module's own spec, with a loader that calls back. Libraries also ask for specs that they never load."""
        if fullname != self._name or not self._is_waiting:
            return None
        import importlib.util

        self._is_waiting = False
        try:
            spec = importlib.util.find_spec(fullname)
        finally:
            self._is_waiting = True
        if spec is None or spec.loader is None or not hasattr(spec.loader, "exec_module"):
            return spec
        loader: Any = spec.loader
        run = loader.exec_module

        def exec_module(module: ModuleType) -> None:
            run(module)
            # The loader of a zip archive serves many modules.
            if self._is_waiting and module.__name__ == self._name:
                self._call(module)

        loader.exec_module = exec_module
        return spec

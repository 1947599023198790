"""Hooks into frameworks as they are imported, for trainings that know nothing of Berth.

`sitecustomize` beside it installs this in every Python program of a task with BERTH_PROGRESS=auto.
"""

from __future__ import annotations

import importlib.util
import os
import sys
from collections.abc import Sequence
from importlib.abc import MetaPathFinder
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any, Callable

from . import compression, trainers


class After(MetaPathFinder):
    """Does something once a module has been imported."""

    def __init__(self, name: str, then: Callable[[ModuleType], None]) -> None:
        self._name = name
        self._then = then

    def install(self) -> None:
        """At once if a standby has imported the module."""
        if self._name in sys.modules:
            self.call(sys.modules[self._name])
        else:
            sys.meta_path.insert(0, self)

    def call(self, module: ModuleType) -> None:
        """Does it now."""
        try:
            self._then(module)
        except (AttributeError, LookupError) as error:
            print(f"berth: this version of {self._name} reports nothing: {error!r}", file=sys.stderr)

    def find_spec(
        self, fullname: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        """The module's own spec, with a loader that calls back."""
        if fullname != self._name:
            return None
        sys.meta_path.remove(self)
        spec = importlib.util.find_spec(fullname)
        if spec is None or spec.loader is None:
            return spec
        loader: Any = spec.loader
        run = loader.exec_module

        def exec_module(module: ModuleType) -> None:
            run(module)
            self.call(module)

        loader.exec_module = exec_module
        return spec


def install(environ: os._Environ[str] = os.environ) -> None:
    """Waits for a framework to be imported."""
    if not environ.get("BERTH_SOCKET"):
        return
    After("torch.nn.parallel.distributed", compression.hook).install()
    if environ.get("BERTH_PROGRESS") != "auto":
        return
    if "BERTH_LAUNCHER_GRACE" in environ:
        from . import launching

        launching.install(environ)
    for hook in (
        After("torch.optim.optimizer", trainers.hook_torch),
        After("transformers.trainer", trainers.hook_transformers),
        After("lightning.pytorch.trainer.trainer", trainers.hook_lightning),
        After("pytorch_lightning.trainer.trainer", trainers.hook_lightning),
        After("accelerate.accelerator", trainers.hook_accelerate),
    ):
        hook.install()

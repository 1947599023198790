"""Renames an attribute throughout the frameworks that are imported, as a new release might. They go on working, and the old name is gone."""

from __future__ import annotations

import gc
import sys
import types

PACKAGES = ("torch", "transformers", "accelerate", "lightning", "lightning_fabric", "pytorch_lightning")


def _is_of_framework(module):
    return isinstance(module, str) and module.partition(".")[0] in PACKAGES


def _names(code):
    yield from code.co_names
    for constant in code.co_consts:
        yield from _names(constant) if isinstance(constant, types.CodeType) else [constant] * isinstance(constant, str)


def _renamed(code, old, new):
    def change(item):
        return _renamed(item, old, new) if isinstance(item, types.CodeType) else new if isinstance(item, str) and item == old else item

    return code.replace(co_names=tuple(map(change, code.co_names)), co_consts=tuple(map(change, code.co_consts)))


class Frameworks:
    """Finds their functions, classes and modules once."""

    def __init__(self):
        objects = gc.get_objects()
        functions = (one for one in objects if type(one) is types.FunctionType and _is_of_framework(one.__globals__.get("__name__")))
        self.functions = [(function, set(_names(function.__code__))) for function in functions]
        self.owners = [one for one in objects if issubclass(type(one), type) and _is_of_framework(vars(one).get("__module__"))]
        self.owners += [module for name, module in sys.modules.items() if _is_of_framework(name) and isinstance(module, types.ModuleType)]

    def rename(self, old):
        new = f"{old}_renamed"
        for function, names in self.functions:
            if old in names:
                function.__code__ = _renamed(function.__code__, old, new)
        for owner in self.owners:
            if old in vars(owner):
                setattr(owner, new, vars(owner)[old])
                delattr(owner, old)

"""The imports with which a program begins. Only these mean the same in a standby: any other statement may prepare a library."""

from __future__ import annotations

import ast
import importlib.util
import os
import sys
import zlib
from pathlib import Path

#: Packages whose import is known to leave the choice of a device for later, and to survive a fork.
KNOWN = ("accelerate", "lightning", "numpy", "pytorch_lightning", "scipy", "sklearn", "torch", "torchmetrics", "tqdm", "transformers", "yaml")
#: Further ones that the job vouches for, with commas between them.
PACKAGES = "BERTH_STANDBY_PACKAGES"


class _End(Exception):
    """Says what ends the preamble."""


def is_standard(name: str) -> bool:
    """True for a loaded module of Python's own library."""
    file = getattr(sys.modules.get(name), "__dict__", {}).get("__file__") or ""
    return name in sys.builtin_module_names or (file.startswith(os.path.dirname(os.__file__) + os.sep) and "-packages/" not in file)


class Preamble:
    """Of the running program, through the modules that it begins with."""

    def __init__(self) -> None:
        #: Each module, with the names that are taken from it.
        self.imports: list[tuple[str, list[str]]] = []
        #: Checksums of the sources that were read.
        self.files: dict[str, int] = {}
        #: What comes after the imports.
        self.end = "its end"
        self._known = {*KNOWN, *os.environ.get(PACKAGES, "").replace(",", " ").split()}
        try:
            if package := getattr(sys.modules["__main__"], "__package__", None):
                self._import(package, [])
            self._read("__main__")
        except _End as end:
            self.end = str(end)

    def _import(self, name: str, names: list[str]) -> None:
        parts = name.split(".")
        if parts[0] == "berth":
            return
        is_installed = "-packages/" in (getattr(sys.modules.get(parts[0]), "__file__", None) or "")
        if is_standard(parts[0]) or (is_installed and parts[0] in self._known):
            self.imports.append((name, names))
            return
        if is_installed:
            raise _End(f"the import of {parts[0]}, which is not in {PACKAGES}")
        for depth in range(len(parts)):
            self._read(".".join(parts[: depth + 1]))
        for inner in names:
            if f"{name}.{inner}" in sys.modules:
                self._read(f"{name}.{inner}")

    def _read(self, name: str) -> None:
        fields = getattr(sys.modules.get(name), "__dict__", {})
        file = os.path.abspath(fields["__file__"]) if fields.get("__file__") else ""
        if file in self.files or (not file and "__path__" in fields):
            return
        try:
            source = Path(file).read_bytes()
            self.files[file] = zlib.crc32(source)
            for statement in ast.parse(source).body:
                if isinstance(statement, ast.Import):
                    for alias in statement.names:
                        self._import(alias.name, [])
                elif isinstance(statement, ast.ImportFrom):
                    module = importlib.util.resolve_name("." * statement.level + (statement.module or ""), fields.get("__package__"))
                    self._import(module, [alias.name for alias in statement.names])
                elif not _is_inert(statement):
                    raise _End(f"line {statement.lineno} of {os.path.basename(file)}")
        except (OSError, ValueError, SyntaxError, ImportError):
            raise _End(f"the module {name}, whose source cannot be read") from None


def _is_inert(statement: ast.stmt) -> bool:
    """A docstring, a constant, or a function whose definition calls nothing."""
    if isinstance(statement, ast.FunctionDef):
        head = [*ast.walk(statement.args), *(ast.walk(statement.returns) if statement.returns else [])]
        return not statement.decorator_list and not any(isinstance(node, ast.Call) for node in head)
    is_named = isinstance(statement, ast.Assign) and all(isinstance(target, ast.Name) for target in statement.targets)
    return (is_named or isinstance(statement, ast.Expr)) and isinstance(getattr(statement, "value", None), ast.Constant)

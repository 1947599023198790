"""Checks what a hook relies on, before it patches anything.

A need is a dotted name in the module that is patched, or in another as `MODULE:NAME`.

    Trainer.train               it exists
    Trainer.train(self, path)   it is a function whose first parameters have these names
    Trainer()._step             the methods of the class use this attribute of its instances
"""

from __future__ import annotations

import sys
from types import CodeType, ModuleType

from .hook import release

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence
    from typing import Any


class Tested:
    """The releases on which a hook that alters a framework's state was tested.

    Names do not show what a framework does with them. So a later release fits only if the lines of `modules` that have one of `words`
    are those of the newest tested one, whose checksum is given.
    """

    def __init__(self, oldest: tuple[int, int], newest: tuple[int, int], modules: Sequence[str], words: Sequence[str], checksum: int) -> None:
        self.oldest, self.newest, self.modules, self.words, self.checksum = oldest, newest, modules, words, checksum
        self.package = modules[0].partition(".")[0]

    def current_checksum(self) -> int:
        """Without comments and layout. The two packages of Lightning have the same."""
        import inspect
        import re
        import zlib

        uses = re.compile(rf"\b({'|'.join(self.words)})\b")
        lines = (line.partition("#")[0] for name in self.modules for line in inspect.getsource(sys.modules[name]).splitlines())
        code = ("".join(line.split()) for line in lines if uses.search(line) and "import " not in line and "`" not in line)
        return zlib.crc32("\n".join(code).encode())

    def find_problem(self) -> str:
        found = release(self.package)
        if self.oldest <= found <= self.newest or (found > self.newest and self.current_checksum() == self.checksum):
            return ""
        oldest, newest = (".".join(map(str, one)) for one in (self.oldest, self.newest))
        return f"{_named(self.package)} works differently from the tested releases, {oldest} to {newest}"


def find_problem(module: ModuleType, needs: Sequence[str], tested: Sequence[Tested]) -> str:
    """Why the hook does not fit; empty if it does."""
    for need in needs:
        home, _, name = need.rpartition(":")
        home = home or module.__name__
        if not _is_met(sys.modules.get(home), name):
            return f"{_named(home.partition('.')[0])} has no {home}.{name}"
    return next(filter(None, (releases.find_problem() for releases in tested)), "")


def _named(package: str) -> str:
    return f"{package} {'.'.join(map(str, release(package)))}".strip()


def _is_met(found: Any, need: str) -> bool:
    path, _, attribute = need.partition("().")
    path, _, parameters = path.rstrip(")").partition("(")
    for name in path.split("."):
        found = getattr(found, name, None)
    if found is None:
        return False
    if attribute:
        return any(attribute in code.co_names for kind in found.__mro__ for member in vars(kind).values() for code in _codes(member))
    if parameters:
        import inspect

        names = parameters.split(", ")
        return list(inspect.signature(found).parameters)[: len(names)] == names
    return True


def _codes(member: Any) -> Iterator[CodeType]:
    """The code of a method or a property, and that which its decorators wrap."""
    member = member.fget if isinstance(member, property) else member
    while isinstance(getattr(member, "__code__", None), CodeType):
        yield member.__code__
        member = getattr(member, "__wrapped__", None)

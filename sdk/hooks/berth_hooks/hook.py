"""The interface of all hooks: each declares what it relies on, and is on only while all of that is there.

    RESUME = Hook("resuming of Example's trainer")

    @RESUME.patches("example.trainer", needs=["Trainer._load(self, path)", "Trainer()._step"])
    def _hook_trainer(module):
        RESUME.replace(module.Trainer, "_load", ...)

Most Python programs of a task load this at start-up, on Python 3.7 or newer, so it imports nothing that is slow.
"""

from __future__ import annotations

import os
import sys

from .after import after_import

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Sequence
    from types import ModuleType
    from typing import Any

    from .needs import Tested

    Patch = Callable[[Any], None]

_ABSENT = object()
#: The agent answers at once unless it is being restarted.
AGENT_SECONDS = 2.0


def release(package: str) -> tuple[int, ...]:
    """The major and minor version of a package that is imported; empty if it has none."""
    version = getattr(sys.modules.get(package), "__version__", "")
    # Lightning 2.2 has a module of that name.
    numbers = str(getattr(version, "version", version)).split(".")[:2]
    return tuple(int(number) for number in numbers if number.isdecimal())


class Part:
    """What a hook does to one module. `needs.py` has the notation of `needs`, and explains `tested`."""

    def __init__(self, module: str, patch: Patch, needs: Sequence[str], tested: Sequence[Tested], when: Callable[[], bool]) -> None:
        self.module, self.patch, self.needs, self.tested, self.when = module, patch, needs, tested, when


class Hook:
    """One feature, named as users read it. If one of its parts does not fit, all are undone."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.parts: list[Part] = []
        #: Why it is off; empty while it is on.
        self.problem = ""
        self.on_switch_off: list[Callable[[], object]] = []
        #: Each with its owner, its name, what the owner had before, and what it got.
        self.replaced: list[tuple[Any, str, object, object]] = []
        HOOKS.append(self)

    def patches(
        self, module: str, needs: Sequence[str] = (), tested: Sequence[Tested] = (), when: Callable[[], bool] = lambda: True
    ) -> Callable[[Patch], Patch]:
        """Declares a function that gets the module once that is imported. Where `when` is false, there is nothing to do."""

        def declare(patch: Patch) -> Patch:
            self.parts.append(Part(module, patch, needs, tested, when))
            return patch

        return declare

    def install(self) -> None:
        """Waits for its modules to be imported."""
        import functools

        for part in self.parts:
            after_import(part.module, functools.partial(self._apply, part))

    def replace(self, owner: Any, name: str, value: object) -> None:
        """Sets an attribute of a class or a module, until the hook is switched off."""
        before = vars(owner).get(name, _ABSENT)
        setattr(owner, name, value)
        self.replaced.append((owner, name, before, value))

    def switch_off(self, problem: str, *, is_announced: bool = True) -> None:
        """Undoes the patches, and says so in the log and to `berth job`."""
        if self.problem:
            return
        self.problem = problem
        while self.replaced:
            owner, name, before, value = self.replaced.pop()
            if vars(owner).get(name) is not value:
                continue  # another library has wrapped it since
            if before is _ABSENT:
                delattr(owner, name)
            else:
                setattr(owner, name, before)
        if is_announced:
            _announce(f"{self.name}, since {problem}")
        for follow in self.on_switch_off:
            follow()

    def _apply(self, part: Part, module: ModuleType) -> None:
        from .needs import find_problem

        try:
            if self.problem or not part.when():
                return
            problem = find_problem(module, part.needs, part.tested)
            if not problem:
                return part.patch(module)
        except Exception as error:  # noqa: BLE001 - whatever it is, the import must succeed
            problem = f"it does not fit {part.module}: {error!r}"
        return self.switch_off(problem)


#: All that this process has loaded.
HOOKS: list[Hook] = []


def _announce(text: str) -> None:
    """On a connection of its own, since the process may be no rank, and may never report anything else."""
    import contextlib
    import json
    import socket

    # A loader's workers and the other ranks would only repeat it.
    is_child = "multiprocessing" in sys.modules and sys.modules["multiprocessing"].current_process().daemon
    if not is_child and os.environ.get("RANK", "0") == "0":
        with contextlib.suppress(OSError):
            os.write(2, f"berth: a Python hook is off: {text}\n".encode())
    messages = ({"type": "hello", "version": 1}, {"type": "hook_disabled", "text": text})
    with contextlib.suppress(OSError, KeyError), socket.socket(socket.AF_UNIX) as agent:
        agent.settimeout(AGENT_SECONDS)
        agent.connect(os.environ["BERTH_SOCKET"])
        agent.sendall("".join(json.dumps(message) + "\n" for message in messages).encode())
        # The agent finds the task by this process, which must still be there.
        agent.recv(1)

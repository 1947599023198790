"""What the hooks know of this process, and how they run beside a script without touching it.

A wrapper calls the original with its arguments, and returns its result. `torch.compile` traces straight through to the original, and
never compiles the hooks' own code. An error in that code turns the timing off, and never reaches the script.
"""

from __future__ import annotations

import functools
import sys
import traceback
from types import CodeType, FrameType
from typing import Any, Callable

from ..hook import Hook
from ..reporter import Reporter
from .rank_monitor import RankMonitor
from .step_timer import StepTimer


class CompiledStep:
    """Compiled code sets this after its graph, and the next hook counts the step. Unlike a counter, it needs no guard."""

    is_done = False


reporter = Reporter()
timer = StepTimer()
monitor = RankMonitor(timer, reporter.flush)
compiled_step = CompiledStep()
#: Code that `torch.compile` must run as it is.
_uncompiled: list[CodeType] = []
# PyTorch's own take the place of these.
is_compiling: Callable[[], bool] = lambda: False
set_eval_frame: Callable[[Any], Any] = lambda _: None


def guarded(function: Callable[..., Any], *args: Any) -> Any:
    """Runs the hooks' own code."""
    compiler = set_eval_frame(None)
    try:
        if compiled_step.is_done:
            compiled_step.is_done = False
            reporter.stepped(compiled_step, (), {})
        return function(*args)
    except Exception as error:
        if _is_from_signal_handler(error):
            raise
        monitor.fail(error)
        return None
    finally:
        set_eval_frame(compiler)


def _is_from_signal_handler(error: Exception) -> bool:
    """The script's handler may interrupt a hook and raise, which must reach the script. A handler is given a frame."""
    for frame, _ in traceback.walk_tb(error.__traceback__):
        for value in frame.f_locals.values():
            if any(isinstance(item, FrameType) for item in (value if type(value) is tuple else (value,))):
                return True
    return False


def observe(hook: Hook, owner: Any, name: str, before: Callable[..., Any], after: Callable[[Any, Any], None] | None = None) -> None:
    """Calls `before` with the arguments and, unless it returns none, `after` with that and the result."""
    original = getattr(owner, name)

    def function(*args: Any, **kwargs: Any) -> Any:
        if is_compiling():
            return original(*args, **kwargs)
        token, result = guarded(before, args, kwargs), None
        try:
            result = original(*args, **kwargs)
            return result
        finally:
            if token is not None and after is not None:
                guarded(after, token, result)

    def method(self: Any, *args: Any, **kwargs: Any) -> Any:
        if is_compiling():
            return original(self, *args, **kwargs)
        token, result = guarded(before, (self, *args), kwargs), None
        try:
            result = original(self, *args, **kwargs)
            return result
        finally:
            if token is not None and after is not None:
                guarded(after, token, result)

    # A native method looks for an override in Python, unless its caller has its name and its `self`.
    method.__code__ = method.__code__.replace(co_name=name)
    wrapper: Any = method if isinstance(owner, type) else function
    never_compile(wrapper)
    hook.replace(owner, name, functools.wraps(original)(wrapper))


def never_compile(*functions: Callable[..., object]) -> None:
    """Takes effect once the compiler is imported, and this is called again."""
    _uncompiled.extend(function.__code__ for function in functions)
    skip = getattr(sys.modules.get("torch._dynamo.eval_frame"), "skip_code", None)
    while skip is not None and _uncompiled:
        skip(_uncompiled.pop())


def reset_after_fork() -> None:
    """A forked process has none of its parent's threads. It may become a rank of its own."""
    global timer, monitor
    parents = monitor
    parents.remove_forward_hook()
    timer = StepTimer()
    monitor = RankMonitor(timer, reporter.flush)
    monitor.compiles, monitor.failure = parents.compiles, parents.failure

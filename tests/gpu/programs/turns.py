"""Measures what the hooks add to a step, by taking them out and putting them back in turns. Whole runs differ by more than that."""

from __future__ import annotations

import os
import socket
import statistics
import sys
import threading
import time
from collections.abc import Callable

TURN = 10


def install_hooks() -> None:
    """Before PyTorch is imported, with an agent's socket that only reads."""
    os.environ.update(BERTH_SOCKET=f"task-{os.getpid()}.sock", BERTH_TASK_DIR=".", BERTH_PROGRESS="auto")
    listener = socket.socket(socket.AF_UNIX)
    listener.bind(os.environ["BERTH_SOCKET"])
    listener.listen()

    def drain() -> None:
        while True:
            threading.Thread(target=listener.accept()[0].makefile().read, daemon=True).start()

    threading.Thread(target=drain, daemon=True).start()
    import berth_hooks

    berth_hooks.install()


def _background_seconds() -> float:
    threads = (thread for thread in threading.enumerate() if thread.name in ("berth-monitor", "berth-channel"))
    return sum(time.clock_gettime(time.pthread_getcpuclockid(thread.ident or 0)) for thread in threads)


def measure(step: Callable[[], object], steps: int, clock: Callable[[], float]) -> tuple[float, float]:
    """The seconds of a step without the hooks, and what they add: the difference of the medians, plus all the time of their threads."""
    from berth_hooks.hook import HOOKS

    assert not any(hook.problem for hook in HOOKS)
    patches = [patch for hook in HOOKS for patch in hook.replaced if callable(patch[2])]
    step_hooks = sys.modules["torch.optim.optimizer"]._global_optimizer_post_hooks
    all_step_hooks = dict(step_hooks)
    seconds: dict[bool, list[float]] = {True: [], False: []}
    for _ in range(2 * TURN):
        step()
    background = _background_seconds()
    # It ends with the hooks in place.
    for turn in range(steps // TURN // 2 * 2):
        is_hooked = turn % 2 == 1
        for owner, name, original, hooked in patches:
            setattr(owner, name, hooked if is_hooked else original)
        step_hooks.clear()
        step_hooks.update(all_step_hooks if is_hooked else {})
        for _ in range(TURN):
            began = clock()
            step()
            seconds[is_hooked].append(clock() - began)
    plain = statistics.median(seconds[False])
    return plain, statistics.median(seconds[True]) - plain + (_background_seconds() - background) / steps

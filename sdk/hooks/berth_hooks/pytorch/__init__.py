"""Hooks in PyTorch and DeepSpeed that count and time the steps of every rank. They only look, and change nothing."""

from __future__ import annotations

import os

from . import observer, steps, timing


def install() -> None:
    """Waits for PyTorch to be imported."""
    observer.reporter.on_step = lambda: observer.guarded(steps.end_step)
    observer.reporter.on_pause = lambda: observer.timer.skip_step()
    os.register_at_fork(after_in_child=observer.reset_after_fork)
    for hook in (steps.STEPS, steps.EMPTY_STEP, timing.TIMING, timing.NUMBERING, timing.FSDP):
        hook.install()

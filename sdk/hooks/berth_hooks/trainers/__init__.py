"""Hooks in Transformers, Lightning and Accelerate: they report steps, and with `checkpoint.watch` save on request."""

from __future__ import annotations

import os

from ..checkpoints.pattern import WATCH
from . import accelerate, lightning, loss, position_accelerate, position_lightning, transformers


def install() -> None:
    """Waits for a framework to be imported."""
    hooks = [transformers.TRAINER, lightning.LIGHTNING]
    if os.environ.get(WATCH):
        hooks += [position_accelerate.POSITION, accelerate.ACCELERATE, position_accelerate.TRAINER_POSITION, loss.LOSS, position_lightning.POSITION]
    for hook in hooks:
        hook.install()

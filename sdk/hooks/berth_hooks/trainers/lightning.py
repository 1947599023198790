"""Has Lightning's `Trainer` report its steps, and save on request."""

from __future__ import annotations

import functools
import importlib
import sys
from pathlib import Path
from types import ModuleType
from typing import Any

from ..checkpoints.pattern import Pattern
from ..client.agreement import Agreement, end_together
from ..hook import Hook
from ..pytorch.observer import reporter
from . import position_lightning
from .requests import offer_saves

LIGHTNING = Hook("steps of Lightning's Trainer")


@LIGHTNING.patches("lightning.pytorch.trainer.trainer", needs=["Trainer.global_step"])
@LIGHTNING.patches("pytorch_lightning.trainer.trainer", needs=["Trainer.global_step"])
def _add_callback(trainer: ModuleType) -> None:
    """Gives every `Trainer` a callback."""
    init, package = trainer.Trainer.__init__, trainer.__name__.split(".trainer", 1)[0]

    @functools.wraps(init)
    def with_callback(self: Any, *args: Any, **kwargs: Any) -> None:
        init(self, *args, **kwargs)
        self.callbacks.append(_lightning_callback(package))

    LIGHTNING.replace(trainer.Trainer, "__init__", with_callback)


def _lightning_callback(package: str) -> object:
    callbacks = importlib.import_module(f"{package}.callbacks")

    class Berth(position_lightning.KeepsPosition, callbacks.Callback):  # type: ignore[name-defined, misc]
        agreement: Agreement | None = None
        step = 0
        has_stepped = has_validated = asked = False
        # Lightning passes over these. Calling the empty ones of `Callback` costs a step more than all that is done here.
        on_train_batch_start = on_before_zero_grad = on_before_backward = on_after_backward = on_before_optimizer_step = None

        def __reduce__(self) -> tuple[object, ...]:
            # `ddp_spawn` pickles the trainer.
            return _lightning_callback, (package,)

        def on_train_start(self, trainer: Any, _module: object) -> None:
            self.agreement, self.step = offer_saves() if position_lightning.followed(trainer) else None, trainer.global_step
            self.restore_random(trainer)

        def on_validation_end(self, *_args: object) -> None:
            self.has_validated = True

        def on_train_batch_end(self, trainer: Any, _module: object, outputs: Any, *_rest: object) -> None:
            before, self.step = self.step, trainer.global_step
            if self.step == before:
                return  # gradients are being accumulated, which no checkpoint holds
            reporter.told(self.step, outputs.get("loss") if isinstance(outputs, dict) else outputs)
            self.has_stepped, self.has_validated = True, False

        def berth_between_batches(self, trainer: Any) -> None:
            has_stepped, self.has_stepped, was_asked, agreement = self.has_stepped, False, self.asked, self.agreement
            if not has_stepped or agreement is None:
                return
            self.asked = was_asked or agreement.is_due() and agreement.meet(trainer.world_size, trainer.strategy.root_device)
            # A resume from an epoch's last batch leaves out work of its end, and one from a validation shifts the logger's steps.
            is_last = trainer.is_last_batch or trainer.should_stop or self.step == trainer.max_steps
            if self.asked and not is_last and (was_asked or not self.has_validated):
                self.asked = False
                _save_lightning(trainer)

    return Berth()


def _save_lightning(trainer: Any) -> None:
    path = trainer.strategy.broadcast(lightning_path(trainer, Pattern.of_job()))
    if path is None:
        print("berth: no checkpoint is saved: checkpoint.watch matches no name that Lightning uses", file=sys.stderr)
    else:
        reporter.pause()
        reporter.answer()
        # With `save_last="link"`, it would be written into the checkpoint that the link leads to.
        if trainer.is_global_zero and path.is_symlink():
            path.unlink()
        trainer.save_checkpoint(path)
    end_together(reporter.saved(), trainer.world_size, trainer.strategy.root_device)


def lightning_path(trainer: Any, pattern: Pattern) -> Path | None:
    """Where both the script and Berth look for a checkpoint."""
    name = f"epoch={trainer.current_epoch}-step={trainer.global_step}"
    savers = [saver for saver in trainer.checkpoint_callbacks if getattr(saver, "dirpath", None)]
    places = [Path(saver.last_model_path or f"{saver.dirpath}/last.ckpt") for saver in savers if saver.save_last]
    places += [Path(saver.dirpath, f"{name}.ckpt") for saver in savers]
    places.append(pattern.base / pattern.rest.replace("*", name))
    return next((place for place in places if pattern.matches(place)), None)

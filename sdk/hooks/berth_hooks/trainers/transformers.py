"""Has Transformers' `Trainer` report its steps, and save on request."""

from __future__ import annotations

from types import ModuleType
from typing import Any

from ..client.agreement import Agreement, end_together
from ..hook import Hook
from ..pytorch.observer import reporter
from . import position_accelerate
from .requests import offer_saves

TRAINER = Hook("steps and saves on request of Transformers' Trainer")


@TRAINER.patches("transformers.trainer", needs=["DEFAULT_CALLBACKS", "TrainerCallback.on_step_end", "TrainerCallback.on_save"])
def _add_callback(trainer: ModuleType) -> None:
    """Gives every `Trainer` a callback."""

    class Berth(trainer.TrainerCallback):  # type: ignore[name-defined, misc]
        agreement: Agreement | None = None
        asked = deferred = False

        def on_train_begin(self, args: Any, *_args: object, **_rest: object) -> None:
            position_accelerate.resume_trainer()
            is_resumable = not (args.ignore_data_skip or getattr(args, "save_only_model", False))
            self.agreement = offer_saves() if is_resumable else None

        def on_step_end(self, args: Any, state: Any, control: Any, **_rest: object) -> None:
            last = state.log_history[-1] if state.log_history else {}
            reporter.told(state.global_step, last.get("loss"))
            if self.deferred or self.agreement and self.agreement.is_due() and self.agreement.meet(args.world_size, args.device):
                # A resume from an epoch's last step would leave out that epoch's evaluation.
                self.deferred = control.should_training_stop or not self.deferred and float(state.epoch).is_integer()
                if not self.deferred:
                    self.asked = control.should_save = True
                    reporter.answer()
            if control.should_save or control.should_evaluate:
                reporter.pause()

        def on_evaluate(self, _args: Any, _state: Any, control: Any, **_rest: object) -> None:
            if not control.should_save:
                reporter.resume()

        def on_save(self, args: Any, *_args: object, **_rest: object) -> None:
            reporter.resume()
            if self.asked:
                self.asked = False
                end_together(reporter.saved(), args.world_size, args.device)

    trainer.DEFAULT_CALLBACKS.append(Berth)

"""Keeps the loss that Transformers' `Trainer` has summed in its checkpoints, so that a resumed run logs what an unbroken one does."""

from __future__ import annotations

import functools
from types import ModuleType
from typing import Any

from ..hook import Hook, release
from ..needs import Tested

LOSS = Hook("the logged loss of a resumed Trainer")

SUMS = ("_tr_loss", "_total_loss_scalar", "_globalstep_last_logged")
TESTED = Tested((5, 3), (5, 27), ["transformers.trainer"], [*SUMS, "_initial_global_step", "on_train_begin"], 0xFA651347)

_is_on = False


def state_of(trainer: Any) -> dict[str, object]:
    """What a checkpoint keeps."""
    if not _is_on or LOSS.problem:
        return {}
    sums = [float(trainer._tr_loss), trainer._total_loss_scalar, trainer._globalstep_last_logged]
    return {"loss": sums, "loss_since": _first_step(trainer)}


def _first_step(trainer: Any) -> int:
    """Of the sum. Each call of `train` makes a new state."""
    state, since = getattr(trainer, "berth_loss_since", (None, 0))
    return since if state is trainer.state else 0


def restore(trainer: Any, saved: dict[str, Any]) -> None:
    """At the beginning of a resumed training."""
    trainer.berth_loss_since = (trainer.state, trainer.state.global_step)
    if _is_on and not LOSS.problem and saved.get("loss"):
        unlogged, trainer._total_loss_scalar, trainer._globalstep_last_logged = saved["loss"]
        trainer._tr_loss += unlogged
        trainer.berth_loss_since = (trainer.state, saved.get("loss_since", 0))


# Earlier releases keep the sum in a local variable.
@LOSS.patches("transformers.trainer", [f"Trainer().{name}" for name in SUMS], [TESTED], when=lambda: release("transformers") >= (5, 3))
def _allow(_module: ModuleType) -> None:
    global _is_on
    _is_on = True


@LOSS.patches("transformers.trainer", ["Trainer._finalize_training", "Trainer()._initial_global_step"], when=lambda: release("transformers") >= (5, 19))
def _hook_mean(module: ModuleType) -> None:
    """`train_loss` is the sum over the steps since the resume, which also give the throughput. So the sum is scaled to those."""
    finalize = module.Trainer._finalize_training

    @functools.wraps(finalize)
    def finalized(self: Any, *args: Any, **kwargs: Any) -> object:
        step, since = self.state.global_step, _first_step(self)
        if hasattr(self, "berth_loss_since") and since != self._initial_global_step:
            mean = (self._total_loss_scalar + self._tr_loss.item()) / (step - since)
            self._total_loss_scalar = mean * max(step - self._initial_global_step, 0.001)
            self._tr_loss.zero_()
        return finalize(self, *args, **kwargs)

    LOSS.replace(module.Trainer, "_finalize_training", finalized)

"""Hooks in PyTorch, Transformers, Lightning and Accelerate: they report steps, and with `checkpoint.watch` save on request."""

from __future__ import annotations

import contextlib
import functools
import importlib
import os
import re
import sys
import weakref
from collections.abc import Iterator
from pathlib import Path
from types import ModuleType
from typing import Any

from .agreement import Agreement
from .pattern import SAVED_STEP, SAVING, WATCH, Pattern
from .reporter import Reporter

_reporter = Reporter()


def _agreement() -> Agreement | None:
    """None if nobody would register the checkpoint."""
    return Agreement(_reporter.is_asked) if os.environ.get(WATCH) else None


def hook_torch(optimizer: ModuleType) -> None:
    """Counts the steps of optimizers."""
    # PyTorch has it since 2.0.
    register = getattr(optimizer, "register_optimizer_step_post_hook", None)
    if register is not None:
        # `torch.compile` would trace the count, and compile the step anew for each value. Unlike `torch.compiler.disable`, this
        # imports nothing until it is called.
        untraced = getattr(sys.modules["torch"], "_disable_dynamo", lambda function: function)
        register(untraced(_stepped))


def _stepped(optimizer: object, args: object, kwargs: object) -> None:
    _reporter.stepped(optimizer, args, kwargs)


def hook_transformers(trainer: ModuleType) -> None:
    """Gives every `Trainer` a callback."""

    class Berth(trainer.TrainerCallback):  # type: ignore[name-defined, misc]
        agreement: Agreement | None = None
        asked = False

        def on_train_begin(self, *_args: object, **_rest: object) -> None:
            self.agreement = _agreement()

        def on_step_end(self, args: Any, state: Any, control: Any, **_rest: object) -> None:
            last = state.log_history[-1] if state.log_history else {}
            _reporter.told(state.global_step, last.get("loss"))
            if self.agreement and self.agreement.is_due() and self.agreement.meet(args.world_size, args.device):
                self.asked = control.should_save = True
            if control.should_save or control.should_evaluate:
                _reporter.pause()

        def on_save(self, *_args: object, **_rest: object) -> None:
            if self.asked:
                self.asked = False
                _reporter.saved()

    trainer.DEFAULT_CALLBACKS.append(Berth)


def hook_lightning(trainer: ModuleType) -> None:
    """Gives every `Trainer` a callback."""
    init = trainer.Trainer.__init__

    @functools.wraps(init)
    def with_callback(self: Any, *args: Any, **kwargs: Any) -> None:
        init(self, *args, **kwargs)
        self.callbacks.append(_lightning_callback(trainer.__name__.split(".trainer", 1)[0]))

    trainer.Trainer.__init__ = with_callback


def _lightning_callback(package: str) -> object:
    callbacks = importlib.import_module(f"{package}.callbacks")

    class Berth(callbacks.Callback):  # type: ignore[name-defined, misc]
        agreement: Agreement | None = None
        step = 0
        # Lightning passes over these. Calling the empty ones of `Callback` costs a step more than all that is done here.
        on_train_batch_start = on_before_zero_grad = on_before_backward = on_after_backward = on_before_optimizer_step = None

        def __reduce__(self) -> tuple[object, ...]:
            # `ddp_spawn` pickles the trainer.
            return _lightning_callback, (package,)

        def on_train_start(self, trainer: Any, _module: object) -> None:
            self.agreement, self.step = _agreement(), trainer.global_step

        def on_train_batch_end(self, trainer: Any, _module: object, outputs: Any, *_rest: object) -> None:
            before, self.step = self.step, trainer.global_step
            if self.step == before:
                return  # gradients are being accumulated, which no checkpoint holds
            _reporter.told(self.step, outputs.get("loss") if isinstance(outputs, dict) else outputs)
            agreement = self.agreement
            if agreement and agreement.is_due() and agreement.meet(trainer.world_size, trainer.strategy.root_device):
                _save_lightning(trainer)

    return Berth()


def _save_lightning(trainer: Any) -> None:
    path = trainer.strategy.broadcast(lightning_path(trainer, Pattern.of_job()))
    if path is None:
        print("berth: no checkpoint is saved: checkpoint.watch matches no name that Lightning uses", file=sys.stderr)
    else:
        _reporter.pause()
        # With `save_last="link"`, it would be written into the checkpoint that the link leads to.
        if trainer.is_global_zero and path.is_symlink():
            path.unlink()
        trainer.save_checkpoint(path)
    _reporter.saved()


def lightning_path(trainer: Any, pattern: Pattern) -> Path | None:
    """Where both the script and Berth look for a checkpoint."""
    name = f"epoch={trainer.current_epoch}-step={trainer.global_step}"
    savers = [saver for saver in trainer.checkpoint_callbacks if getattr(saver, "dirpath", None)]
    places = [Path(saver.last_model_path or f"{saver.dirpath}/last.ckpt") for saver in savers if saver.save_last]
    places += [Path(saver.dirpath, f"{name}.ckpt") for saver in savers]
    places.append(pattern.base / pattern.rest.replace("*", name))
    return next((place for place in places if pattern.matches(place)), None)


def hook_accelerate(accelerator: ModuleType) -> None:
    """Saves between two batches of a prepared data loader: only there has the script finished its step."""
    if not os.environ.get(WATCH):
        return
    init, save_state = accelerator.Accelerator.__init__, accelerator.Accelerator.save_state
    loop = _AccelerateLoop()

    @functools.wraps(init)
    def noted(self: Any, *args: Any, **kwargs: Any) -> None:
        init(self, *args, **kwargs)
        # Otherwise only the script knows what its checkpoints are called.
        if self.project_configuration.automatic_checkpoint_naming:
            loop.accelerator = weakref.ref(self)

    @functools.wraps(save_state)
    def announced(self: Any, *args: Any, **kwargs: Any) -> object:
        # Any number of the script's own objects follow Accelerate's last file. After an error the note stays.
        note = Path(os.environ["BERTH_TASK_DIR"], SAVING)
        if self.is_main_process:
            with contextlib.suppress(OSError):
                note.write_text(f"{_reporter.steps:+}" if _reporter.since_start else str(_reporter.steps))
        _reporter.pause()
        result = save_state(self, *args, **kwargs)
        if self.is_main_process:
            with contextlib.suppress(OSError):
                note.rename(note.with_name(SAVED_STEP))
        return result

    accelerator.Accelerator.__init__, accelerator.Accelerator.save_state = noted, announced
    for name in ("DataLoaderShard", "DataLoaderDispatcher"):
        loop.enter(getattr(sys.modules["accelerate.data_loader"], name))


class _AccelerateLoop:
    def __init__(self) -> None:
        self.accelerator: weakref.ref[Any] | None = None
        self._agreement = Agreement(_reporter.is_asked)

    def enter(self, loader: Any) -> None:
        batches = loader.__iter__

        @functools.wraps(batches)
        def watched(own: Any) -> Iterator[object]:
            for batch in batches(own):
                before = _reporter.steps
                yield batch
                if _reporter.steps != before:
                    self._stepped()

        loader.__iter__ = watched

    def _stepped(self) -> None:
        accelerator = self.accelerator() if self.accelerator else None
        # With uneven batches, ranks make different numbers of steps.
        if accelerator is None or not accelerator.even_batches or not self._agreement.is_due():
            return
        if self._agreement.meet(accelerator.num_processes, accelerator.device):
            # Accelerate counts from 0 again after `load_state`, and refuses a name that is taken.
            names = [path.name for path in Path(accelerator.project_dir, "checkpoints").glob("checkpoint_*")]
            free = [int(number) + 1 for name in names for number in re.findall(r"_(\d+)$", name)]
            accelerator.project_configuration.iteration = max([accelerator.save_iteration, *free])
            accelerator.save_state()
            _reporter.saved()

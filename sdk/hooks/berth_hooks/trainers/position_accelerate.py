"""Keeps the position in the data in checkpoints of Accelerate and of Transformers' `Trainer`.

Both resume with `skip_first_batches`, which by itself may skip the first batches of another order, and draws other random numbers.
"""

from __future__ import annotations

import contextlib
import functools
import json
import os
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from ..client import imports
from ..hook import Hook
from ..needs import Tested
from . import loss, position
from .position import Position

POSITION = Hook("the position in the data of Accelerate's loaders")
TRAINER_POSITION = Hook("the position in the data of Transformers' Trainer")

ACCELERATE_TESTED = Tested(
    (0, 30), (1, 16), ["accelerate.data_loader"], ["iteration", "end_of_dataloader", "skip_batches", "synchronize_rng_states", "set_epoch"], 0xB3B401EB
)
RANDOM_STATE = ("_save_rng_state", "_load_rng_state", "_load_optimizer_and_scheduler")
TRAINER_TESTED = Tested((4, 41), (5, 27), ["transformers.trainer"], [*RANDOM_STATE, "skip_first_batches", "set_epoch", "on_train_begin"], 0x90D2A5CC)

#: In a checkpoint, for each rank.
FILE = "berth_position_{}.json"


@POSITION.patches(
    "accelerate.accelerator",
    needs=[
        *position.NEEDS,
        "Accelerator()._dataloaders",
        "Accelerator.register_save_state_pre_hook",
        "Accelerator.register_load_state_pre_hook",
        "accelerate.data_loader:skip_first_batches(dataloader, num_batches)",
        "accelerate.data_loader:DataLoaderShard().iteration",
        "accelerate.data_loader:DataLoaderDispatcher().iteration",
    ],
    tested=[ACCELERATE_TESTED, position.TESTED],
)
def _hook_loaders(_module: object) -> None:
    """Prepared loaders follow their position, and `skip_first_batches` goes back to it."""
    loaders = sys.modules["accelerate.data_loader"]
    skip = loaders.skip_first_batches

    @functools.wraps(skip)
    def skipping(dataloader: Any, num_batches: int = 0) -> Any:
        rest = skip(dataloader, num_batches)
        saved = vars(dataloader).get("berth_saved")
        if saved and num_batches == (0 if saved["is_over"] and not num_batches else saved["batches"]):
            rest.berth_rest_of = (dataloader, num_batches)
        elif saved and num_batches:
            position.say_lost(f"the script skips {num_batches} batches, and the checkpoint is after {saved['batches']}")
        if hasattr(dataloader, "iteration"):
            rest.iteration = dataloader.iteration
        return rest

    for name in ("accelerate", "accelerate.accelerator", "accelerate.data_loader", "transformers.trainer"):
        if name in sys.modules and vars(sys.modules[name]).get("skip_first_batches") is skip:
            POSITION.replace(sys.modules[name], "skip_first_batches", skipping)
    _follow(loaders.DataLoaderShard, may_skip=True)
    _follow(loaders.DataLoaderDispatcher, may_skip=False)


def _follow(kind: Any, *, may_skip: bool) -> None:
    begin = kind.__iter__

    @functools.wraps(begin)
    def followed(loader: Any) -> Iterator[object]:
        loader, skipped = vars(loader).pop("berth_rest_of", (loader, 0))
        saved = vars(loader).pop("berth_saved", None)
        batches, current = _resume(loader, begin(loader), saved, skipped, may_skip)
        loader.berth_position, loader.berth_epoch = current, saved["epoch"] if saved and skipped else loader.iteration
        while True:
            current.take()
            try:
                batch = next(batches)
            except StopIteration:
                current.batches -= 1
                return
            yield batch

    POSITION.replace(kind, "__iter__", followed)


def _resume(loader: Any, batches: Any, saved: position.State | None, skipped: int, may_skip: bool) -> tuple[Iterator[Any], Position]:
    if saved and skipped:
        loader.iteration = saved["epoch"]
        if saved["is_borrowed"]:
            saved["now"] = {**position.random_state(), "parts": saved["now"]["parts"]}
        loader.berth_replayed = not saved["is_borrowed"]
        return position.replay(saved, [loader], batches, may_skip=may_skip)
    if saved and saved["is_over"]:
        loader.iteration = loader.iteration or saved["epoch"] + 1
        position.restore({**position.random_state(), "parts": saved["now"]["parts"]}, [loader])
    return batches, Position([loader])


def _length(loader: Any) -> int | None:
    with contextlib.suppress(TypeError):
        return len(loader)
    return None


def _dumps(loader: Any) -> str | None:
    current = getattr(loader, "__dict__", {}).get("berth_position")
    if current is None or getattr(loader, "use_stateful_dataloader", False):
        return None
    return str(current.dumps(epoch=loader.berth_epoch, length=_length(loader), is_over=loader.end_of_dataloader))


def _save(directory: str, accelerator: Any, loaders: list[Any], **facts: object) -> None:
    saved = {**facts, "processes": accelerator.num_processes, "loaders": [_dumps(loader) for loader in loaders]}
    os.makedirs(directory, exist_ok=True)
    Path(directory, FILE.format(accelerator.process_index)).write_text(json.dumps(saved))


def _load(directory: str, accelerator: Any, loaders: list[Any]) -> dict[str, Any]:
    """Returns the facts. A rank whose file stayed on another node borrows that of rank 0, since all ranks share one order."""
    for rank in (accelerator.process_index, 0):
        try:
            facts = dict(json.loads(Path(directory, FILE.format(rank)).read_text()))
        except (OSError, ValueError):
            continue
        if facts["processes"] != accelerator.num_processes:
            position.say_lost("the number of processes has changed")
            break
        for loader, text in zip(loaders, facts["loaders"]):
            if text and (saved := json.loads(text))["length"] == _length(loader):
                loader.berth_saved = {**saved, "is_borrowed": rank != accelerator.process_index}
        return facts
    return {}


@contextlib.contextmanager
def included(accelerator: Any) -> Iterator[None]:
    """Inside, `save_state` and `load_state` include the positions of the loaders."""
    if POSITION.problem:
        yield
        return
    saving = accelerator.register_save_state_pre_hook(lambda _models, _weights, to: _save(to, accelerator, accelerator._dataloaders))
    loading = accelerator.register_load_state_pre_hook(lambda _models, source: _load(source, accelerator, accelerator._dataloaders))
    with saving, loading:
        yield


def is_kept_by_script(accelerator: Any) -> bool:
    """True if the script can go on in the middle of an epoch."""
    if getattr(accelerator, "use_stateful_dataloader", False):
        return True
    return any(b"skip_first_batches(" in source for source in imports.own_sources().values())


@TRAINER_POSITION.patches(
    "transformers.trainer",
    needs=["Trainer._save_rng_state(self, output_dir)", "Trainer._load_rng_state(self, checkpoint)", "Trainer._load_optimizer_and_scheduler(self, checkpoint)"],
    tested=[TRAINER_TESTED],
    when=lambda: not POSITION.problem,
)
def _hook_trainer(module: Any) -> None:
    """The position goes with the random state, and so does the summed loss."""
    kind = module.Trainer
    save, load, load_random = kind._save_rng_state, kind._load_optimizer_and_scheduler, kind._load_rng_state

    @functools.wraps(save)
    def saved(self: Any, output_dir: str) -> None:
        _save(output_dir, self.accelerator, [self.callback_handler.train_dataloader], **loss.state_of(self))
        save(self, output_dir)

    @functools.wraps(load)
    def loaded(self: Any, checkpoint: str | None) -> None:
        load(self, checkpoint)
        _resuming[:] = [(self, checkpoint)] if checkpoint else []

    @functools.wraps(load_random)
    def loaded_random(self: Any, checkpoint: str | None) -> None:
        # In the middle of an epoch this comes after the next batches have drawn their numbers.
        drawn = position.random_state()
        load_random(self, checkpoint)
        if getattr(self.callback_handler.train_dataloader, "berth_replayed", False):
            position.restore_random(drawn)

    for name, method in zip(RANDOM_STATE, (saved, loaded_random, loaded)):
        TRAINER_POSITION.replace(kind, name, method)


#: The trainer that is about to go on, and its checkpoint. Callbacks are given neither.
_resuming: list[tuple[Any, str]] = []


def resume_trainer() -> None:
    """At the beginning of a training."""
    if not _resuming:
        return
    trainer, checkpoint = _resuming.pop()
    if trainer.args.ignore_data_skip:
        position.say_lost("the script sets ignore_data_skip")
    loss.restore(trainer, _load(checkpoint, trainer.accelerator, [trainer.callback_handler.train_dataloader]))

"""Keeps the position in the data in Lightning's checkpoints. By itself, Lightning fills a resumed epoch with its first batches."""

from __future__ import annotations

import json
import sys
import warnings
from typing import Any, Callable

from ..hook import Hook, release
from ..needs import Tested
from . import position
from .position import Position

POSITION = Hook("saves on request and the position in the data of Lightning's Trainer")

#: In a checkpoint: a text for each rank.
KEY = "berth_position"


def _for_package(package: str) -> Callable[[Any], Any]:
    loops = [f"{package}.loops.{name}" for name in ("training_epoch_loop", "fetchers", "fit_loop")]
    epoch, fetchers, fit = loops
    needs = [
        *position.NEEDS,
        *(f"{epoch}:_TrainingEpochLoop{name}" for name in (".on_run_start", ".on_advance_end", "().batch_progress")),
        *(f"{fetchers}:_PrefetchDataFetcher(){name}" for name in (".done", ".fetched", ".batches", ".combined_loader")),
        *(f"{fit}:_FitLoop(){name}" for name in ("._data_fetcher", "._combined_loader", "._restarting")),
    ]
    words = ["fetched", "done", "restarting", "_restarting", "data_fetcher", "_data_fetcher", "on_advance_end", "_set_sampler_epoch"]
    return POSITION.patches(f"{package}.trainer.trainer", needs, [Tested((2, 2), (2, 6), loops, words, 0xD10DFFAD), position.TESTED])


@_for_package("lightning.pytorch")
@_for_package("pytorch_lightning")
def _hook_loops(trainer: Any) -> None:
    """Makes Lightning's loops call the callbacks' `berth_*` methods."""
    package = trainer.__name__.split(".trainer", 1)[0]
    loop = sys.modules[f"{package}.loops.training_epoch_loop"]._TrainingEpochLoop
    fetcher = sys.modules[f"{package}.loops.fetchers"]._PrefetchDataFetcher
    begin, take, start, end = fetcher.__iter__, fetcher.__next__, loop.on_run_start, loop.on_advance_end

    def begun(self: Any) -> Any:
        self.berth_position = Position(self.combined_loader.flattened)
        return begin(self)

    def taken(self: Any) -> Any:
        if not self.done:
            self.berth_position.take()
        return take(self)

    def started(self: Any, *args: Any) -> None:
        start(self, *args)
        _call(self.trainer, "berth_before_batches")

    def ended(self: Any, *args: Any) -> None:
        end(self, *args)
        _call(self.trainer, "berth_between_batches")

    for owner, name, method in ((fetcher, "__iter__", begun), (fetcher, "__next__", taken), (loop, "on_run_start", started), (loop, "on_advance_end", ended)):
        POSITION.replace(owner, name, method)


def _call(trainer: Any, name: str) -> None:
    for callback in trainer.callbacks:
        if hasattr(callback, name):
            getattr(callback, name)(trainer)


def followed(trainer: Any) -> Position | None:
    """None outside a training, and for a `training_step` that takes the iterator itself."""
    return getattr(getattr(trainer.fit_loop, "_data_fetcher", None), "berth_position", None)


class KeepsPosition:
    """The part of a callback that saves and restores it."""

    _saved: position.State | None = None

    def on_save_checkpoint(self, trainer: Any, _module: object, checkpoint: dict[str, Any]) -> None:
        if (current := followed(trainer)) is None:
            return
        texts = [current.dumps(length=trainer.num_training_batches)] * trainer.world_size
        if trainer.world_size > 1:
            dist = sys.modules["torch"].distributed
            # After an exception the other ranks may never get here.
            if not dist.is_initialized() or trainer.interrupted:
                return
            dist.all_gather_object(texts, texts[0])
        checkpoint[KEY] = texts

    def on_load_checkpoint(self, trainer: Any, _module: object, checkpoint: dict[str, Any]) -> None:
        texts = checkpoint.get(KEY) if trainer.state.fn == "fit" and not POSITION.problem else None
        self._saved = json.loads(texts[trainer.global_rank]) if texts and len(texts) == trainer.world_size else None
        if texts and self._saved is None:
            position.say_lost("the number of processes has changed")
        if self._saved is not None and release(type(trainer.fit_loop).__module__.partition(".")[0]) < (2, 5):
            _count_last_batch(checkpoint["loops"]["fit_loop"]["epoch_loop.batch_progress"])

    def restore_random(self, trainer: Any) -> None:
        """At the start of a training, before the hooks of its first epoch draw numbers."""
        if self._saved is None:
            return
        if followed(trainer) is None or self._saved["length"] != trainer.num_training_batches:
            self._saved = None
            position.say_lost("an epoch has another number of batches")
            return
        if _is_stateful(trainer):
            position.restore_random(self._saved["now"])
            self._saved = None
            return
        position.restore(self._saved["now"], trainer.fit_loop._combined_loader.flattened)
        warnings.filterwarnings("ignore", "You're resuming from a checkpoint that ended before the epoch ended")

    def berth_before_batches(self, trainer: Any) -> None:
        saved, self._saved, loop = self._saved, None, trainer.fit_loop
        if saved is None:
            return
        fetcher, loaders, progress = loop._data_fetcher, loop._combined_loader.flattened, loop.epoch_loop.batch_progress
        done = progress.current.ready
        if done == 0:
            # Lightning has made the iterator before it told the sampler the epoch.
            iter(fetcher)
        elif done < trainer.num_training_batches and not progress.is_last_batch:
            _, fetcher.berth_position = position.replay({**saved, "batches": done}, loaders, fetcher, may_skip=len(loaders) == 1)
            fetcher.fetched = done + len(fetcher.batches)
            # Or this epoch would end without the step of `ReduceLROnPlateau`.
            loop._restarting = False


def _count_last_batch(progress: dict[str, Any]) -> None:
    """`ModelCheckpoint` saves before its batch counts as completed, and these releases would train on that batch again."""
    if not progress["is_last_batch"]:
        for counts in (progress["current"], progress["total"]):
            counts["completed"] = counts["processed"]


def _is_stateful(trainer: Any) -> bool:
    """True if the script may restore its position itself, so that batches would be skipped twice."""
    loaders = trainer.fit_loop._combined_loader.flattened
    parts = [*loaders, *(getattr(loader, name, None) for loader in loaders for name in ("sampler", "batch_sampler"))]
    has_state = any(hasattr(part, "load_state_dict") or hasattr(part, "consumed_samples") for part in parts)
    return has_state or bool(trainer.datamodule is not None and trainer.datamodule.state_dict())

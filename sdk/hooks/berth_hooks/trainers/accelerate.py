"""Has Accelerate announce its saves, and save on request."""

from __future__ import annotations

import contextlib
import functools
import os
import re
import sys
import weakref
from collections.abc import Iterator
from pathlib import Path
from types import ModuleType
from typing import Any

from ..checkpoints.pattern import SAVED_STEP, SAVING
from ..client.agreement import Agreement, end_together
from ..hook import Hook
from ..pytorch.observer import reporter
from . import position_accelerate

ACCELERATE = Hook("saves on request of Accelerate")
LOADERS = ("DataLoaderShard", "DataLoaderDispatcher")


@ACCELERATE.patches(
    "accelerate.accelerator",
    needs=[
        "Accelerator.save_iteration",
        "Accelerator().project_configuration",
        "Accelerator().even_batches",
        *(f"accelerate.data_loader:{name}().gradient_state" for name in LOADERS),
    ],
)
def _hook_accelerator(accelerator: ModuleType) -> None:
    """Saves between two batches of a prepared data loader: only there has the script finished its step."""
    init, save_state = accelerator.Accelerator.__init__, accelerator.Accelerator.save_state
    load_state, loop = accelerator.Accelerator.load_state, _AccelerateLoop()

    @functools.wraps(init)
    def noted(self: Any, *args: Any, **kwargs: Any) -> None:
        init(self, *args, **kwargs)
        # Otherwise only the script knows what its checkpoints are called, or where it can go on.
        if self.project_configuration.automatic_checkpoint_naming and position_accelerate.is_kept_by_script(self):
            reporter.offer_saves()
            loop.accelerator = weakref.ref(self)

    @functools.wraps(save_state)
    def announced(self: Any, *args: Any, **kwargs: Any) -> object:
        # Any number of the script's own objects follow Accelerate's last file. After an error the note stays.
        note = Path(os.environ["BERTH_TASK_DIR"], SAVING)
        if self.is_main_process:
            with contextlib.suppress(OSError):
                note.write_text(f"{reporter.steps:+}" if reporter.since_start else str(reporter.steps))
        reporter.pause()
        with position_accelerate.included(self):
            result = save_state(self, *args, **kwargs)
        reporter.resume()
        if self.is_main_process:
            with contextlib.suppress(OSError):
                note.rename(note.with_name(SAVED_STEP))
        return result

    @functools.wraps(load_state)
    def loaded(self: Any, *args: Any, **kwargs: Any) -> object:
        with position_accelerate.included(self):
            return load_state(self, *args, **kwargs)

    for name, method in (("__init__", noted), ("save_state", announced), ("load_state", loaded)):
        ACCELERATE.replace(accelerator.Accelerator, name, method)
    for name in LOADERS:
        loop.enter(getattr(sys.modules["accelerate.data_loader"], name))


class _AccelerateLoop:
    def __init__(self) -> None:
        self.accelerator: weakref.ref[Any] | None = None
        self._agreement = Agreement(reporter.is_asked)

    def enter(self, loader: Any) -> None:
        batches = loader.__iter__

        @functools.wraps(batches)
        def watched(own: Any) -> Iterator[object]:
            for batch in batches(own):
                before = reporter.steps
                yield batch
                # A resume from an epoch's last batch may leave out what the script does at its end.
                if reporter.steps != before and not own.gradient_state.end_of_dataloader:
                    self._stepped()

        ACCELERATE.replace(loader, "__iter__", watched)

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
            reporter.answer()
            accelerator.save_state()
            end_together(reporter.saved(), accelerator.num_processes, accelerator.device)

"""Where a training is in its data, and how a new process gets there: it begins the epoch with the same random state, and passes over
the batches that are done."""

from __future__ import annotations

import base64
import contextlib
import json
import os
import random
import sys
import time
from collections.abc import Iterator
from typing import Any

from ..needs import Tested

#: A loader's workers have random states that only loading brings back. After so long the remaining batches are skipped unread.
REPLAY_SECONDS = 60.0
#: Frameworks read a batch ahead, so the last batches before the position are always loaded.
LOADED_BATCHES = 2
#: The attributes that lead from a loader to what decides its order.
PARTS = ("base_dataloader", "batch_sampler", "sampler", "_sampler", "dataset")

_ITERATORS = "torch.utils.data.dataloader"
#: What every hook that keeps a position relies on.
NEEDS = (
    f"{_ITERATORS}:DataLoader()._iterator",
    *(f"{_ITERATORS}:_MultiProcessingDataLoaderIter().{name}" for name in ("_dataset", "_num_workers", "_sampler_iter", "_send_idx", "_rcvd_idx")),
)
TESTED = Tested((2, 0), (2, 16), [_ITERATORS], ["_iterator", "_sampler_iter", "_send_idx", "_rcvd_idx", "generator"], 0x72449BEE)

State = dict[str, Any]


class Position:
    """Follows one pass over some loaders. Its caller says when the pass begins, and when a batch is taken."""

    def __init__(self, loaders: list[Any]) -> None:
        self._parts = _parts(loaders)
        #: Batches taken in this pass.
        self.batches = 0
        # Samplers draw their order either when the iterator is made or at its first batch.
        self._begun = self._first = self._last = self._state()

    def take(self) -> None:
        """Before each batch."""
        self._last = self._state()
        self.batches += 1
        if self.batches == 1:
            self._first = self._last

    def dumps(self, **facts: object) -> str:
        """As JSON, which `torch.load(weights_only=True)` accepts."""
        now = {**self._state(), **device_state()}
        states = {"begun": self._begun, "first": self._first, "last": self._last, "now": now}
        return json.dumps({**facts, "batches": self.batches, **states}, default=_plain)

    def _state(self) -> State:
        return {**random_state(), "parts": [_part_state(part) for part in self._parts]}


def random_state() -> State:
    """Of Python, NumPy and PyTorch on the CPU."""
    numpy = sys.modules.get("numpy.random")
    return {"python": random.getstate(), "numpy": numpy and numpy.get_state(legacy=False), "torch": sys.modules["torch"].get_rng_state()}


def device_state() -> State:
    """The random state of this process's GPU, if it has one."""
    cuda = sys.modules["torch"].cuda
    return {"cuda": cuda.get_rng_state()} if cuda.is_initialized() else {}


def restore(state: State, loaders: list[Any]) -> None:
    """Sets the random states of the process and of these loaders."""
    torch = sys.modules["torch"]
    parts = list(zip(_parts(loaders), state.get("parts", [])))
    for part, saved in parts:
        # The pass that starts persistent workers draws more numbers than later ones.
        if saved.get("has_workers") and vars(part).get("_iterator", True) is None:
            iter(part)
        elif saved.get("has_workers") is False:
            part._iterator = None
    for part, saved in parts:
        vars(part).update(saved["seeds"])
        if "generator" in saved and isinstance(vars(part).get("generator"), torch.Generator):
            part.generator.set_state(_tensor(saved["generator"]))
    restore_random(state)


def restore_random(state: State) -> None:
    """Sets the random states of the process."""
    torch = sys.modules["torch"]
    version, words, gauss = state["python"]
    random.setstate((version, tuple(words), gauss))
    if state["numpy"] and "numpy" in sys.modules:
        sys.modules["numpy"].random.set_state(state["numpy"])
    torch.set_rng_state(_tensor(state["torch"]))
    if "cuda" in state and torch.cuda.is_initialized():
        torch.cuda.set_rng_state(_tensor(state["cuda"]))


def replay(saved: State, loaders: list[Any], batches: Any, *, may_skip: bool) -> tuple[Iterator[Any], Position]:
    """An iterator over `batches` that is at the saved position. `may_skip` if each of them is one batch of the only loader."""
    restore(saved["begun"], loaders)
    position, done = Position(loaders), saved["batches"]
    deadline = time.monotonic() + REPLAY_SECONDS
    with _iterators() as made:
        iterator = iter(batches)
        restore_random(saved["first"])
        while position.batches < done:
            if position.batches == done - 1:
                restore_random(saved["last"])
            position.take()
            next(iterator, None)
            if may_skip and len(made) == 1:
                position.batches += _skip(made[0], done - position.batches - LOADED_BATCHES, deadline)
    restore(saved["now"], loaders)
    return iterator, position


def say_lost(why: str) -> None:
    """Tells that a resume is the framework's own."""
    if os.environ.get("RANK", "0") == os.environ.get("LOCAL_RANK", "0") == "0":
        print(f"berth: the position in the data is not restored, so samples may be repeated or left out: {why}", file=sys.stderr)


def _skip(iterator: Any, most: int, deadline: float) -> int:
    """Passes over batches of one of PyTorch's iterators without loading them, and returns how many."""
    if isinstance(iterator._dataset, sys.modules["torch"].utils.data.IterableDataset):
        return 0
    if iterator._num_workers:
        most = most - (iterator._send_idx - iterator._rcvd_idx) if time.monotonic() >= deadline else 0
    for _ in range(most):
        next(iterator._sampler_iter, None)
    return max(most, 0)


@contextlib.contextmanager
def _iterators() -> Iterator[list[Any]]:
    """Collects the iterators that PyTorch's loaders make meanwhile."""
    kind = sys.modules["torch"].utils.data.DataLoader
    begin, made = kind.__iter__, []

    def noted(loader: Any) -> Any:
        made.append(begin(loader))
        return made[-1]

    kind.__iter__ = noted
    try:
        yield made
    finally:
        kind.__iter__ = begin


def _parts(loaders: list[Any]) -> list[Any]:
    found: dict[int, Any] = {}
    waiting = list(loaders)
    while waiting:
        part = waiting.pop()
        if hasattr(part, "__dict__") and id(part) not in found:
            found[id(part)] = part
            waiting += [vars(part).get(name) for name in PARTS]
    return list(found.values())


def _part_state(part: Any) -> State:
    fields = vars(part)
    state: State = {"seeds": {name: fields[name] for name in ("seed", "initial_seed") if isinstance(fields.get(name), int)}}
    if isinstance(fields.get("generator"), sys.modules["torch"].Generator):
        state["generator"] = part.generator.get_state()
    if fields.get("persistent_workers"):
        state["has_workers"] = fields.get("_iterator") is not None
    return state


def _plain(value: Any) -> object:
    return base64.b64encode(bytes(value.tolist())).decode() if sys.modules["torch"].is_tensor(value) else value.tolist()


def _tensor(state: Any) -> Any:
    torch = sys.modules["torch"]
    return torch.tensor(list(base64.b64decode(state)), dtype=torch.uint8, device="cpu") if isinstance(state, str) else state

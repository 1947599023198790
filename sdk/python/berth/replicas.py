"""The state of a training on its way between generations and into checkpoints: whole on every rank, or in FSDP2's shards."""

from __future__ import annotations

import gc
import importlib
import io
import pickle
from collections.abc import Sequence
from typing import Any, Callable

from . import compression
from .group import dist, torch

#: The step of a process that has no state to give.
NONE = -1
#: So many tensors are compared between workers, each by so many of its numbers.
PROBED = (16, 256)


class Replicated:
    """Every rank has all of it, and `DistributedDataParallel` keeps them alike."""

    survives = True

    def __init__(self, parts: Sequence[Any], options: dict[str, Any]) -> None:
        self.parts, self._options = list(parts), options
        self.model: Any = None
        self._hooks: list[Any] = []
        self._weight, self._wrapped, self._parameters = 1.0, self.trained, list(parts[0].parameters())
        own = {id(tensor) for tensor in parts[0].parameters()}
        groups = [group for part in parts for group in getattr(part, "param_groups", [])]
        if any(tensor.requires_grad and id(tensor) not in own for group in groups for tensor in group["params"]):
            raise TypeError("berth.Gang keeps only its first argument alike on all workers, and an optimizer has other weights; put all into one module")
        compression.hook(torch.nn.parallel.distributed)

    @property
    def trained(self) -> list[bool]:
        """Which parameters are not frozen."""
        return [own.requires_grad for own in self.parts[0].parameters()]

    @trained.setter
    def trained(self, flags: list[bool]) -> None:
        for own, flag in zip(self.parts[0].parameters(), flags):
            own.requires_grad = flag

    def follow_freezing(self) -> None:
        """Before a step: `DistributedDataParallel` would leave out what was frozen when it was made."""
        if [own.requires_grad for own in self._parameters] != self._wrapped:
            self.model._remove_autograd_hooks()
            self._wrap()
            self.weigh(self._weight)

    def _wrap(self) -> None:
        self.model = torch.nn.parallel.DistributedDataParallel(self.parts[0], init_sync=False, **self._options)
        self._parameters, self._wrapped = list(self.parts[0].parameters()), self.trained

    def probe(self) -> list[float]:
        """Numbers that are the same on all workers if their weights are."""
        trained = [own.detach() for own in self._parameters if own.requires_grad]
        some = trained[:: -(-len(trained) // PROBED[0])]
        return [float(own.flatten()[: PROBED[1]].abs().sum(dtype=torch.float32)) for own in some]

    def state(self) -> Any:
        """For a checkpoint, on rank 0. All ranks call it."""
        return [part.state_dict() for part in self.parts]

    def load(self, state: Any) -> None:
        """Before `enter`."""
        for part, own in zip(self.parts, state):
            part.load_state_dict(own)

    def leave(self) -> None:
        """While the old group still stands, if it does."""
        if self.model is not None:
            self.model._remove_autograd_hooks()
        self.model = None
        for part in self.parts:
            if hasattr(part, "zero_grad"):
                part.zero_grad()
            # A `GradScaler` whose step was cut short would take the next gradients for unscaled.
            getattr(part, "_per_optimizer_states", {}).clear()

    def enter(self, step: int) -> int:
        """Whoever is behind gets the state of the newest. Returns that one's step."""
        steps = [torch.zeros(1, dtype=torch.int64) for _ in range(dist.get_world_size())]
        dist.all_gather(steps, torch.tensor([step]))
        newest = max(map(int, steps))
        givers = [rank for rank, own in enumerate(steps) if own == newest]
        takers = [rank for rank, own in enumerate(steps) if own != newest]
        for turn, taker in enumerate(takers):
            giver = givers[turn % len(givers)]
            if dist.get_rank() == giver:
                _send(self.state(), taker)
            elif dist.get_rank() == taker:
                self.load(_receive(giver, next(self.parts[0].parameters()).device))
        self._wrap()
        return newest

    def weigh(self, weight: float) -> None:
        """This rank's gradients count so many times, since it has more or fewer samples than the others."""
        self._weight = weight
        for hook in self._hooks:
            hook.remove()
        trained = [own for own in self.parts[0].parameters() if own.requires_grad and weight != 1]
        self._hooks = [own.register_hook(lambda gradient: gradient * weight) for own in trained]


class Sharded:
    """Each rank has a part, so all of it goes through the memory of rank 0, and the model is built again."""

    survives = False

    def __init__(self, build: Callable[[], Sequence[Any]]) -> None:
        self._build = build
        self._states: Any = importlib.import_module("torch.distributed.checkpoint.state_dict")
        self._whole: Any = None
        self.parts: list[Any] = []
        self.model: Any = None
        #: The function decides what is frozen.
        self.trained: list[bool] = []

    def follow_freezing(self) -> None:
        """FSDP2 does so itself."""

    def probe(self) -> list[float]:
        """No two workers have the same weights."""
        return []

    def state(self) -> Any:
        """For a checkpoint, on rank 0. All ranks call it."""
        options = self._states.StateDictOptions(full_state_dict=True, cpu_offload=True)
        both = self._states.get_state_dict(*self.parts[:2], options=options)
        return [*both, *(part.state_dict() for part in self.parts[2:])]

    def load(self, state: Any) -> None:
        """Before `enter`."""
        self._whole = state

    def leave(self) -> None:
        """While the old group still stands."""
        self._whole, self.parts, self.model = self.state(), [], None
        # Its hooks and the module refer to each other, and both would not fit a GPU.
        gc.collect()

    def enter(self, step: int) -> int:
        """All get the state of rank 0. Returns that one's step."""
        self.parts = list(self._build())
        self.model = self.parts[0]
        whole, self._whole = self._whole if dist.get_rank() == 0 else None, None
        told: list[Any] = [step, whole and whole[2:]]
        dist.broadcast_object_list(told, device=torch.device("cpu"))
        step, others = told
        if others is not None:
            model, optimizer = whole[:2] if whole else ({}, {})
            options = self._states.StateDictOptions(full_state_dict=True, broadcast_from_rank0=True)
            # `set_state_dict` leaves the model out on ranks that bring none.
            self._states.set_model_state_dict(self.model, model, options=options)
            self._states.set_optimizer_state_dict(*self.parts[:2], optimizer, options=options)
            for part, own in zip(self.parts[2:], others):
                part.load_state_dict(own)
        return int(step)

    def weigh(self, weight: float) -> None:
        """Every rank counts the same."""


def _send(state: Any, taker: int) -> None:
    """Tensors go by themselves, without a copy."""
    tensors = []

    class Pickler(pickle.Pickler):
        def persistent_id(self, value: Any) -> Any:
            if not isinstance(value, torch.Tensor):
                return None
            tensors.append(value.detach().contiguous())
            return tuple(value.shape), value.dtype, value.is_cuda

    frame = io.BytesIO()
    Pickler(frame).dump(state)
    dist.send(torch.tensor([frame.tell()]), taker)
    for tensor in [torch.frombuffer(frame.getbuffer(), dtype=torch.uint8), *tensors]:
        if tensor.numel():
            dist.send(tensor, taker)


def _receive(giver: int, device: Any) -> Any:
    def receive(tensor: Any) -> Any:
        if tensor.numel():
            dist.recv(tensor, giver)
        return tensor

    class Unpickler(pickle.Unpickler):
        def persistent_load(self, form: Any) -> Any:
            shape, kind, is_cuda = form
            return receive(torch.empty(shape, dtype=kind, device=device if is_cuda else "cpu"))

    frame = bytearray(int(receive(torch.zeros(1, dtype=torch.int64))))
    receive(torch.frombuffer(frame, dtype=torch.uint8))
    return Unpickler(io.BytesIO(frame)).load()

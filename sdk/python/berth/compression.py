"""PyTorch's hooks that compress gradients, for any `DistributedDataParallel`; and how much of a step waits for gradients."""

from __future__ import annotations

import functools
import importlib
import os
import sys
import weakref
from types import ModuleType
from typing import Any

#: The job's `gradient_compression`.
SETTING = "BERTH_GRADIENT_COMPRESSION"
#: PowerSGD: the rank of its factors, and the steps before it begins.
POWER_RANK, POWER_AFTER = 4, 10
#: PyTorch times the first ten steps and every hundredth. The first ones are no measure.
TIMED_STEPS = 200

_newest: weakref.ref[Any] | None = None
_is_hooked = False


def hook(parallel: ModuleType) -> None:
    """Gives each wrapper the hook before its first step, when the script has had its chance to register one."""
    global _is_hooked
    if _is_hooked:
        return
    _is_hooked = True
    init = parallel.DistributedDataParallel.__init__

    @functools.wraps(init)
    def noted(self: Any, *args: Any, **kwargs: Any) -> None:
        global _newest
        init(self, *args, **kwargs)
        _newest = weakref.ref(self)

        def once(model: Any, _inputs: object) -> None:
            handle.remove()
            _compress(model, os.environ[SETTING])

        if os.environ.get(SETTING):
            # It must not become part of a compiled graph.
            handle = self.register_forward_pre_hook(getattr(sys.modules["torch"], "_disable_dynamo", lambda own: own)(once))

    parallel.DistributedDataParallel.__init__ = noted


def _compress(model: Any, kind: str) -> None:
    if model._get_ddp_logging_data().get("comm_hook"):
        return _say(f"gradient_compression = {kind!r} is left out, since the program has a hook of its own")
    hooks = "torch.distributed.algorithms.ddp_comm_hooks"
    state = model.process_group
    if kind == "powersgd":
        power = importlib.import_module(f"{hooks}.powerSGD_hook")
        state = power.PowerSGDState(state, matrix_approximation_rank=POWER_RANK, start_powerSGD_iter=POWER_AFTER)
        compress = power.powerSGD_hook
    else:
        compress = getattr(importlib.import_module(f"{hooks}.default_hooks"), f"{kind}_compress_hook")

    def compressed(state: Any, bucket: Any) -> Any:
        future = compress(state, bucket)
        if kind == "powersgd":
            future = future.then(functools.partial(_forget_overflow, state, bucket.index()))
        # Its second exchange begins in a callback, and Gloo needs the same order on all ranks.
        if kind == "powersgd" and not bucket.buffer().is_cuda:
            future.wait()
        return future

    # PyTorch compares them with its own types.
    compressed.__annotations__ = {}
    model.register_comm_hook(state, compressed)
    return _say(f"gradients are compressed with {kind}")


def _forget_overflow(state: Any, bucket: int, future: Any) -> Any:
    """A `GradScaler` skips a step that overflows, but PowerSGD would carry it into all later ones. Every rank sees the same result."""
    gradients = future.value()
    if not gradients.isfinite().all():
        for memory in (state.error_dict, state.p_memory_dict, state.q_memory_dict):
            memory.pop(bucket, None)
    return gradients


def complain_if_unused() -> None:
    """At a program's first step."""
    if os.environ.get(SETTING) and _newest is None:
        _say("gradient_compression has no effect, since the program has made no DistributedDataParallel")


def network_share(step_ms: float) -> float | None:
    """The part of a step in which gradients are exchanged and nothing is computed, if it is most of it."""
    model = _newest() if _newest else None
    times = model._get_ddp_logging_data() if model is not None else {}
    if times.get("iteration", 0) < TIMED_STEPS or times.get("world_size", 1) < 2:
        return None
    waited_ms = (times.get("avg_backward_comm_time", 0) - times.get("avg_backward_compute_comm_overlap_time", 0)) / 1e6
    return float(min(waited_ms / step_ms, 1.0)) if waited_ms > step_ms / 2 > 0 else None


def _say(text: str) -> None:
    if os.environ.get("RANK", "0") == "0":
        print(f"berth: {text}", file=sys.stderr)

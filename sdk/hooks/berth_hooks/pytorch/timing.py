"""Tells the step timer when a rank loads, computes and waits for others."""

from __future__ import annotations

import functools
import re
import sys
import threading
import time
from types import ModuleType
from typing import Any, Callable

from .. import launching
from ..hook import Hook, release
from . import loader_speed, observer
from .observer import guarded, never_compile, observe
from .step_timer import COLLECTIVE, INPUT, MODEL
from .steps import STEPS

#: With a part missing, waits would count as compute, and signs of life would go unseen.
TIMING = Hook("timing of steps")
NUMBERING = Hook("comparing the numbers of stuck ranks' collectives")
FSDP = Hook("comparing the batches of FSDP's ranks")

#: The signature of a process group's method that communicates. Releases add and rename them.
RETURNS_WORK = re.compile(r"-> \S*\bWork\b")
POINT_TO_POINT = ("send", "recv", "recv_anysource")
#: Functions of `torch.distributed` that wait for other ranks without a collective.
RENDEZVOUS = ("init_process_group", "new_group", "destroy_process_group")


def _stop_timing() -> None:
    observer.monitor.failure = TIMING.problem


TIMING.on_switch_off.append(_stop_timing)
STEPS.on_switch_off.append(lambda: TIMING.switch_off(STEPS.problem))
TIMING.on_switch_off.append(lambda: FSDP.switch_off(TIMING.problem, is_announced=False))


def _is_timed() -> bool:
    """True in the thread that trains, and in those that run its backward pass."""
    if observer.monitor.failure:
        return False
    if threading.get_ident() == observer.timer.thread:
        return True
    return bool(observer.timer.backward_depth and sys.modules["torch"]._C._current_graph_task_id() != -1)


def _waits(name: str | None) -> Callable[..., tuple[int, bool] | None]:
    """What begins a wait. Without a name, it is for the last collective."""
    is_point_to_point = name in POINT_TO_POINT

    def begin(_args: object, _kwargs: object) -> tuple[int, bool] | None:
        if not _is_timed():
            return None
        timer = observer.timer
        if name:
            timer.collective = name
            if is_point_to_point and timer.steps:
                timer.is_stage = True
        stream = timer.timeline.stream
        if stream is not None and sys.modules["torch"]._C._cuda_getCurrentStream(stream.device_index)[0] != stream.stream_id:
            # The training's stream goes on meanwhile, so it needs no events.
            before, timer.timeline.part = timer.timeline.part, COLLECTIVE
            return before, False
        return timer.enter(COLLECTIVE), True

    return begin


def _end_wait(token: tuple[int, bool], _result: object) -> None:
    before, is_marked = token
    if is_marked:
        observer.timer.enter(before)
    else:
        observer.timer.timeline.part = before


def _forward(inputs: object, group: object = None) -> None:
    timer = observer.timer
    timer.signs_of_life += 1
    if not _is_timed():
        return
    if group is not None and timer.first_replica is None:
        try:
            timer.first_replica = min(sys.modules["torch.distributed"].get_process_group_ranks(group))
        except (KeyError, ValueError):
            # A group that the script has made itself.
            timer.first_replica = 0
    timer.forward(inputs)


def _begin_backward(args: tuple[Any, ...], kwargs: dict[str, Any]) -> tuple[int, Any] | None:
    # `autograd.grad` is part of a forward pass, as for a gradient penalty.
    if not _is_timed() or not kwargs.get("accumulate_grad", True):
        return None
    timer, handle = observer.timer, None
    if timer.has_ddp and not getattr(sys.modules.get("torch._dynamo.compiled_autograd"), "compiled_autograd_enabled", False):
        roots = args[0] if args else kwargs.get("tensors")
        node = getattr(roots[0] if isinstance(roots, (list, tuple)) and roots else roots, "grad_fn", None)
        handle = None if node is None else node.register_prehook(_mark_gradient_wait)
    timer.backward_depth += 1
    return timer.enter(MODEL), handle


def _mark_gradient_wait(_gradients: object) -> None:
    """DDP waits for the gradients in a final callback of the backward pass. One that is queued earlier runs just before it."""
    sys.modules["torch"].autograd.Variable._execution_engine.queue_callback(_gradients_computed)


def _gradients_computed() -> None:
    guarded(_wait_for_gradients)


def _wait_for_gradients() -> None:
    observer.timer.collective = "backward"
    observer.timer.enter(COLLECTIVE)


def _end_backward(token: tuple[int, Any], _result: object) -> None:
    before, handle = token
    if handle is not None:
        handle.remove()
    observer.timer.backward_ended(before)


def _saving(_args: object, _kwargs: object) -> None:
    observer.timer.signs_of_life += 1
    observer.timer.skip_step()


# TorchScript knows the public function by its identity, so that is hooked only where there is no other.
@TIMING.patches("torch", needs=["autograd._engine_run_backward"], when=lambda: release("torch") >= (2, 3))
def _hook_engine(torch: ModuleType) -> None:
    observe(TIMING, torch.autograd, "_engine_run_backward", _begin_backward, _end_backward)


@TIMING.patches("torch", needs=["autograd.backward"], when=lambda: release("torch") < (2, 3))
def _hook_backward(torch: ModuleType) -> None:
    observe(TIMING, torch.autograd, "backward", _begin_backward, _end_backward)


@TIMING.patches("torch", needs=["serialization._save", "_C._current_graph_task_id", "autograd.Variable._execution_engine.queue_callback"])
def _hook_torch(torch: ModuleType) -> None:
    never_compile(_mark_gradient_wait, _gradients_computed)
    observe(TIMING, torch.serialization, "_save", _saving)
    if launching.launched_as is not None:
        observer.monitor.start()


@TIMING.patches(
    "torch",
    needs=[
        "utils.data.dataloader._BaseDataLoaderIter()._num_workers",
        "utils.data._utils.fetch._MapDatasetFetcher.fetch",
        "utils.data._utils.fetch._IterableDatasetFetcher.fetch",
    ],
)
def _hook_loaders(torch: ModuleType) -> None:
    data = torch.utils.data

    def begin(args: tuple[Any, ...], _kwargs: object) -> tuple[int | None, int]:
        return observer.timer.enter(INPUT) if _is_timed() else None, getattr(args[0], "_num_workers", 0)

    def end(token: tuple[int | None, int], batch: object) -> None:
        (before, workers), timer = token, observer.timer
        timer.signs_of_life += batch is not None
        if before is not None:
            timer.enter(before)
            if batch is not None:
                timer.loaded(batch, workers)

    def begin_fetch(_args: object, _kwargs: object) -> tuple[int, float] | None:
        worker = data.get_worker_info()
        return None if worker is None else (worker.id, time.perf_counter())

    def end_fetch(token: tuple[int, float], _batch: object) -> None:
        loader_speed.note_batch(token[0], time.perf_counter() - token[1])

    observe(TIMING, data.dataloader._BaseDataLoaderIter, "__next__", begin, end)
    for fetcher in (data._utils.fetch._MapDatasetFetcher, data._utils.fetch._IterableDatasetFetcher):
        observe(TIMING, fetcher, "fetch", begin_fetch, end_fetch)


def _begin_stream_wait(stream: Any, event: Any) -> int | None:
    timer = observer.timer
    # A query would invalidate a capture. Events cost time, and none is needed where there is nothing to wait for.
    if stream != timer.timeline.stream or not _is_timed() or (observer.monitor.capturing is None and event.query()):
        return None
    return timer.enter(COLLECTIVE)


@TIMING.patches(
    "torch",
    needs=["cuda.Stream.wait_event(self, event)", "cuda.Stream.stream_id", "_C._cuda_getCurrentStream", "_C._cuda_hasPrimaryContext"],
    when=lambda: sys.modules["torch"].backends.cuda.is_built(),
)
def hook_streams(torch: ModuleType) -> None:
    """FSDP runs its collectives on other streams, and has the training's wait for them."""
    original = torch.cuda.Stream.wait_event

    # Most calls are for other streams, several in each layer, so these pass with the least work.
    @functools.wraps(original)
    def wait_event(self: Any, event: Any) -> Any:
        if observer.is_compiling() or self.stream_id != getattr(observer.timer.timeline.stream, "stream_id", None):
            return original(self, event)
        before = guarded(_begin_stream_wait, self, event)
        try:
            return original(self, event)
        finally:
            if before is not None:
                guarded(observer.timer.enter, before)

    never_compile(wait_event)
    TIMING.replace(torch.cuda.Stream, "wait_event", wait_event)


def _is_distributed() -> bool:
    return bool(sys.modules["torch"].distributed.is_available())


@TIMING.patches("torch", needs=["distributed.distributed_c10d.Work.wait", "distributed.ProcessGroup.monitored_barrier"], when=_is_distributed)
def _hook_collectives(torch: ModuleType) -> None:
    def joins(name: str) -> Callable[..., object]:
        def begin(args: object, kwargs: dict[str, Any]) -> object:
            if name == "init_process_group":
                observer.monitor.joins(kwargs.get("rank"), kwargs.get("world_size"))
            return _waits(name)(args, kwargs)

        return begin

    distributed, c10d = torch.distributed, torch.distributed.distributed_c10d
    collectives = [name for name, method in vars(distributed.ProcessGroup).items() if RETURNS_WORK.search(method.__doc__ or "")]
    if "allreduce" not in collectives:
        raise LookupError("the collectives of ProcessGroup are not recognised")
    observe(TIMING, c10d.Work, "wait", _waits(None), _end_wait)
    # With NCCL, a blocking collective runs on the caller's stream, and has no `wait`.
    for name in (*collectives, "monitored_barrier"):
        observe(TIMING, distributed.ProcessGroup, name, _waits(name.lstrip("_")), _end_wait)
    for name in RENDEZVOUS:
        observe(TIMING, c10d, name, joins(name), _end_wait)
        TIMING.replace(distributed, name, getattr(c10d, name))


def _observe_ddp(wrapper: type) -> None:
    def begin(args: object, kwargs: object) -> object:
        observer.timer.has_ddp = True
        return _waits("DistributedDataParallel")(args, kwargs)

    observe(TIMING, wrapper, "__init__", begin, _end_wait)


@TIMING.patches("torch", needs=["nn.parallel.DistributedDataParallel._pre_forward"], when=lambda: _is_distributed() and release("torch") >= (2, 1))
def _hook_ddp(torch: ModuleType) -> None:
    wrapper, wait = torch.nn.parallel.DistributedDataParallel, _waits("forward")

    def begin(args: tuple[Any, ...], kwargs: dict[str, Any]) -> object:
        _forward((args[1:], kwargs), args[0].process_group)
        # DDP broadcasts buffers here.
        return wait(args, kwargs)

    _observe_ddp(wrapper)
    observe(TIMING, wrapper, "_pre_forward", begin, _end_wait)


@TIMING.patches("torch", needs=["nn.parallel.DistributedDataParallel._sync_buffers"], when=lambda: _is_distributed() and release("torch") < (2, 1))
def _hook_first_ddp(torch: ModuleType) -> None:
    wrapper = torch.nn.parallel.DistributedDataParallel
    _observe_ddp(wrapper)
    observe(TIMING, wrapper, "forward", lambda args, kwargs: _forward((args[1:], kwargs), args[0].process_group))
    observe(TIMING, wrapper, "_sync_buffers", _waits("forward"), _end_wait)


@NUMBERING.patches("torch", needs=["distributed.ProcessGroup._get_sequence_number_for_group"], when=_is_distributed)
def _number_collectives(_torch: ModuleType) -> None:
    """`RankMonitor` asks for the number when a rank stalls."""


@TIMING.patches("deepspeed.runtime.engine", needs=["DeepSpeedEngine.forward"])
def _hook_deepspeed(module: ModuleType) -> None:
    observe(TIMING, module.DeepSpeedEngine, "forward", lambda args, kwargs: _forward((args[1:], kwargs)))


@FSDP.patches("torch.distributed.fsdp.fully_sharded_data_parallel", needs=["_root_pre_forward(state, module, args, kwargs)"])
def _hook_fsdp1(module: ModuleType) -> None:
    observe(FSDP, module, "_root_pre_forward", lambda args, _: _forward(args[2:], args[0].process_group if observer.timer.is_stage else None))


@FSDP.patches("torch.distributed.fsdp._fully_shard._fsdp_state", needs=["FSDPState._root_pre_forward(self, module, args, kwargs)"])
def _hook_fsdp2(module: ModuleType) -> None:
    observe(FSDP, module.FSDPState, "_root_pre_forward", lambda args, _: _forward(args[2:]))

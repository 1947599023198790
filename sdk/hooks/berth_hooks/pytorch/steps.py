"""Counts a training's steps by those of its optimizer."""

from __future__ import annotations

import sys
from types import ModuleType
from typing import Any

from ..hook import Hook, release
from . import observer
from .observer import guarded, never_compile, observe, reporter

STEPS = Hook("counting of PyTorch's steps")
EMPTY_STEP = Hook("ignoring the empty step of get_state_dict")

_compilations = 0


def end_step() -> None:
    global _compilations
    timer, monitor = observer.timer, observer.monitor
    monitor.start()
    if monitor.failure:
        timer.steps += 1
        return
    before, _compilations = _compilations, getattr(sys.modules.get("torch._dynamo.utils"), "curr_frame", 0)
    if _compilations != before:
        timer.skip_step()
    timer.end_step()


def optimizer_stepped(optimizer: Any, _args: object, _kwargs: object) -> None:
    if observer.is_compiling():
        observer.compiled_step.is_done = True
    else:
        guarded(_count_step, optimizer)


def _count_step(optimizer: Any) -> None:
    monitor = observer.monitor
    if monitor.capturing is not None:
        monitor.capturing._berth_steps = True
        return
    if not monitor.parameters and not monitor.failure:
        _describe_model([parameter for group in optimizer.param_groups for parameter in group["params"]])
    reporter.stepped(optimizer, (), {})


def _describe_model(parameters: list[Any]) -> None:
    observer.monitor.parameters = max(1, sum(parameter.numel() for parameter in parameters))
    device = next((parameter.device for parameter in parameters if parameter.is_cuda), None)
    if device is not None:
        observer.timer.timeline.device = device
        observer.monitor.gpu_uuid = str(getattr(sys.modules["torch"].cuda.get_device_properties(device), "uuid", ""))


@STEPS.patches("torch", needs=["compiler.is_dynamo_compiling"], when=lambda: release("torch") >= (2, 3))
def _ask_compiler(torch: ModuleType) -> None:
    observer.is_compiling = torch.compiler.is_dynamo_compiling


@STEPS.patches("torch", needs=["_utils.is_compiling"], when=lambda: (2, 0) <= release("torch") < (2, 3))
def _ask_early_compiler(torch: ModuleType) -> None:
    observer.is_compiling = torch._utils.is_compiling


@STEPS.patches(
    "torch",
    needs=[
        "torch.optim.optimizer:register_optimizer_step_post_hook",
        "_C._dynamo.eval_frame.set_eval_frame",
        *(f"cuda.CUDAGraph.{name}" for name in ("capture_begin", "capture_end", "replay")),
    ],
)
def _hook_optimizers(torch: ModuleType) -> None:
    observer.set_eval_frame = torch._C._dynamo.eval_frame.set_eval_frame
    never_compile(guarded, optimizer_stepped)
    STEPS.on_switch_off.append(sys.modules["torch.optim.optimizer"].register_optimizer_step_post_hook(optimizer_stepped).remove)
    hook_graphs(torch.cuda.CUDAGraph)


def hook_graphs(kind: type) -> None:
    """A CUDA graph that has captured an optimizer's step makes one with each replay."""

    def set_capturing(graph: object) -> None:
        with observer.monitor.lock:
            observer.monitor.capturing = graph

    def replayed(graph: object, _result: object) -> None:
        observer.timer.signs_of_life += 1
        if getattr(graph, "_berth_steps", False):
            reporter.stepped(graph, (), {})

    observe(STEPS, kind, "capture_begin", lambda args, _: set_capturing(args[0]))
    observe(STEPS, kind, "capture_end", lambda *_: True, lambda *_: set_capturing(None))
    observe(STEPS, kind, "replay", lambda args, _: args[0], replayed)


@STEPS.patches("torch._dynamo.eval_frame", needs=["skip_code", "OptimizeContext", "torch._dynamo.utils:curr_frame"])
def _hook_compiler(module: ModuleType) -> None:
    never_compile()
    observe(STEPS, module.OptimizeContext, "__init__", lambda *_: observer.monitor.stop_probing_forwards())


@STEPS.patches("deepspeed.runtime.engine", needs=["DeepSpeedEngine._take_model_step"])
def _hook_deepspeed(module: ModuleType) -> None:
    """ZeRO steps its optimizer once for each group of parameters, so the engine's steps count instead."""

    def begin(args: tuple[Any, ...], _kwargs: object) -> object:
        reporter.counts = False
        return args[0]

    def end(engine: object, _result: object) -> None:
        reporter.counts = True
        reporter.stepped(engine, (), {})

    observe(STEPS, module.DeepSpeedEngine, "_take_model_step", begin, end)


@EMPTY_STEP.patches("torch.distributed.checkpoint.state_dict", needs=["_init_optim_state"])
def hook_state_dict(module: ModuleType) -> None:
    """`get_state_dict` fills a new optimizer by an empty step. That precedes the load, and would look like a start from scratch."""
    EMPTY_STEP.replace(module, "_init_optim_state", reporter.uncounted()(module._init_optim_state))

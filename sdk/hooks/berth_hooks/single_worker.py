"""Makes frameworks treat a single worker as a workstation.

Scripts rely on `LOCAL_RANK` and `SLURM_NTASKS`, but frameworks conclude from them that a launcher has started all ranks. The variables
stay, and these hooks correct the conclusion.
"""

from __future__ import annotations

import os
import sys

from .hook import Hook, release

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable
    from types import ModuleType
    from typing import Any

#: What Berth sets for a single worker, and Accelerate takes for the work of a launcher.
RANK_VARIABLES = {"RANK": "0", "LOCAL_RANK": "0", "WORLD_SIZE": "1", "LOCAL_WORLD_SIZE": "1"}
#: Set by torchrun and by DeepSpeed's launcher, also for a single process.
LAUNCHER_VARIABLES = ("TORCHELASTIC_RUN_ID", "CROSS_RANK")
MPI_SIZES = ("OMPI_COMM_WORLD_SIZE", "PMI_SIZE")
#: Accelerate's modes that need a process group.
DISTRIBUTED_MODES = ("ACCELERATE_USE_DEEPSPEED", "ACCELERATE_USE_FSDP", "ACCELERATE_USE_MEGATRON_LM")
C10D = "torch.distributed.distributed_c10d"
FABRIC_PACKAGES = ("lightning.fabric", "lightning_fabric")

LIGHTNING = Hook("letting Lightning start its own processes")
ACCELERATE = Hook("letting Accelerate and Transformers use a single worker as a workstation")
ULTRALYTICS = Hook("letting Ultralytics start its own processes")

_wants_fsdp = False


def install() -> None:
    """Waits for the frameworks to be imported."""
    _correct_inherited_rank()
    for hook in (LIGHTNING, ACCELERATE, ULTRALYTICS):
        hook.install()


def _is_unlaunched() -> bool:
    """True while the rank variables are Berth's, and the script has not made a process group of them."""
    if any(os.environ.get(name) != value for name, value in RANK_VARIABLES.items()):
        return False
    distributed = sys.modules.get("torch.distributed")
    has_group = distributed is not None and distributed.is_available() and distributed.is_initialized()
    return not has_group and not any(name in os.environ for name in LAUNCHER_VARIABLES)


def _without_ranks(function: Callable[..., object]) -> Callable[..., object]:
    """Wraps a function so that Berth's rank variables are unset while it runs."""
    import functools

    @functools.wraps(function)
    def call(*args: object, **kwargs: object) -> object:
        hidden = RANK_VARIABLES if _is_unlaunched() else {}
        for name in hidden:
            os.environ.pop(name, None)
        try:
            return function(*args, **kwargs)
        finally:
            for name, value in hidden.items():
                os.environ.setdefault(name, value)

    return call


def _correct_inherited_rank() -> None:
    """Lightning gives its subprocesses only `LOCAL_RANK`. With the worker's `RANK`, each would run what is meant for rank 0."""
    environ = os.environ
    is_inherited = (environ.get("RANK"), environ.get("LOCAL_WORLD_SIZE")) == ("0", "1")
    if is_inherited and environ.get("WORLD_SIZE", "1") != "1" and environ.get("LOCAL_RANK", "0").isdecimal():
        rank = environ["RANK"] = environ.get("LOCAL_RANK", "0")
        for package in FABRIC_PACKAGES:
            # A standby has imported it before the correction.
            module = sys.modules.get(f"{package}.utilities.rank_zero")
            if module is not None:
                module.rank_zero_only.rank = int(rank)


ENVIRONMENT_NEEDS = [
    *(f"LightningEnvironment{name}" for name in (".creates_processes_externally", ".main_port", "()._main_port")),
    "SLURMEnvironment.detect",
]


@LIGHTNING.patches("lightning.fabric.plugins.environments", ENVIRONMENT_NEEDS)
@LIGHTNING.patches("lightning_fabric.plugins.environments", ENVIRONMENT_NEEDS)
# Before 1.9, it had cluster environments of its own.
@LIGHTNING.patches("pytorch_lightning.plugins.environments", ENVIRONMENT_NEEDS)
def _hook_lightning(environments: ModuleType) -> None:
    local = environments.LightningEnvironment
    if any(owner is local for owner, *_ in LIGHTNING.replaced):
        return
    is_external, main_port = local.creates_processes_externally.fget, local.main_port.fget

    def own_port(self: Any) -> object:
        # Trainings that run side by side in one worker cannot share its `MASTER_PORT`.
        if self._main_port == -1 and self.world_size() > 1 and _is_unlaunched():
            self._main_port = sys.modules[local.__module__].find_free_network_port()
        return main_port(self)

    LIGHTNING.replace(local, "creates_processes_externally", property(lambda self: is_external(self) and not _is_unlaunched()))
    LIGHTNING.replace(local, "main_port", property(own_port))
    if os.environ.get("SLURM_NTASKS") == "1":
        _delegate_ranks(environments.SLURMEnvironment, local)


def _delegate_ranks(slurm: Any, local: Any) -> None:
    """Slurm's environment stays in use, because it requeues on a signal, but launches and numbers ranks as the local one does."""

    def delegate(name: str) -> property:
        return property(lambda self: getattr(vars(self).setdefault("_berth_local", local()), name))

    ranks = ("world_size", "set_world_size", "global_rank", "set_global_rank", "local_rank")
    for name in (*ranks, "creates_processes_externally", "main_address", "main_port"):
        LIGHTNING.replace(slurm, name, delegate(name))
    detect, validate = slurm.detect, getattr(slurm, "validate_settings", None)

    def validate_settings(self: Any, num_devices: int, num_nodes: int) -> None:
        # A script that has made a process group of one would train on one shard of the data.
        stays_alone = self.creates_processes_externally and os.environ.get("WORLD_SIZE") == "1"
        if validate is not None:
            validate(self, num_devices if stays_alone else 1, num_nodes)

    LIGHTNING.replace(slurm, "validate_settings", validate_settings)
    LIGHTNING.replace(slurm, "detect", staticmethod(lambda: detect() and all(os.environ.get(name, "1") == "1" for name in MPI_SIZES)))


@ULTRALYTICS.patches("ultralytics.utils", ["RANK"])
def _hook_ultralytics(utils: Any) -> None:
    """Before it learned to check `WORLD_SIZE`, Ultralytics took any `RANK` for a process group, and started no processes."""
    if utils.RANK == 0 and _is_unlaunched():
        for name in ("RANK", "LOCAL_RANK"):
            ULTRALYTICS.replace(utils, name, -1)


@ULTRALYTICS.patches("ultralytics.engine.trainer", ["BaseTrainer.train"], when=lambda: bool(ULTRALYTICS.replaced))
def _hook_ultralytics_trainer(module: ModuleType) -> None:
    for name in ("__init__", "train"):
        ULTRALYTICS.replace(module.BaseTrainer, name, _without_ranks(getattr(module.BaseTrainer, name)))


@ACCELERATE.patches("transformers.modeling_utils", ["PreTrainedModel.from_pretrained"], when=lambda: (4, 51) <= release("transformers") <= (4, 53))
def _hook_device_map(module: ModuleType) -> None:
    """With `WORLD_SIZE`, these versions turn `device_map="auto"` into tensor parallelism, which loads the whole model on one GPU."""
    load = module.PreTrainedModel.from_pretrained.__func__

    def from_pretrained(*args: object, **kwargs: object) -> object:
        return (_without_ranks(load) if kwargs.get("device_map") == "auto" else load)(*args, **kwargs)

    from_pretrained.__doc__ = load.__doc__
    ACCELERATE.replace(module.PreTrainedModel, "from_pretrained", classmethod(from_pretrained))


@ACCELERATE.patches("transformers.training_args", ["TrainingArguments.__post_init__"])
def _hook_training_arguments(module: ModuleType) -> None:
    """`Trainer` refuses FSDP without a process group, and sets up its devices before it tells Accelerate of FSDP."""
    post_init = module.TrainingArguments.__post_init__

    def note_fsdp(self: Any) -> None:
        global _wants_fsdp
        _wants_fsdp = bool(getattr(self, "fsdp", None))
        post_init(self)

    ACCELERATE.replace(module.TrainingArguments, "__post_init__", note_fsdp)


@ACCELERATE.patches("accelerate.state", [f"{C10D}:_get_default_group"], when=lambda: C10D in sys.modules)
def _allow_group_on_demand(_state: ModuleType) -> None:
    """Some builds of PyTorch have no process groups."""


@ACCELERATE.patches("accelerate.state", ["PartialState._shared_state"])
def _hook_accelerate(state: ModuleType) -> None:
    """Transformers' `Trainer` asks this state, too, and uses all GPUs through `DataParallel` only if it is not distributed."""
    import functools

    init = state.PartialState.__init__

    @functools.wraps(init)
    def init_state(self: Any, *args: Any, **kwargs: Any) -> None:
        needs_group = kwargs.get("backend") or any(os.environ.get(name, "").lower() == "true" for name in DISTRIBUTED_MODES)
        if self._shared_state or needs_group or _wants_fsdp or not _is_unlaunched():
            init(self, *args, **kwargs)
            return
        _without_ranks(init)(self, *args, **kwargs)
        _create_group_on_demand()

    ACCELERATE.replace(state.PartialState, "__init__", init_state)


def _create_group_on_demand() -> None:
    """Scripts that were written for a launcher call `torch.distributed`, and count on Accelerate to have made the process group."""
    c10d: Any = sys.modules.get(C10D)
    if c10d is None or any(owner is c10d for owner, *_ in ACCELERATE.replaced):
        return
    distributed: Any = sys.modules["torch.distributed"]

    def with_group(function: Callable[..., object]) -> Callable[..., object]:
        def call(*args: object, **kwargs: object) -> object:
            if not c10d.is_initialized() and _is_unlaunched():
                backend = "cpu:gloo,cuda:nccl" if sys.modules["torch"].cuda.is_available() else "gloo"
                c10d.init_process_group(backend, store=distributed.HashStore(), rank=0, world_size=1)
            return function(*args, **kwargs)

        return call

    ACCELERATE.replace(c10d, "_get_default_group", with_group(c10d._get_default_group))
    ACCELERATE.replace(distributed, "destroy_process_group", with_group(distributed.destroy_process_group))

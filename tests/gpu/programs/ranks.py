"""How the trainings beside it join, wrap their model and show their weights. Without a GPU they run on CPUs, which only tries the scripts."""

from __future__ import annotations

import hashlib
import os
from collections.abc import Iterable
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed import fsdp
from torch.distributed.fsdp.wrap import ModuleWrapPolicy

DEVICE = "cuda" if torch.cuda.is_available() else "cpu"


def join() -> None:
    """NCCL refuses two ranks on one GPU, unless it takes them for separate hosts. They then talk over loopback."""
    os.environ.update(NCCL_HOSTID=f"host-{os.environ['RANK']}", NCCL_SOCKET_IFNAME="lo")
    dist.init_process_group("nccl" if DEVICE == "cuda" else "gloo")
    dist.all_reduce(torch.zeros(1, device=DEVICE))


def wrap(kind: str, model: torch.nn.Module, layers: Iterable[torch.nn.Module]) -> torch.nn.Module:
    """FSDP shards each of the layers on its own."""
    if kind == "DDP":
        return torch.nn.parallel.DistributedDataParallel(model)
    if kind == "FSDP":
        policy = ModuleWrapPolicy({type(layer) for layer in layers})
        return fsdp.FullyShardedDataParallel(model, auto_wrap_policy=policy, device_id=torch.device(DEVICE, 0))
    mesh = dist.init_device_mesh(DEVICE, (dist.get_world_size(),))
    for module in (*layers, model):
        fsdp.fully_shard(module, mesh=mesh)
    return model


def make_deterministic() -> None:
    os.environ["CUBLAS_WORKSPACE_CONFIG"] = ":4096:8"
    torch.use_deterministic_algorithms(True, warn_only=True)


def print_weights(name: str, model: Any) -> None:
    local = (getattr(weight, "to_local", weight.detach)().detach() for weight in model.parameters())
    digest = hashlib.sha256(b"".join(weight.cpu().numpy().tobytes() for weight in local)).hexdigest()
    if os.environ.get("RANK", "0") == "0":
        print(f"weights: {name}: {digest}", flush=True)

"""Lets the client library see each `DistributedDataParallel`, to compress its gradients and to time their exchange."""

from __future__ import annotations

from types import ModuleType

from . import connection
from .hook import Hook

GRADIENTS = Hook("gradient compression and the network's share of a step")


@GRADIENTS.patches(
    "torch.nn.parallel.distributed",
    needs=["DistributedDataParallel._get_ddp_logging_data", "DistributedDataParallel.register_comm_hook(self, state, hook)"],
)
def _hook_ddp(parallel: ModuleType) -> None:
    connection.module("compression").hook(parallel)


install = GRADIENTS.install

"""Writes a hang's report where the collectives of a GPU's backend and of Gloo are in recorders of their own."""

from __future__ import annotations

import pickle
import sys
from unittest import mock

import torch
import torch.distributed as dist
from berth import stacks

native = torch._C._distributed_c10d
dist.init_process_group("gloo")
dist.all_reduce(torch.zeros(3))
of_gpu = native._dump_fr_trace().replace(b"gloo:all_reduce", b"nccl:all_reduce")
dist.barrier()


def dump(backend: str = "gloo", real: object = native._dump_fr_trace) -> bytes:
    return of_gpu if backend == "nccl2" else real(backend=backend)


# NCCL's backend cannot be made without a GPU.
group = mock.Mock(_device_types=["cuda"], **{"_get_backend.return_value.name.return_value": "nccl2"})
dump.__doc__, native._dump_fr_trace = native._dump_fr_trace.__doc__, dump
with mock.patch.dict(dist.distributed_c10d._world.pg_names, {group: "1"}):
    stacks._save_flight_record(0)
with open(sys.argv[1], "rb") as file:
    print("saved:", [entry["profiling_name"] for entry in pickle.load(file)["entries"]])

"""Prints the CPU time in µs that the hooks add to a step of 20 ms, with two ranks: hook_cost.py DDP|FSDP."""

from __future__ import annotations

import os
import sys
import time

import turns

STEPS = 1600


def train(rank: int) -> None:
    turns.install_hooks()
    import torch
    from torch.distributed.fsdp import fully_shard
    from workload import BATCH, Net, Sequences

    torch.distributed.init_process_group("gloo", init_method=f"file://{os.getcwd()}/store", rank=rank, world_size=2)
    model = Net()
    if sys.argv[1] == "FSDP":
        mesh = torch.distributed.init_device_mesh("cpu", (2,))
        for module in (model.first, model.last, model):
            fully_shard(module, mesh=mesh)
    else:
        model = torch.nn.parallel.DistributedDataParallel(model)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    batches = iter(torch.utils.data.DataLoader(Sequences(), BATCH))

    def step() -> None:
        optimizer.zero_grad()
        model(next(batches)["inputs"]).square().mean().backward()
        optimizer.step()

    _, added = turns.measure(step, STEPS, time.thread_time)
    if rank == 0:
        print(added * 1e6)


if __name__ == "__main__":
    os.environ["STEP_SECONDS"] = "0.017"
    child = os.fork()
    train(0 if child else 1)
    if child:
        os.waitpid(child, 0)

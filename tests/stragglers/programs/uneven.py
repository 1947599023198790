"""Healthy jobs whose ranks take different times: uneven.py KIND SEED."""

from __future__ import annotations

import random
import sys
import time

import torch
import torch.distributed as dist
from torch.utils.data import DataLoader
from workload import BATCH, STEP_SECONDS, STEPS, TOKENS, WIDTH, Net, Sequences, run_kernels

kind = sys.argv[1]
dist.init_process_group("gloo")
rank = dist.get_rank()
draw = random.Random(f"{sys.argv[2]} {rank}")


def pipeline() -> None:
    """Two stages, of which the second has twice the work."""
    stage = Net(share=0.4 * (1 + rank))
    optimizer = torch.optim.SGD(stage.parameters(), lr=0.01)
    for _ in range(STEPS):
        optimizer.zero_grad()
        values = torch.randn(BATCH, TOKENS, WIDTH)
        if rank == 0:
            outputs = stage(values)
            dist.send(outputs.detach(), 1)
            dist.recv(values, 1)
            outputs.backward(values)
        else:
            dist.recv(values, 0)
            stage(values.requires_grad_()).square().mean().backward()
            dist.send(values.grad, 0)
        optimizer.step()


def arguments(inputs: torch.Tensor) -> tuple[torch.Tensor, ...]:
    if kind == "lengths":
        return (torch.randn(BATCH, draw.randint(TOKENS // 2, 2 * TOKENS), WIDTH),)
    if kind == "sorted":
        return (torch.randn(BATCH, draw.randint(TOKENS - 4, TOKENS + 4) * (1 + rank) * 2 // 3, WIDTH),)
    if kind == "padded":
        return inputs, torch.full((BATCH,), draw.randint(TOKENS // 3, TOKENS * 4 // 3))
    return (inputs,)


def between_steps(step: int, net: Net) -> None:
    if kind == "evaluation" and rank == 0 and step % 15 == 0:
        with torch.no_grad():
            for _, batch in zip(range(40), DataLoader(Sequences(), BATCH)):
                net(batch["inputs"])
    elif kind == "saving" and rank == 0 and step % 10 == 0:
        torch.save(net.state_dict(), "model.pt")
        time.sleep(8 * STEP_SECONDS)
    elif kind == "logging" and rank == 0:
        run_kernels(STEP_SECONDS / 2)
    elif kind == "collecting" and draw.random() < 0.15:
        run_kernels(STEP_SECONDS * draw.uniform(0.5, 3))


def data_parallel() -> None:
    net = Net()
    model = torch.nn.parallel.DistributedDataParallel(net)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    is_input_bound = kind == "input-bound"
    workers = (1, 4)[int(sys.argv[2]) % 2] if is_input_bound else 0
    loader = DataLoader(Sequences(2 * STEP_SECONDS if is_input_bound else 0), BATCH, num_workers=workers, multiprocessing_context="fork" if workers else None)
    loss_of = torch.compile(lambda outputs, power: outputs.abs().pow(power).mean(), backend="aot_eager", dynamic=False) if kind == "compiling" else None
    time.sleep(rank if is_input_bound else 0)
    for step, batch in zip(range(1, STEPS + 1), loader):
        optimizer.zero_grad()
        outputs = model(*arguments(batch["inputs"]))
        # Rank 1 compiles anew in seven steps in a row.
        loss = loss_of(outputs, 2 + rank * min(max(step - 40, 0), 7) / 100) if loss_of else outputs.square().mean()
        loss.backward()
        optimizer.step()
        between_steps(step, net)


pipeline() if kind == "pipeline" else data_parallel()
dist.destroy_process_group()

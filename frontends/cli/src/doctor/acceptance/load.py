"""The acceptance test's job, with one or two ranks on one node. With SHARES_GPU it starts the second itself.

Rank 0 prints a line of JSON for each phase.
"""

from __future__ import annotations

import json
import os
import sys
import time
from collections import deque
from collections.abc import Callable
from statistics import median

NO_TORCH = 77
#: Long enough for the driver's averages to settle, and for the masters to get two readings.
PHASE_SECONDS = 15
HELD_BYTES = 2 << 30
#: About 30 ms. Rank 1 takes three times as long.
KERNEL_CYCLES, STEPS = 50_000_000, 20

try:
    import torch
    import torch.distributed as dist
    from torch.distributed import fsdp
except ImportError:
    sys.exit(NO_TORCH)


def tell(**line: object) -> None:
    if dist.get_rank() == 0:
        print(json.dumps(line), flush=True)


def of_all_ranks(value: object) -> list:
    values = [None] * dist.get_world_size()
    dist.all_gather_object(values, value, group=on_cpus)
    return values


def begin(phase: str) -> float:
    """Returns when the phase ends. Ranks meet over Gloo, since waiting in NCCL keeps a GPU busy."""
    torch.cuda.synchronize()
    now = max(of_all_ranks(time.time()))
    tell(phase=phase, from_ms=round(now * 1000), to_ms=round((now + PHASE_SECONDS) * 1000))
    return now + PHASE_SECONDS


def sleep_until(end: float) -> None:
    time.sleep(max(0, end - time.time()))


def work_until(end: float) -> None:
    held = torch.empty(HELD_BYTES, dtype=torch.uint8, device="cuda")
    matrix = torch.randn(4096, 4096, dtype=torch.float16, device="cuda")
    while time.time() < end:
        for _ in range(20):
            torch.mm(matrix, matrix)
        torch.cuda.synchronize()
    del held


class Kernels(torch.autograd.Function):
    """They run in the backward pass, so that the other rank waits for them where it waits for the gradients."""

    @staticmethod
    def forward(_context: object, values: torch.Tensor) -> torch.Tensor:
        return values.clone()

    @staticmethod
    def backward(_context: object, gradient: torch.Tensor) -> torch.Tensor:
        torch.cuda._sleep(KERNEL_CYCLES * (1 + 2 * dist.get_rank()))
        return gradient


class Layer(torch.nn.Linear):
    def forward(self, batch: torch.Tensor) -> torch.Tensor:
        return Kernels.apply(super().forward(batch))


def shard(model: torch.nn.Module) -> torch.nn.Module:
    return fsdp.fully_shard(model, mesh=dist.init_device_mesh("cuda", (dist.get_world_size(),)))


def time_steps(wrap: Callable[[torch.nn.Module], torch.nn.Module]) -> dict:
    """Trains as an unchanged script would, and returns what Berth's hooks have measured beside the truth."""
    steps = []

    class Samples(deque):
        """The masters get none, or they would hold the slow rank against the node."""

        def append(self, step: tuple) -> None:
            steps.append(step[1])

    timer = getattr(sys.modules.get("berth_hooks.pytorch.observer"), "timer", None)
    if timer is not None:
        timer.samples = Samples()
    kernels = []
    for _ in range(5):
        began = time.perf_counter()
        Kernels.backward(None, None)
        torch.cuda.synchronize()
        kernels.append(time.perf_counter() - began)
    model, batch = wrap(Layer(8, 8, device="cuda")), torch.ones(8, device="cuda")
    optimizer = torch.optim.SGD(model.parameters(), lr=0.0)
    for step in range(STEPS):
        model(batch).sum().backward()
        optimizer.step()
        # The hooks read a step's events once the GPU has passed them.
        if step == STEPS - 2:
            torch.cuda.synchronize()
    torch.cuda.synchronize()
    result = {"kernel_ms": 1000 * median(kernels)}
    if steps:
        result["compute_ms"] = 1000 * median(model + script for model, script, _, _ in steps)
        result["waiting_ms"] = 1000 * median(collective for _, _, _, collective in steps)
    return result


if torch.version.cuda is None:
    sys.exit(NO_TORCH)
print(json.dumps({"phase": "start"}), flush=True)
second = None
if os.environ.get("SHARES_GPU"):
    # NCCL refuses two ranks on one GPU, unless it takes them for separate hosts.
    second = os.fork()
    os.environ.update(RANK=str(int(second == 0)), WORLD_SIZE="2", NCCL_HOSTID=str(os.getpid()), NCCL_SOCKET_IFNAME="lo", NCCL_NET="Socket")
dist.init_process_group("nccl")
on_cpus = dist.new_group(backend="gloo")
rank, ranks = dist.get_rank(), dist.get_world_size()
one = torch.ones(1, device="cuda")
uuid = getattr(torch.cuda.get_device_properties(torch.cuda.current_device()), "uuid", None)
tell(torch=torch.__version__, cuda=torch.version.cuda, uuids=of_all_ranks(uuid and str(uuid)))

for worker, name in enumerate(["first_works", "second_works"]):
    (work_until if rank == worker and second != 0 else sleep_until)(begin(name))
tell(phase="timing")
tell(timing=of_all_ranks(time_steps(torch.nn.parallel.DistributedDataParallel)))
if hasattr(fsdp, "fully_shard"):
    tell(sharded_timing=of_all_ranks(time_steps(shard)))
if ranks > 1:
    end = begin("first_waits")
    if rank == 1:
        sleep_until(end)
    dist.all_reduce(one)
    torch.cuda.synchronize()
dist.destroy_process_group()
if second:
    sys.exit(os.waitpid(second, 0)[1] != 0)

"""Two ranks train, and rank 1 has a fault: faulty.py DDP|FSDP|FSDP2 FAULT STEPS_BETWEEN_READS_OF_THE_LOSS.

They begin once the file `go` exists. A hang waits for the file `hang`, and its steps are light, so that several jobs fit on one GPU.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from ranks import DEVICE, join, wrap

LAYERS = 4
#: Products of large matrices in a layer's forward pass. The backward pass has twice as many.
PRODUCTS = 2
SLOW_FACTOR = 3
INPUT_SECONDS = 0.2
HANG_CYCLES = 10**12

wrapper, fault, reads_every = sys.argv[1], sys.argv[2], int(sys.argv[3])
matrix = torch.randn((8192, 8192) if DEVICE == "cuda" else (8, 8), device=DEVICE, dtype=torch.bfloat16)


def has(name: str) -> bool:
    return fault == name and dist.get_rank() == 1 and ("hang" not in name or Path("hang").exists())


def multiply(count: int) -> None:
    for _ in range(0 if "hang" in fault else count * (SLOW_FACTOR if has("slow") else 1)):
        torch.mm(matrix, matrix) if DEVICE == "cuda" else time.sleep(0.002)


class Kernels(torch.autograd.Function):
    @staticmethod
    def forward(context: Any, values: torch.Tensor, number: int) -> torch.Tensor:
        context.number = number
        multiply(PRODUCTS)
        if number == 1 and has("kernel-hang"):
            torch.cuda._sleep(HANG_CYCLES)
        return values.clone()

    @staticmethod
    def backward(context: Any, gradient: torch.Tensor) -> tuple[torch.Tensor, None]:
        # All the delay comes at the end, so that the others wait for it only after their own backward pass.
        is_late = context.number == 0 and has("slow-backward")
        multiply(2 * PRODUCTS + is_late * (SLOW_FACTOR - 1) * 3 * PRODUCTS * LAYERS)
        return gradient, None


class Layer(torch.nn.Linear):
    def __init__(self, number: int) -> None:
        super().__init__(64, 64, device=DEVICE)
        self.number = number

    def forward(self, values: torch.Tensor) -> torch.Tensor:
        return Kernels.apply(super().forward(values), self.number)


class Batches(torch.utils.data.IterableDataset):
    def __iter__(self) -> Iterator[torch.Tensor]:
        batch = torch.randn(64, 64, device=DEVICE)
        while True:
            if has("slow-input"):
                time.sleep(INPUT_SECONDS)
            yield batch


def train() -> Iterator[None]:
    """Yields after each step."""
    layers = [Layer(number) for number in range(LAYERS)]
    model = wrap(wrapper, torch.nn.Sequential(*layers), layers)
    optimizer = torch.optim.AdamW(model.parameters(), 1e-4)
    for step, batch in enumerate(torch.utils.data.DataLoader(Batches(), None)):
        if has("host-hang"):
            time.sleep(10**5)
        loss = model(batch).square().mean()
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        if step % reads_every == 0:
            loss.item()
        yield


if __name__ == "__main__":
    join()
    # This takes seconds, and should be over before the job's turn.
    import torch._dynamo

    Path("ready").touch()
    while not Path("go").exists():
        time.sleep(0.05)
    for _ in train():
        if dist.get_rank() == 0:
            with open("steps", "a") as file:
                print(time.time(), file=file)

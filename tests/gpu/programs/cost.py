"""Prints a line of JSON for each model and wrapper: its name, a step's seconds, and the seconds that the hooks add.

Its one process is rank 0 of eight in PyTorch's fake process group, so that the hooks see every call and no time goes into communication.
"""

from __future__ import annotations

import itertools
import json
import time

import turns

turns.install_hooks()

import torch
import torch.distributed as dist
from ranks import DEVICE, wrap
from torch.distributed.algorithms.ddp_comm_hooks.debugging_hooks import noop_hook
from torch.testing._internal.distributed.fake_pg import FakeStore

STEPS = 400 if DEVICE == "cuda" else 20
#: Layers, width and tokens. The host's launches bound the steps of the first, and the GPU those of the second.
MODELS = {"12 small layers": (12, 256, 256), "4 large layers": (4, 2048, 8192)} if DEVICE == "cuda" else {"tiny": (2, 16, 128)}


def measure(kind: str, depth: int, width: int, tokens: int) -> tuple[float, float]:
    layers = [torch.nn.TransformerEncoderLayer(width, 8, 4 * width, batch_first=True, device=DEVICE) for _ in range(depth)]
    model = wrap(kind, torch.nn.Sequential(*layers), layers)
    if kind == "DDP":
        # The fake group returns no gradients.
        model.register_comm_hook(None, noop_hook)
    optimizer = torch.optim.AdamW(model.parameters(), fused=True)
    batches = iter(torch.utils.data.DataLoader([torch.randn(tokens // 128, 128, width, device=DEVICE)] * 2 * (STEPS + 20), None))

    def step() -> None:
        with torch.autocast(DEVICE, torch.bfloat16):
            loss = model(next(batches)).square().mean()
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        loss.item()

    return turns.measure(step, STEPS, time.perf_counter)


if __name__ == "__main__":
    dist.init_process_group("fake", store=FakeStore(), rank=0, world_size=8)
    for (name, size), kind in itertools.product(MODELS.items(), ("DDP", "FSDP", "FSDP2")):
        print(json.dumps([f"{kind}, {name}", *measure(kind, *size)]), flush=True)

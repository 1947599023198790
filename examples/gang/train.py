"""A loop that changes its workers in place, on synthetic data. `--sharded` uses FSDP2, and `--log` writes down every step."""

from __future__ import annotations

import argparse
import hashlib
import os
import time

import berth
import torch
from torch import nn
from torch.utils.data import TensorDataset

parser = argparse.ArgumentParser()
parser.add_argument("--steps", type=int, default=2000)
parser.add_argument("--width", type=int, default=64, help="2500 makes a model of 50 MB")
parser.add_argument("--seed", type=int, default=0)
parser.add_argument("--sleep", type=float, default=0.0, help="seconds that each step waits, as for a GPU")
parser.add_argument("--sharded", action="store_true")
parser.add_argument("--log", help="a file to append time, step, rank, size and process id to")
options = parser.parse_args()

torch.manual_seed(0)
inputs = torch.randn(12_000, 32)
labels = (torch.tanh(inputs @ torch.randn(32, 16)) @ torch.randn(16, 10)).argmax(1)
data = TensorDataset(inputs[:10_000], labels[:10_000])


def build() -> tuple[nn.Module, torch.optim.Optimizer, torch.optim.lr_scheduler.LRScheduler]:
    torch.manual_seed(options.seed)
    width = options.width
    layers = [nn.Linear(32, width), nn.Linear(width, width), nn.Linear(width, width)]
    model = nn.Sequential(*(nn.Sequential(layer, nn.ReLU(), nn.Dropout(0.05)) for layer in layers), nn.Linear(width, 10))
    if options.sharded:
        from torch.distributed.fsdp import fully_shard

        for block in [*model, model]:
            fully_shard(block)
    optimizer = torch.optim.Adam(model.parameters(), lr=0.003, fused=not options.sharded)
    return model, optimizer, torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, options.steps)


gang = berth.Gang(build, seed=options.seed) if options.sharded else berth.Gang(*build(), seed=options.seed)

for step in gang.steps(data, batch=64, steps=options.steps):
    with step:
        _, optimizer, scheduler = gang.parts
        x, y = step.batch
        time.sleep(options.sleep)
        optimizer.zero_grad()
        loss = nn.functional.cross_entropy(gang.model(x), y)
        loss.backward()
        optimizer.step()
        scheduler.step()
        step.report(loss=loss)
        if options.log:
            with open(options.log, "a") as log:
                log.write(f"{time.time():.3f} {step.number} {gang.rank} {gang.world_size} {os.getpid()}\n")

model = gang.parts[0].eval()
with torch.no_grad():
    outputs = model(inputs[10_000:])
if gang.rank == 0:
    accuracy = (outputs.argmax(1) == labels[10_000:]).float().mean()
    print(f"accuracy {accuracy:.4f} outputs {hashlib.sha256(outputs.numpy().tobytes()).hexdigest()[:16]}")

"""A loop as people write it: a model that is not seeded, a scaler, clipping, gradients that accumulate, and processes that load data."""

import os
import sys
import time

import berth
import torch
from torch import nn

# From Python 3.14 on, a loader's workers import this file.
if __name__ == "__main__":
    inputs = torch.linspace(-1, 1, 4_000, dtype=torch.float64).reshape(-1, 4).sin()
    model = nn.Linear(4, 1).double()
    for parameter in model.parameters():
        nn.init.constant_(parameter, 1.0 if os.environ["RANK"] == "0" else torch.rand(1).item())
    optimizer = torch.optim.SGD(model.parameters(), lr=0.002, momentum=0.9)
    scaler = torch.amp.GradScaler("cpu")
    gang = berth.Gang(model, optimizer, scaler, seed=0)
    for step in gang.steps(torch.utils.data.TensorDataset(inputs), batch=16, steps=420, num_workers=1):
        with step:
            (x,) = step.batch
            scaler.scale((gang.model(x) - x.sum(1, keepdim=True) ** 2).square().mean()).backward()
            if step.number % 3 == 2:
                scaler.unscale_(optimizer)
                nn.utils.clip_grad_norm_(model.parameters(), 5.0)
                time.sleep(float(sys.argv[2]))
                scaler.step(optimizer)
                scaler.update()
                optimizer.zero_grad()
            with open(sys.argv[1], "a") as log:
                log.write(f"{time.time():.3f} {step.number} {gang.rank} {gang.world_size} {os.getpid()}\n")
    if gang.rank == 0:
        print(f"accuracy {model.bias.item():.6f} outputs {model.weight.sum().item() * 1e6:.0f}".replace("-", ""))

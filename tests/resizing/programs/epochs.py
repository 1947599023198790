"""Habits of fine-tuning scripts: a scheduler for each epoch, a layer that thaws, random numbers in the loader's processes."""

import os
import random
import sys
import time

import berth
import torch
from torch import nn

log, pause, *habits = sys.argv[1:]


class Noisy(torch.utils.data.Dataset):
    def __len__(self) -> int:
        return 80

    def __getitem__(self, index: int) -> torch.Tensor:
        return torch.rand(4) + random.random() + index / 80


# From Python 3.14 on, a loader's workers import this file.
if __name__ == "__main__":
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 1))
    model[0].requires_grad_(False)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 1, 0.9)
    gang = berth.Gang(model, optimizer, scheduler)
    for step in gang.steps(Noisy(), batch=8, epochs=20, num_workers=1):
        if step.number == 5:
            model.requires_grad_(True)
        with step:
            time.sleep(float(pause))
            optimizer.zero_grad()
            (model if "unwrapped" in habits else gang.model)(step.batch).sub(1).square().mean().backward()
            optimizer.step()
            with open(log, "a") as file:
                print(time.time(), step.number, gang.rank, gang.world_size, os.getpid(), file=file)
        if step.ends_epoch:
            scheduler.step()
    print(f"accuracy {scheduler.get_last_lr()[0]:.6f} outputs {hash(tuple(model[0].weight.flatten().tolist())) % 2**32:x}")

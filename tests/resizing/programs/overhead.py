"""What a loop with `berth.Gang` takes beside a plain one: blocks of steps of 100 ms, in turns. Prints the ratio of their medians."""

import statistics
import time

import berth
import torch
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

BLOCK, BLOCKS = 20, 10
model = nn.Linear(32, 10)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
data = TensorDataset(torch.randn(8192, 32))
gang = berth.Gang(model, optimizer)


def work(batch: list[torch.Tensor]) -> None:
    time.sleep(0.1)
    optimizer.zero_grad()
    gang.model(batch[0]).square().mean().backward()
    optimizer.step()


steps = gang.steps(data, batch=8, steps=10**6)
batches = iter(DataLoader(data, 4, sampler=DistributedSampler(data)))
ratios = []
for _ in range(BLOCKS):
    began = time.perf_counter()
    for _ in range(BLOCK):
        with next(steps) as step:
            work(step.batch)
    between = time.perf_counter()
    for _ in range(BLOCK):
        work(next(batches))
    ratios.append((between - began) / (time.perf_counter() - between))
print(f"ratio {statistics.median(ratios):.4f}")

"""Trains with dropout in each of the ways that its arguments name, and prints the hash of the weights."""

from __future__ import annotations

import sys

import torch
import torch.distributed as dist
from ranks import DEVICE, join, make_deterministic, print_weights, wrap

STEPS = 40


def train(way: str) -> None:
    torch.manual_seed(0)
    layers = [torch.nn.Linear(256, 256, device=DEVICE) for _ in range(4)]
    net = torch.nn.Sequential(*(part for layer in layers for part in (layer, torch.nn.Dropout(0.1))))
    model = net if way == "captured" else wrap("DDP" if way == "compiled" else way, net, layers)
    forward = torch.compile(model, mode="reduce-overhead") if way == "compiled" else model
    optimizer = torch.optim.AdamW(model.parameters(), capturable=way == "captured")
    batch, graph = torch.zeros(8, 256, device=DEVICE), None

    def step() -> None:
        optimizer.zero_grad()
        forward(batch).square().mean().backward()
        optimizer.step()

    torch.manual_seed(1 + dist.get_rank())
    for number, rows in enumerate(torch.utils.data.DataLoader(torch.randn(8 * STEPS, 256), 8, shuffle=True)):
        batch.copy_(rows)
        if way == "captured" and number == 3:
            with torch.cuda.graph(graph := torch.cuda.CUDAGraph(), stream=torch.cuda.current_stream()):
                step()
        graph.replay() if graph else step()
    print_weights(way, model)


make_deterministic()
join()
for way in sys.argv[1:]:
    # The default stream cannot be captured.
    with torch.cuda.stream(torch.cuda.Stream() if way == "captured" else None):
        train(way)
dist.destroy_process_group()

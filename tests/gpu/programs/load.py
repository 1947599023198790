"""One kind of work for a GPU: load.py KIND. It prints a line when it is ready. For each number that it reads, it works for so many
seconds and prints its steps per second."""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Callable
from typing import Any

import torch

Step = Callable[[], object]


def training(model: torch.nn.Module, loss_of: Callable[[Any], torch.Tensor], input_seconds: float = 0) -> Step:
    optimizer = torch.optim.AdamW(model.cuda().parameters(), 1e-4, fused=True)

    def step() -> None:
        with torch.autocast("cuda", torch.bfloat16):
            loss = loss_of(model)
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        loss.item()
        time.sleep(input_seconds)

    return step


def resnet(depth: int, images: int, side: int, input_seconds: float = 0) -> Step:
    import torchvision

    batch = torch.randn(images, 3, side, side, device="cuda")
    return training(torchvision.models.get_model(f"resnet{depth}"), lambda model: model(batch).float().square().mean(), input_seconds)


def gpt2(decodes: bool) -> Step:
    import transformers

    model = transformers.GPT2LMHeadModel(transformers.GPT2Config())
    tokens = torch.randint(50_000, (16, 1024), device="cuda")
    if not decodes:
        return training(model, lambda model: model(tokens, labels=tokens).loss)
    model = model.cuda().bfloat16().eval()
    return lambda: model.generate(tokens[:1, :16], min_new_tokens=16, max_new_tokens=16, pad_token_id=0)


def perceptron() -> Step:
    batch, layers = torch.randn(64, 64, device="cuda"), (torch.nn.Linear(64, 256), torch.nn.Tanh(), torch.nn.Linear(256, 4))
    return training(torch.nn.Sequential(*layers), lambda model: model(batch).float().square().mean(), 0.002)


def waiting_collective() -> Step:
    """This process waits for a second rank, which is late by two seconds in every step."""
    is_late = os.fork() == 0
    os.environ.update(NCCL_HOSTID=f"host-{is_late}", NCCL_SOCKET_IFNAME="lo")
    torch.distributed.init_process_group("nccl", init_method=f"file://{os.getcwd()}/store", rank=int(is_late), world_size=2)
    values, signals = torch.zeros(1 << 24, device="cuda"), torch.distributed.new_group(backend="gloo")

    def step() -> None:
        torch.distributed.barrier(signals)
        time.sleep(2 * is_late)
        torch.distributed.all_reduce(values)
        torch.cuda.synchronize()

    while is_late:
        step()
    return step


KINDS: dict[str, Callable[[], Step]] = {
    "GPT-2": lambda: gpt2(decodes=False),
    "ResNet-50": lambda: resnet(50, 256, 224),
    "ResNet-18, small images": lambda: resnet(18, 64, 32),
    "ResNet-50, starved": lambda: resnet(50, 64, 224, input_seconds=0.1),
    "small perceptron": perceptron,
    "GPT-2, decoding": lambda: gpt2(decodes=True),
    "spinning kernel": lambda: lambda: (torch.cuda._sleep(400_000_000), torch.cuda.synchronize()),
    "waiting collective": waiting_collective,
}

if __name__ == "__main__":
    step = KINDS[sys.argv[1]]()
    for _ in range(2):
        step()
    print(flush=True)
    for line in sys.stdin:
        began, steps = time.monotonic(), 0
        while time.monotonic() - began < float(line):
            step()
            steps += 1
        print(steps / (time.monotonic() - began), flush=True)

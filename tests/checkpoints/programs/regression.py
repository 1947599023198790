"""A model whose weights show any mix of saves, since Adam's state and the data depend on the step."""

from __future__ import annotations

from collections.abc import Callable

import slow_disk
import torch


def model() -> torch.nn.Module:
    torch.manual_seed(0)
    return torch.nn.Sequential(torch.nn.Linear(8, 16), torch.nn.Tanh(), torch.nn.Linear(16, 1))


def sample(number: int) -> torch.Tensor:
    return torch.randn(4, 8, generator=torch.Generator().manual_seed(number))


def loss(network: torch.nn.Module, inputs: torch.Tensor) -> torch.Tensor:
    slow_disk.compute()
    return (network(inputs) - inputs.sum(-1, keepdim=True)).square().mean()


def report(network: torch.nn.Module) -> None:
    weights = [getattr(weight, "full_tensor", weight.detach)() for weight in network.parameters()]
    slow_disk.report_weights([weight.detach().numpy().tobytes() for weight in weights])


def pause_before_saving(name: str, step: Callable[[], int]) -> None:
    """Pauses in `torch.save` of the files that have `name` in theirs."""
    save = torch.save

    def slow(content: object, file: object, *args: object, **kwargs: object) -> None:
        if name in str(file):
            slow_disk.pause_in_save(step())
        save(content, file, *args, **kwargs)

    torch.save = slow

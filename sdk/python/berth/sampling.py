"""Which samples a worker of a `Gang` gets in each step, and the random numbers that its loader draws for them."""

from __future__ import annotations

import random
import sys
from collections.abc import Iterator
from typing import Any

from .group import torch


class _Batch(list[int]):
    """Seeds the loader's process that receives it, which happens just before that loads it."""

    seed = 0

    def __reduce__(self) -> Any:
        return _seeded, (self.seed, list(self))


def _seeded(seed: int, samples: list[int]) -> list[int]:
    torch.default_generator.manual_seed(seed)
    random.seed(seed)
    if "numpy" in sys.modules:
        sys.modules["numpy"].random.seed([seed >> 32, seed % 2**32])
    return samples


def order(samples: int, batch: int, own: range, steps: range, seed: int, shuffle: bool) -> Iterator[list[int]]:
    """This worker's samples in each step."""
    each, epoch, shuffled = samples // batch, -1, torch.zeros(0)
    for step in steps:
        if step // each != epoch:
            epoch = step // each
            shuffled = torch.randperm(samples, generator=torch.Generator().manual_seed(seed + epoch)) if shuffle else torch.arange(samples)
        first = step % each * batch
        taken = _Batch(shuffled[first + own.start : first + own.stop].tolist())
        taken.seed = hash((seed, step, own.start, len(own))) % 2**63
        yield taken

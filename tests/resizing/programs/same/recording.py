"""Data, a model and a record, for trainings that must come out the same however they are interrupted. Variables vary them."""

import hashlib
import multiprocessing
import os
import random
import time

import numpy as np
import torch

BATCH = 4
SAMPLES = int(os.environ.get("SAMPLES", "800"))
EPOCHS = 3
SAVE_STEPS = int(os.environ.get("SAVE_STEPS", "50"))
ACCUMULATE = int(os.environ.get("ACCUMULATE", "1"))
LOADER = {"num_workers": int(os.environ.get("WORKERS", "0")), "persistent_workers": "PERSISTENT" in os.environ}
# The scripts have no main guard, which the default of Python 3.14 needs.
multiprocessing.set_start_method("fork", force=True)


class Samples(torch.utils.data.Dataset):
    """Augmented with all three sources of random numbers."""

    def __init__(self, count: int = SAMPLES) -> None:
        self.count = count

    def __len__(self) -> int:
        return self.count

    def __getitem__(self, index: int) -> dict[str, torch.Tensor]:
        noise = 0 if "EXACT" in os.environ else torch.rand(4) + random.random() + np.random.rand()
        return {"ids": torch.tensor(index), "x": torch.sin(torch.arange(4.0) * index) + noise / 10}


class Model(torch.nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.layers = torch.nn.Sequential(torch.nn.Linear(4, 8), torch.nn.Dropout(0.2), torch.nn.Linear(8, 1))

    def forward(self, ids: torch.Tensor, x: torch.Tensor) -> dict[str, torch.Tensor]:
        if self.training:
            record("samples", *ids.tolist())
            time.sleep(0.2 if os.path.exists(os.environ.get("SLOW_WHILE", "")) else 0)
        return {"loss": (self.layers(x) - x[:, :1]).pow(2).mean()}


def seed() -> None:
    for seeder in (torch.manual_seed, random.seed, np.random.seed):
        seeder(7)


def record(*words: object) -> None:
    """A line in the task's log, and in the rank's file, which goes on through all attempts."""
    print(" ".join(map(str, ("record:", *words))) + "\n", end="")
    with open(f"record-{os.environ.get('RANK', '0')}", "a") as file:
        print(*words, file=file)


def record_weights(model: torch.nn.Module) -> None:
    record("weights", hashlib.sha256(b"".join(weights.detach().numpy().tobytes() for weights in model.parameters())).hexdigest())

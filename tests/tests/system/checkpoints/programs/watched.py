"""Knows nothing of Berth. As with `torch.save`, each rank's file is an archive."""

import zipfile
from pathlib import Path

from model import RANK, RANKS, train


def save(step: int, weights: str) -> None:
    with zipfile.ZipFile(f"step_{step}_rank{RANK}.pt", "w") as archive:
        archive.writestr("weights", weights)


first = max((int(file.name.split("_")[1]) for file in Path().glob("step_*.pt")), default=0)
shards = [zipfile.Path(f"step_{first}_rank{rank}.pt", "weights").read_text() for rank in RANKS] if first else []
train(first, shards, save)

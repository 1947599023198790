"""Saves its shards with Berth's package."""

import os
from pathlib import Path

import berth
from model import RANKS, train

task = berth.init()


def save(step: int, weights: str) -> None:
    def write(directory: Path) -> None:
        (directory / "weights").write_text(weights.ljust(int(os.environ.get("SHARD_BYTES", "0"))))

    saved = task.save_checkpoint(step, write, sharded=True, wait=120)
    assert saved, saved.reason


shards = [(task.resume_from / f"shard-{rank}/weights").read_text().rstrip() for rank in RANKS] if task.resume_from else []
train(int(os.environ["BERTH_RESUME_STEP"] or 0), shards, save)

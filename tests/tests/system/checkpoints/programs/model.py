"""A stand-in for a sharded model: each rank's weights depend on its rank and on every step so far."""

import hashlib
import os
import time
from collections.abc import Callable
from pathlib import Path

RANK = int(os.environ["RANK"])
RANKS = range(int(os.environ["WORLD_SIZE"]))
SAVE_STEPS = 10
#: Holds the step up to which the test lets the job train.
GATE = Path(os.environ["GATE"])


def train(first: int, shards: list[str], save: Callable[[int, str], None]) -> None:
    """`shards` are the weights of all ranks at step `first`, or none at the beginning."""
    weights = shards[RANK] if shards else f"{RANK} of element {os.environ.get('BERTH_ARRAY_INDEX')}"
    print(f"starts at step {first}", flush=True)
    for step in range(first + 1, int(os.environ["STEPS"]) + 1):
        while step > int(GATE.read_text() or 0):
            time.sleep(0.05)
        time.sleep(0.005)
        weights = hashlib.sha256(f"{weights} {step}".encode()).hexdigest()
        if step % SAVE_STEPS == 0:
            save(step, weights)
    print(f"weights {weights}", flush=True)

"""Fits a linear model by SGD. Each step's sample depends only on the step, so a resumed run ends with the same weights.

Needs Berth's Python package on the nodes.
"""

import json
import os
import random
import time
from pathlib import Path

import berth

STEPS = 1000
#: Stands in for the time that a large model would take.
STEP_SECONDS = float(os.environ.get("STEP_SECONDS", "0.5"))
LEARNING_RATE = 0.005
TRUE_WEIGHTS = [2.0, -3.0, 0.5]


def train_step(weights: list[float], step: int) -> float:
    """Updates `weights`, and returns the loss."""
    rng = random.Random(step)
    inputs = [rng.gauss(0, 1) for _ in weights]
    error = rng.gauss(0, 0.1)
    for index, value in enumerate(inputs):
        error += (weights[index] - TRUE_WEIGHTS[index]) * value
    for index, value in enumerate(inputs):
        weights[index] -= LEARNING_RATE * error * value
    time.sleep(STEP_SECONDS)
    return error**2


def main() -> None:
    task = berth.init()
    state = {"step": 0, "weights": [0.0] * len(TRUE_WEIGHTS)}
    if task.resume_from:
        state = json.loads((task.resume_from / "state.json").read_text())
    print(f"starts at step {state['step']}", flush=True)

    def write(directory: Path) -> None:
        (directory / "state.json").write_text(json.dumps(state))

    for step in range(state["step"] + 1, STEPS + 1):
        loss = train_step(state["weights"], step)
        state["step"] = step
        task.progress(step, loss=loss)
        # Also due when the cloud announces a reclaim.
        if task.checkpoint_due:
            task.save_checkpoint(step, write)
    Path("weights.json").write_text(json.dumps(state["weights"]))


if __name__ == "__main__":
    main()

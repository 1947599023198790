"""Makes one save of each of the first two attempts pause in its middle, so that a test can evict the job then."""

import hashlib
import itertools
import os
import time
from pathlib import Path

STEPS, SAVE_STEPS = 60, 10
#: By attempt.
SLOW_SAVES = {"1": 20, "2": 40}
SECONDS, STEP_SECONDS = 6, 0.05
_steps = itertools.count(1)


def compute() -> None:
    """Takes the time of a step. The job is to resume from its first save, so that has to be registered before the second."""
    time.sleep(STEP_SECONDS)
    if os.environ.get("SLOW") and next(_steps) == SAVE_STEPS + 5:
        while not Path(os.environ["NOTES"], "registered").exists():
            time.sleep(0.1)


def pause_in_save(step: int) -> None:
    attempt, notes = os.environ["BERTH_ATTEMPT"], Path(os.environ["NOTES"])
    if os.environ.get("SLOW") and step == SLOW_SAVES.get(attempt) and not (note := notes / f"saving-{attempt}-{os.getpid()}").exists():
        note.touch()
        time.sleep(SECONDS)


def report_start(step: int) -> None:
    Path(os.environ["NOTES"], f"start-{os.environ['BERTH_ATTEMPT']}").write_text(str(step))


def report_weights(arrays: list[bytes]) -> None:
    Path(os.environ["NOTES"], "weights").write_text(hashlib.sha256(b"".join(arrays)).hexdigest())

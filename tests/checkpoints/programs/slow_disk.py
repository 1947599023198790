"""Makes one save of each of the first two attempts pause in its middle, so that a test can evict the job then."""

import hashlib
import os
import time
from pathlib import Path

STEPS, SAVE_STEPS = 60, 10
#: By attempt.
SLOW_SAVES = {"1": 20, "2": 40}
SECONDS = 6


def pause_in_save(step: int) -> None:
    attempt, notes = os.environ["BERTH_ATTEMPT"], Path(os.environ["NOTES"])
    if os.environ.get("SLOW") and step == SLOW_SAVES.get(attempt) and not (note := notes / f"saving-{attempt}-{os.getpid()}").exists():
        # The job is to resume from the save before, so that one has to be registered.
        while not (notes / "registered").exists():
            time.sleep(0.1)
        note.touch()
        time.sleep(SECONDS)


def report_start(step: int) -> None:
    Path(os.environ["NOTES"], f"start-{os.environ['BERTH_ATTEMPT']}").write_text(str(step))


def report_weights(arrays: list[bytes]) -> None:
    Path(os.environ["NOTES"], "weights").write_text(hashlib.sha256(b"".join(arrays)).hexdigest())

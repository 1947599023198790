#!/usr/bin/env python3
"""Adds up the numbers from 1 on, with as many ranks as there happen to be.

In each step the ranks share the next numbers, and rank 0 adds up what they found. The job may be given another number of
ranks at any time (`berth scale`): it is asked for a checkpoint, stopped, and started again. A step that was lost or done
twice would show in the sum. Needs nothing but the standard library:

    python3 count.py --steps 20
"""

from __future__ import annotations

import argparse
import json
import os
import socket
import sys
import time
from pathlib import Path
from typing import IO

try:
    import berth
except ImportError:  # not installed: use the one of this checkout
    sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "sdk" / "python"))
    import berth

#: Numbers that the ranks share in one step.
BATCH = 1000
#: Ranks are started within this time of each other.
CONNECT_SECONDS = 60.0


class Team:
    """A line to rank 0 from each other rank."""

    def __init__(self, task: berth.Task) -> None:
        address = (os.environ.get("MASTER_ADDR", "127.0.0.1"), int(os.environ.get("MASTER_PORT", "29500")))
        self._is_first = task.rank == 0
        self._lines: list[IO[str]] = []
        if self._is_first and task.world_size > 1:
            with socket.create_server(address) as listener:
                listener.settimeout(CONNECT_SECONDS)
                self._lines = [listener.accept()[0].makefile("rw") for _ in range(task.world_size - 1)]
        elif not self._is_first:
            self._lines = [connect(address).makefile("rw")]

    def add(self, mine: int) -> int:
        """The sum over all ranks. Nobody is a step ahead of the others."""
        if not self._is_first:
            self._say(mine)
        total = sum(int(line.readline()) for line in self._lines)
        if self._is_first:
            total += mine
            self._say(total)
        return total

    def _say(self, number: int) -> None:
        for line in self._lines:
            print(number, file=line, flush=True)


def connect(address: tuple) -> socket.socket:
    deadline = time.monotonic() + CONNECT_SECONDS
    while True:
        try:
            return socket.create_connection(address)
        except OSError:  # rank 0 does not listen yet
            if time.monotonic() > deadline:
                raise
            time.sleep(0.05)


def main() -> None:
    parser = argparse.ArgumentParser(description="adds up numbers with any number of ranks")
    parser.add_argument("--steps", type=int, default=600, help="steps in all (600)")
    parser.add_argument("--step-ms", type=float, default=50.0, help="how long a step takes (50)")
    options = parser.parse_args()
    task = berth.init()
    step, total = 0, 0
    if task.resume_from is not None:
        step, total = json.loads((task.resume_from / "count.json").read_text())
    team = Team(task)
    while step < options.steps:
        numbers = range(step * BATCH + 1, (step + 1) * BATCH + 1)
        total += team.add(sum(numbers[task.rank :: task.world_size]))
        step += 1
        time.sleep(options.step_ms / 1000.0)
        task.progress(step, samples=step * BATCH)
        if task.rank == 0:
            print(f"step {step} with {task.world_size} ranks", flush=True)
            if task.checkpoint_due:
                state = json.dumps([step, total])
                task.save_checkpoint(step, lambda directory, state=state: (directory / "count.json").write_text(state))
                if task.stop_requested:
                    sys.exit(75)  # SIGTERM may lag, and a further step would be done again
    if task.rank == 0:
        print(f"sum {total}", flush=True)


if __name__ == "__main__":
    main()

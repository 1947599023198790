"""On SIGTERM it finishes ten more batches, asks its logger to flush, and saves. It says in `saved` that it got so far."""

from __future__ import annotations

import signal
import subprocess
import sys
from pathlib import Path

import torch
from workload import BATCH, Net, Sequences

LOGGER = "import signal, sys; signal.signal(signal.SIGTERM, lambda *_: sys.exit(1)); print(flush=True); print(input(), flush=True)"

# From Python 3.14 on, a loader's workers import this file.
if __name__ == "__main__":
    asked: list[int] = []
    signal.signal(signal.SIGTERM, lambda number, _: asked.append(number))
    logger = subprocess.Popen([sys.executable, "-c", LOGGER], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
    logger.stdout.readline()
    net, left = Net(), 10
    optimizer = torch.optim.SGD(net.parameters(), lr=0.01)
    # It mostly waits for its loader, and so looks like a launcher.
    for batch in torch.utils.data.DataLoader(Sequences(batch_seconds=0.5), BATCH, num_workers=2):
        net(batch["inputs"]).square().mean().backward()
        optimizer.step()
        left -= bool(asked)
        if not left:
            answer, _ = logger.communicate("flushed\n")
            Path("saved").write_text(f"{len(asked)} {answer.strip()}")
            break

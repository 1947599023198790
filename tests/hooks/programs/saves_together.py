"""On SIGTERM, the ranks meet at a barrier and save."""

from __future__ import annotations

import os
import signal
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist

asked: list[int] = []
signal.signal(signal.SIGTERM, lambda number, _: asked.append(number))
dist.init_process_group("gloo")
optimizer = torch.optim.SGD([torch.zeros(1)], 0.1)
optimizer.step()
reports = sys.modules["berth_hooks.pytorch.observer"].reporter._task is not None
Path(f"ready-{dist.get_rank()}").touch()
while not asked:
    time.sleep(0.05)
dist.barrier()
Path(f"saved-{dist.get_rank()}").write_text(f"{os.environ['LOCAL_RANK']} {reports}")

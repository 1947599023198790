"""Plain DDP with four loader workers. It saves every SAVE_STEPS, and resumes from the checkpoint that it is given or finds."""

from __future__ import annotations

import os
import sys
import threading
from pathlib import Path

import torch
import torch.distributed as dist
from torch.utils.data import DataLoader, DistributedSampler
from workload import BATCH, STEPS, Net, Sequences

SAVE_STEPS = int(os.environ.get("SAVE_STEPS", "0"))

# From Python 3.14 on, a loader's workers import this file.
if __name__ == "__main__":
    dist.init_process_group("gloo")
    net, done = Net(), 0
    saved = sys.argv[1:] or sorted(map(str, Path("out").glob("step-*.pt")))[-1:]
    if saved:
        state = torch.load(saved[0])
        net.load_state_dict(state["net"])
        done = state["step"]
    model = torch.nn.parallel.DistributedDataParallel(net)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    data = Sequences()
    loader = DataLoader(data, BATCH, sampler=DistributedSampler(data), num_workers=4)
    for step, batch in zip(range(done + 1, STEPS + 1), loader):
        optimizer.zero_grad()
        model(batch["inputs"]).square().mean().backward()
        optimizer.step()
        if dist.get_rank() == 1 and Path("hang").exists():
            Path("hang").unlink()
            threading.Event().wait()
        if dist.get_rank() == 0 and SAVE_STEPS and step % SAVE_STEPS == 0:
            Path("out").mkdir(exist_ok=True)
            torch.save({"net": net.state_dict(), "step": step}, "saving")
            Path("saving").rename(f"out/step-{step:06}.pt")
    dist.destroy_process_group()

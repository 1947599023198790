"""DistributedDataParallel with a model of 50 MB, which knows nothing of Berth: ddp.py LOG OUT [STEPS [SECONDS OF A STEP]]."""

import os
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn

log, out = sys.argv[1], Path(sys.argv[2])
steps, seconds = (int(sys.argv[3]), float(sys.argv[4])) if len(sys.argv) > 3 else (10**6, 0.2)
width = int(os.environ.get("WIDTH", "2500"))
dist.init_process_group("gloo")
rank, size = dist.get_rank(), dist.get_world_size()
torch.manual_seed(0)
model = nn.Sequential(nn.Linear(32, width), nn.ReLU(), nn.Linear(width, width), nn.ReLU(), nn.Linear(width, width))
optimizer = torch.optim.Adam(model.parameters(), fused=True)
first = 0
if (out / "last.pt").exists():
    saved = torch.load(out / "last.pt")
    model.load_state_dict(saved["model"])
    optimizer.load_state_dict(saved["optimizer"])
    first = saved["step"]
wrapped = nn.parallel.DistributedDataParallel(model)


def sent() -> int:
    """Bytes that this process has written, also to sockets."""
    return int(Path("/proc/self/io").read_text().split("wchar:")[1].split()[0])


before = 0
for step in range(first, steps):
    began = time.time()
    before = sent()
    optimizer.zero_grad()
    loss = wrapped(torch.randn(8, 32)).square().mean()
    loss.backward()
    optimizer.step()
    with open(log, "a") as file:
        file.write(f"{began:.3f} {step} {rank} {size} {os.getpid()}\n")
    if rank == 0 and step % 20 == 19 and step + 1 < steps:
        out.mkdir(exist_ok=True)
        torch.save({"model": model.state_dict(), "optimizer": optimizer.state_dict(), "step": step + 1}, out / "new")
        (out / "new").rename(out / "last.pt")
    time.sleep(seconds)
print(f"last step sent {sent() - before} bytes, loss {loss.item():.6f}")
dist.destroy_process_group()

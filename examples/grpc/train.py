"""DistributedDataParallel on any number of ranks, from its last checkpoint on. It knows nothing of Berth."""

import os
import time

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

STEPS = int(os.environ.get("STEPS", "400"))
PAUSE = float(os.environ.get("PAUSE", "0"))
CHECKPOINT = "out/checkpoint.pt"

dist.init_process_group("gloo")
rank, size = dist.get_rank(), dist.get_world_size()
images, labels = (part[rank::size] for part in torch.load("out/train.data"))
torch.manual_seed(0)
layer = torch.nn.Linear(64, 10)
first = 0
if os.path.exists(CHECKPOINT):
    saved = torch.load(CHECKPOINT)
    layer.load_state_dict(saved["model"])
    first = saved["step"]
print(f"rank {rank} of {size} starts at step {first}", flush=True)

model = DistributedDataParallel(layer)
optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
for step in range(first + 1, STEPS + 1):
    optimizer.zero_grad()
    torch.nn.functional.cross_entropy(model(images), labels).backward()
    optimizer.step()
    time.sleep(PAUSE)
    if rank == 0 and (step % 20 == 0 or step == STEPS):
        torch.save({"model": layer.state_dict(), "step": step}, CHECKPOINT + ".tmp")
        os.replace(CHECKPOINT + ".tmp", CHECKPOINT)
dist.destroy_process_group()

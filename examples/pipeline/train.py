"""Handwritten digits with torch.distributed.pipelining: each rank holds one stage, on a 1F1B schedule."""

import os
import time

import torch
import torch.distributed as dist
from sklearn.datasets import load_digits
from torch.distributed.pipelining import PipelineStage, Schedule1F1B

STEPS = int(os.environ.get("STEPS", "100"))
PAUSE = float(os.environ.get("PAUSE", "0"))
BATCH, MICROBATCHES = 256, 4

dist.init_process_group("gloo")
rank, size = dist.get_rank(), dist.get_world_size()
is_last = rank == size - 1
images, labels = load_digits(return_X_y=True)
images, labels = torch.tensor(images / 16, dtype=torch.float32), torch.tensor(labels)

torch.manual_seed(rank)
layers = torch.nn.Sequential(torch.nn.Linear(64, int(os.environ["OUTPUTS"])))
if not is_last:
    layers.append(torch.nn.ReLU())
optimizer = torch.optim.Adam(layers.parameters(), lr=0.01)
first = 0
if os.path.exists("checkpoint.pt"):
    saved = torch.load("checkpoint.pt")
    layers.load_state_dict(saved["stages"][rank]["model"])
    optimizer.load_state_dict(saved["stages"][rank]["optimizer"])
    first = saved["step"]
stage = PipelineStage(layers, rank, size, torch.device("cpu"))
schedule = Schedule1F1B(stage, MICROBATCHES, loss_fn=torch.nn.functional.cross_entropy)
print(f"stage {rank} of {size} starts at step {first}")

accuracy = torch.zeros(())
for step in range(first + 1, STEPS + 1):
    # The first stage needs the images of a batch, and the last one its labels.
    batch = torch.randint(len(labels), (BATCH,), generator=torch.Generator().manual_seed(step))
    optimizer.zero_grad()
    if rank == 0:
        schedule.step(images[batch])
    elif is_last:
        accuracy = (schedule.step(target=labels[batch]).argmax(1) == labels[batch]).float().mean()
    else:
        schedule.step()
    optimizer.step()
    dist.broadcast(accuracy, size - 1)
    time.sleep(PAUSE)
    if step % 20 == 0:
        stages = [None] * size if rank == 0 else None
        dist.gather_object({"model": layers.state_dict(), "optimizer": optimizer.state_dict()}, stages)
        if rank == 0:
            torch.save({"stages": stages, "step": step}, "checkpoint.new")
            os.replace("checkpoint.new", "checkpoint.pt")
            print(f"step {step} training accuracy {accuracy:.3f}")

if rank == 0 and accuracy > 0.95:
    print(f"{size} stages have learned the digits")
dist.destroy_process_group()

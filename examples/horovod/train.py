"""A linear fit with Horovod, which goes on from its last checkpoint."""

import os
import time

import horovod.torch as hvd
import torch

hvd.init()
torch.manual_seed(hvd.rank())
model = torch.nn.Linear(8, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
optimizer = hvd.DistributedOptimizer(optimizer, named_parameters=model.named_parameters())
first = 0
if os.path.exists("checkpoint.pt"):
    saved = torch.load("checkpoint.pt")
    model.load_state_dict(saved["model"])
    first = saved["step"]
print(f"rank {hvd.rank()} of {hvd.size()} starts at step {first}", flush=True)
hvd.broadcast_parameters(model.state_dict(), root_rank=0)
for step in range(first + 1, int(os.environ.get("STEPS", "50")) + 1):
    inputs = torch.randn(32, 8)
    loss = ((model(inputs) - inputs.sum(1, keepdim=True)) ** 2).mean()
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()
    time.sleep(float(os.environ.get("PAUSE", "0")))
    if hvd.rank() == 0 and step % 20 == 0:
        torch.save({"model": model.state_dict(), "step": step}, "checkpoint.pt")
print(f"rank {hvd.rank()} of {hvd.size()} loss {loss.item():.4f}", flush=True)

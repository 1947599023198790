"""DDP with a `GradScaler`, in which one rank overflows in two of 40 steps."""

import torch
import torch.distributed as dist

dist.init_process_group("gloo")
torch.manual_seed(dist.get_rank())
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(64, 64))
optimizer, scaler = torch.optim.SGD(model.parameters(), 0.01), torch.amp.GradScaler("cpu", init_scale=1024)
for step in range(40):
    optimizer.zero_grad()
    loss = model(torch.randn(8, 64)).pow(2).mean()
    scaler.scale(loss * (torch.inf if step in (15, 25) and dist.get_rank() == 1 else 1)).backward()
    scaler.step(optimizer)
    scaler.update()
print(f"scale {scaler.get_scale()}")
dist.barrier()
dist.destroy_process_group()

"""A `berth.Gang` whose rank 1 kills itself in the middle of a step, so that rank 0 waits for it in NCCL."""

from __future__ import annotations

import os
import signal
import time

import berth
import torch
from ranks import DEVICE, print_weights

KILL_STEP = 60

os.environ.update(NCCL_HOSTID=f"host-{os.getpid()}", NCCL_SOCKET_IFNAME="lo")
model = torch.nn.Linear(64, 64, device=DEVICE)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
gang = berth.Gang(model, optimizer)
for step in gang.steps(torch.randn(100 * 8, 64), batch=8, epochs=1):
    with step:
        time.sleep(0.05)
        loss = gang.model(step.batch.to(DEVICE)).square().mean()
        if step.number == KILL_STEP and os.environ["RANK"] == "1" and not os.environ.get("BERTH_JOINS"):
            os.kill(os.getpid(), signal.SIGKILL)
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
print_weights("Gang", model)

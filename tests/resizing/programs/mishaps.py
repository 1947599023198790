"""A `Gang` whose rank 0 dies in the first evaluation, and which stops early in its next attempt."""

import os
import signal
import time

import berth
import torch

model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.01)
gang = berth.Gang(model, optimizer)
for step in gang.steps(torch.ones(20, 1), 2, epochs=5):
    with step:
        gang.model(step.batch).sum().backward()
        optimizer.step()
    if step.ends_epoch:
        while not os.path.exists("settled"):
            time.sleep(0.05)
        if gang.rank == 0 and os.environ["BERTH_ATTEMPT"] == "1":
            os.kill(os.getpid(), signal.SIGKILL)
        torch.distributed.all_reduce(torch.ones(1))
    if step.number == 22:
        break

"""Handwritten digits with Accelerate, which goes on from its last checkpoint."""

import os
import time
from pathlib import Path

import torch
from accelerate import Accelerator
from accelerate.utils import ProjectConfiguration
from sklearn.datasets import load_digits
from torch.utils.data import DataLoader, TensorDataset

saved = [int(path.name.split("_")[1]) for path in Path("out/checkpoints").glob("checkpoint_*")]
project = ProjectConfiguration("out", automatic_checkpoint_naming=True, iteration=max(saved, default=-1) + 1)
accelerator = Accelerator(project_config=project)
images, labels = load_digits(return_X_y=True)
data = TensorDataset(torch.tensor(images / 16, dtype=torch.float32), torch.tensor(labels))
model = torch.nn.Sequential(torch.nn.Linear(64, 32), torch.nn.ReLU(), torch.nn.Linear(32, 10))
optimizer = torch.optim.SGD(model.parameters(), lr=0.2)
schedule = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.999)
accelerator.register_for_checkpointing(schedule)
model, optimizer, batches = accelerator.prepare(model, optimizer, DataLoader(data, batch_size=32, shuffle=True))
if saved:
    accelerator.load_state()
name = f"rank {accelerator.process_index} of {accelerator.num_processes}"
print(f"{name} starts at step {schedule.last_epoch}", flush=True)
while schedule.last_epoch < int(os.environ.get("STEPS", "60")):
    done = schedule.last_epoch % len(batches)
    for inputs, targets in accelerator.skip_first_batches(batches, done) if done else batches:
        loss = torch.nn.functional.cross_entropy(model(inputs), targets)
        accelerator.backward(loss)
        optimizer.step()
        optimizer.zero_grad()
        schedule.step()
        time.sleep(float(os.environ.get("PAUSE", "0")))
        if schedule.last_epoch % int(os.environ.get("SAVE_STEPS", "20")) == 0:
            accelerator.save_state()
print(f"{name} ends at step {schedule.last_epoch}", flush=True)
accelerator.end_training()

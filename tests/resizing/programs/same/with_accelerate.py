"""Accelerate, which goes on as its manual says: with `skip_first_batches`."""

import os

import accelerate
import torch
from recording import BATCH, EPOCHS, LOADER, Model, Samples, record, record_weights, seed

seed()
accelerator = accelerate.Accelerator(
    cpu=True,
    project_config=accelerate.utils.ProjectConfiguration("out", automatic_checkpoint_naming=True),
    dataloader_config=accelerate.DataLoaderConfiguration(use_seedable_sampler="SEEDABLE" in os.environ, dispatch_batches="DISPATCH" in os.environ),
)
model = Model()
optimizer = torch.optim.Adam(model.parameters())
schedule = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.99)
accelerator.register_for_checkpointing(schedule)
model, optimizer, batches = accelerator.prepare(model, optimizer, torch.utils.data.DataLoader(Samples(), BATCH, shuffle=True, **LOADER))
if os.path.exists("out/checkpoints"):
    accelerator.load_state()
first, done = divmod(schedule.last_epoch, len(batches))
for epoch in range(first, EPOCHS):
    for batch in accelerator.skip_first_batches(batches, done) if epoch == first and done else batches:
        accelerator.backward(model(**batch)["loss"])
        optimizer.step()
        optimizer.zero_grad()
        schedule.step()
        record("step", schedule.last_epoch)
record_weights(model)

"""A plain loop that saves on its own schedule. Its batch is that of one worker, so another size would change its result."""

import os

import torch
from recording import BATCH, EPOCHS, SAMPLES, SAVE_STEPS, Model, Samples, record, record_weights, seed

seed()
model, data, first = Model(), Samples(), 0
optimizer = torch.optim.SGD(model.parameters(), 0.01, momentum=0.9)
order = torch.cat([torch.randperm(SAMPLES) for _ in range(EPOCHS)]).view(-1, int(os.environ["WORLD_SIZE"]), BATCH)
if os.path.exists("last.pt"):
    saved = torch.load("last.pt")
    model.load_state_dict(saved["model"])
    optimizer.load_state_dict(saved["optimizer"])
    torch.set_rng_state(saved["random"])
    first = saved["step"]
for step in range(first, len(order)):
    loss = model(**torch.utils.data.default_collate([data[index] for index in order[step, 0].tolist()]))["loss"]
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()
    record("step", step + 1, loss.item())
    if step % SAVE_STEPS == 4:
        torch.save({"step": step + 1, "model": model.state_dict(), "optimizer": optimizer.state_dict(), "random": torch.get_rng_state()}, "last.pt")
record_weights(model)

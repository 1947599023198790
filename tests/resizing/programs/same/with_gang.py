"""`berth.Gang`, which may get another size."""

import berth
import torch
from recording import BATCH, EPOCHS, Model, Samples, record, record_weights, seed

seed()
model = Model()
optimizer = torch.optim.Adam(model.parameters())
gang = berth.Gang(model, optimizer)
for step in gang.steps(Samples(), BATCH, epochs=EPOCHS):
    with step:
        optimizer.zero_grad()
        gang.model(**step.batch)["loss"].backward()
        optimizer.step()
        record("step", step.number + 1)
record_weights(model)

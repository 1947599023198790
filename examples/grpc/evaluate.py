"""How well the trained model reads digits that it has not seen."""

import torch

saved = torch.load("out/checkpoint.pt")
layer = torch.nn.Linear(64, 10)
layer.load_state_dict(saved["model"])
images, labels = torch.load("out/test.data")
right = (layer(images).argmax(1) == labels).float().mean()
print(f"step {saved['step']}: {100 * right:.0f} % right")

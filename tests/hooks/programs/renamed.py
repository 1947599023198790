"""Trains for ever on a PyTorch that has renamed a function which the hooks use."""

from __future__ import annotations

import sys
import time
from importlib.machinery import SourceFileLoader

from_source = SourceFileLoader.get_code


def renamed(loader: SourceFileLoader, name: str) -> object:
    if name != "torch.serialization":
        return from_source(loader, name)
    return loader.source_to_code(loader.get_data(loader.path).replace(b" _save(", b" _write("), loader.path)


SourceFileLoader.get_code = renamed
torch = __import__("torch")
optimizer = torch.optim.SGD([torch.zeros(1)], 0.1)
torch.save(optimizer.state_dict(), "state.pt")
print("saved", file=sys.stderr)
while True:
    optimizer.step()
    time.sleep(0.05)

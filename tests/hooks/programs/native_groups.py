"""Uses PyTorch's process groups in ways that reach their native code, and prints what the hooks make of it."""

from __future__ import annotations

import re
import sys

import torch
import torch.distributed as dist


class Inheriting(dist.ProcessGroup):
    def getBackendName(self) -> str:
        return "inheriting"


try:
    Inheriting(0, 1).allreduce([torch.zeros(1)])
except RuntimeError as error:
    print("subclass:", type(error).__name__)

# The names that PyTorch's own functions call on a group, and wait for.
source = open(dist.distributed_c10d.__file__).read()  # noqa: SIM115
called = set(re.findall(r"work = \(?\s*(?:group|default_pg|pg)\.(\w+)\(", source)) & set(vars(dist.ProcessGroup))
hooked = {name for owner, name, *_ in sys.modules["berth_hooks.pytorch.timing"].TIMING.replaced if owner is dist.ProcessGroup}
print("collectives:", len(called) > 10, sorted(called - hooked))

"""Two ranks from `multiprocessing` on a node with two GPUs. Each prints the GPU that NCCL's backend chooses: spawned.py METHOD [own|parents].

The last word has the ranks, or their parent, set `LOCAL_RANK`.
"""

from __future__ import annotations

import os
import sys
from types import SimpleNamespace

import torch


def choose(rank: int) -> None:
    if "own" in sys.argv:
        os.environ["LOCAL_RANK"] = str(1 - rank)
    before = os.environ["LOCAL_RANK"]
    torch.cuda.device_count = lambda: 2
    options = SimpleNamespace(enable_reconfigure=False, process_group=None, global_ranks_in_group=[], group_rank=rank)
    # Each further group asks again.
    chosen = {torch.distributed.distributed_c10d._nccl2_device(options).index for _ in range(2)}
    assert os.environ["LOCAL_RANK"] == before
    os.write(1, f"rank {rank} chooses {chosen}\n".encode())


if __name__ == "__main__":
    if "parents" in sys.argv:
        os.environ["LOCAL_RANK"] = "1"
    torch.multiprocessing.start_processes(choose, nprocs=2, start_method=sys.argv[1])

"""A job of the acceptance test that says in a line of JSON how it finds its GPU, and then makes the mistake that MISTAKE names."""

import contextlib
import json
import os
import sys
import time

NO_TORCH = 77
HELD_BYTES = 2 << 30
#: Longer than the test waits for the next job.
LEFTOVER_SECONDS = 400

try:
    import torch
except ImportError:
    sys.exit(NO_TORCH)


def use_gpu() -> None:
    free_bytes, _ = torch.cuda.mem_get_info()
    computes = torch.ones(1000, device="cuda").sum().item() == 1000
    print(json.dumps({"free_bytes": free_bytes, "computes": computes}), flush=True)


def leave_process() -> None:
    """It leaves the job's session, and holds memory when the job ends."""
    is_holding, holds = os.pipe()
    if os.fork() == 0:
        os.setsid()
        use_gpu()
        held = torch.empty(HELD_BYTES, dtype=torch.uint8, device="cuda")
        os.write(holds, b"!")
        time.sleep(LEFTOVER_SECONDS)
        del held
        os._exit(0)
    os.close(holds)
    sys.exit(0 if os.read(is_holding, 1) else 1)


if torch.version.cuda is None:
    sys.exit(NO_TORCH)
mistake = os.environ["MISTAKE"]
if mistake == "leftover":
    leave_process()
use_gpu()
if mistake != "none":
    # A job that fails would count against its node. The driver sees the same either way.
    with contextlib.suppress(RuntimeError):
        if mistake == "out_of_memory":
            torch.empty(1 << 46, dtype=torch.uint8, device="cuda")
        else:
            torch.ones(4, device="cuda")[torch.tensor([9], device="cuda")].item()
        sys.exit(f"CUDA has not noticed the mistake {mistake}")

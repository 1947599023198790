"""`python3 -c` with a PyTorch whose CUDA is the CPU. Each GPU's activity goes into a file, for the stand-in NVML to show."""

import json
import os
import sys
import time
import types
from pathlib import Path

import torch
import torch.distributed as dist

NODE = Path("/srv/stand-in") / os.environ["BERTH_NODE_NAME"]
FAULT = (NODE / "fault").read_text()
GPU = 0 if FAULT == "first gpu" else int(os.environ["CUDA_VISIBLE_DEVICES"][-1])
STREAM = types.SimpleNamespace(device_index=0, stream_id=0)
state = {"pid": os.getpid(), "activity": "idle", "bytes": 400 << 20}


def show(**changes):
    state.update(changes)
    state["pid"] = os.getpid()
    file = NODE / f"rank-{os.environ['RANK']}"
    file.with_suffix(".new").write_text(json.dumps({"gpu": GPU, **state}))
    file.with_suffix(".new").replace(file)


class Event:
    def __init__(self, enable_timing):
        assert enable_timing

    def record(self, _stream):
        self.at = time.perf_counter()

    def query(self):
        return True

    def elapsed_time(self, end):
        # The host's clock sees only the launches.
        return 0.1 if FAULT == "timing" else 1000 * (end.at - self.at)


def on_cpu(create):
    def created(*args, **keys):
        if keys.get("device") == "cuda":
            keys["device"] = "cpu"
            if keys.get("dtype") == torch.uint8:
                show(bytes=state["bytes"] + args[0])
        return create(*args, **keys)

    return created


def allocate(*args, real=torch.empty, **keys):
    if args == (1 << 46,):
        raise torch.OutOfMemoryError
    return on_cpu(real)(*args, **keys)


def index(values, real=torch.tensor, **keys):
    if keys.get("device") != "cuda":
        return real(values, **keys)
    (NODE / "asserted").touch()
    raise RuntimeError("CUDA error: device-side assert triggered")


def free_memory():
    if FAULT == "poisoned" and (NODE / "asserted").exists():
        raise RuntimeError("CUDA error: unspecified launch failure")
    return 80 << 30, 80 << 30


def multiply(*_):
    if FAULT == "crash":
        raise RuntimeError("CUDA error: an illegal memory access was encountered")
    show(activity="working")
    time.sleep(0.02)


def all_reduce(tensor, real=dist.all_reduce):
    show(activity="waiting")
    real(tensor)
    show(activity="idle")


def gather(*args, real=dist.all_gather_object, **keys):
    show(activity="idle")
    real(*args, **keys)


torch.version.cuda = "13.0"
torch.tensor, torch.empty, torch.ones, torch.randn, torch.mm = index, allocate, on_cpu(torch.ones), on_cpu(torch.randn), multiply
torch._C._cuda_hasPrimaryContext = lambda _index: True
torch._C._cuda_getCurrentStream = lambda _index: (0, 0, 1)
vars(torch.cuda).update(
    Event=Event,
    _sleep=lambda cycles: time.sleep(cycles / 5e8),
    mem_get_info=free_memory,
    synchronize=lambda: None,
    is_initialized=lambda: True,
    current_device=lambda: 0,
    current_stream=lambda _device=None: STREAM,
    is_current_stream_capturing=lambda: False,
    get_device_properties=lambda _index: types.SimpleNamespace(uuid=f"fa4e0000-0000-4000-8000-{GPU:012x}"),
)
join, make_mesh = dist.init_process_group, dist.init_device_mesh
dist.init_device_mesh = lambda _cuda, shape: make_mesh("cpu", shape)
dist.init_process_group, dist.all_reduce, dist.all_gather_object = (lambda _nccl: join("gloo")), all_reduce, gather
if "MISTAKE" in os.environ:
    show = lambda **_: None
show()
exec(sys.argv[2], {"__name__": "__main__"})  # noqa: S102

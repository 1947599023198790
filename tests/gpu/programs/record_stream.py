"""Records what PyTorch calls in a step of `faulty.py`, and when the training's stream reaches and leaves each call.

It runs without the hooks, and has the arguments of `faulty.py`. It writes `stream-RANK.txt`, to check the tests' model of a stream. Each line has the call,
whether autograd's thread makes it, whether it belongs to a graph, whether it concerns the training's stream, and the two times in µs.
"""

from __future__ import annotations

import itertools
import sys
import threading
from pathlib import Path
from typing import Any

import faulty
import torch
import torch.distributed as dist
from ranks import join

WARM_STEPS, STEPS = 10, 3

calls: list[tuple[str, bool, bool, bool, Any, Any]] = []


def mark() -> Any:
    return torch.cuda.default_stream().record_event(torch.cuda.Event(enable_timing=True))


def note(name: str, stream: Any, before: Any, after: Any) -> None:
    is_autograd = threading.current_thread() is not threading.main_thread()
    calls.append((name, is_autograd, torch._C._current_graph_task_id() != -1, stream == torch.cuda.default_stream(), before, after))


def note_moment(name: str) -> None:
    now = mark()
    note(name, torch.cuda.current_stream(), now, now)


def record(owner: Any, name: str, label: str) -> None:
    original = getattr(owner, name)

    def recorded(self: Any, *args: Any, **kwargs: Any) -> Any:
        before, result = mark(), original(self, *args, **kwargs)
        note(label, self if label == "wait_event" else torch.cuda.current_stream(), before, mark())
        return result

    recorded.__code__ = recorded.__code__.replace(co_name=name)
    setattr(owner, name, recorded)


def backward(loss: torch.Tensor, original: Any = torch.Tensor.backward) -> None:
    note_moment("backward")
    original(loss)
    note_moment("backward_ended")


join()
steps = faulty.train()
list(itertools.islice(steps, WARM_STEPS))
record(torch.cuda.Stream, "wait_event", "wait_event")
for collective in {"_allgather_base", "_reduce_scatter_base", "all_gather_single", "reduce_scatter_single"} & set(dir(dist.ProcessGroup)):
    record(dist.ProcessGroup, collective, "collective")
torch.Tensor.backward = backward
start = mark()
for _ in itertools.islice(steps, STEPS):
    note_moment("step")
torch.cuda.synchronize()
rows = ([name, *map(int, flags), *(round(start.elapsed_time(event) * 1000) for event in (before, after))] for name, *flags, before, after in calls)
Path(f"stream-{dist.get_rank()}.txt").write_text("".join(" ".join(map(str, row)) + "\n" for row in rows))
dist.barrier()
sys.exit()

"""What a rank writes to its log when its job hangs: the stacks of its threads, and PyTorch's flight recorder."""

from __future__ import annotations

import contextlib
import functools
import os
import sys
import threading
import traceback


def show(rank: int) -> None:
    """Writes the stack of every other thread to standard error. No signal is needed for it: `faulthandler` may end the process."""
    names = {thread.ident: thread.name for thread in threading.enumerate()}
    parts = [f"berth: no step for too long; stack traces of all threads follow, for rank {rank} (pid {os.getpid()})\n"]
    for ident, frame in sys._current_frames().items():
        if ident != threading.get_ident() and not str(names.get(ident)).startswith("berth-"):
            parts.append(f"thread {names.get(ident, ident)}:\n")
            parts.extend(traceback.format_stack(frame))
    _say("".join(parts))
    if "torch.distributed.distributed_c10d" in sys.modules:
        # The recorder's lock may be held by what hangs.
        threading.Thread(target=_save_flight_record, args=(rank,), name="berth-recorder", daemon=True).start()


def _flight_records() -> list[bytes]:
    """One for each backend in use, those of GPUs first."""
    native, groups = sys.modules["torch"]._C._distributed_c10d, sys.modules["torch.distributed.distributed_c10d"]._world.pg_names
    dumps = [native._dump_nccl_trace] if hasattr(native, "_dump_nccl_trace") else []
    # From PyTorch 2.15 on, backends have recorders of their own, and without a name this reads Gloo's.
    if "backend:" in (getattr(getattr(native, "_dump_fr_trace", None), "__doc__", None) or ""):
        names = {group._get_backend(device).name() for group in list(groups) for device in group._device_types}
        dumps += [functools.partial(native._dump_fr_trace, backend=name) for name in sorted(names - {"gloo"})]
    dumps += [native._dump_fr_trace] if hasattr(native, "_dump_fr_trace") else []
    return [dump() for dump in dumps]


def _save_flight_record(rank: int) -> None:
    import pickle

    try:
        records = [(record, entries[-1]) for record in _flight_records() if (entries := pickle.loads(record).get("entries"))]
        if not records:
            return
        record, last = records[0][0], max((last for _, last in records), key=lambda entry: entry["time_created_ns"])
        default = os.path.join(os.environ["BERTH_TASK_DIR"], "flight_recorder", "rank_")
        path = f"{os.environ.get('TORCH_FR_DUMP_TEMP_FILE', default)}{rank}"
        os.makedirs(os.path.dirname(path) or ".", exist_ok=True)
        with open(path, "wb") as file:
            file.write(record)
        _say(
            f"berth: the last collective of rank {rank} is number {last['collective_seq_id']}, {last['profiling_name']}"
            f" of {last['input_sizes']}; its flight recorder is in {path}\n"
        )
    except Exception as error:  # noqa: BLE001 - whatever it is, the stacks are written
        _say(f"berth: the flight recorder of rank {rank} is not saved: {error!r}\n")


def _say(text: str) -> None:
    with contextlib.suppress(OSError):
        os.write(2, text.encode("utf-8", "backslashreplace"))

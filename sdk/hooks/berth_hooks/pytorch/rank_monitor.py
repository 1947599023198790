"""A thread in each rank that reports its step times and, while it makes no step, its signs of life and where it is."""

from __future__ import annotations

import atexit
import contextlib
import heapq
import os
import signal
import sys
import threading
import time
import zlib
from typing import Any, Callable

from .. import connection
from ..client.channel import Message
from ..client.task import Task
from . import loader_speed
from .step_timer import COLLECTIVE, INPUT, MODEL, SCRIPT, StepTimer

#: Reports are this many steps apart, within these bounds.
STEPS_PER_REPORT, MIN_SECONDS, MAX_SECONDS = 4, 0.25, 1.0
#: Of more steps than this, a report has a selection.
MAX_SAMPLES = 12
#: After so long without a sign of life, the monitor looks for less obvious ones.
STALL_SECONDS = 2.0
#: CUDA takes longer than this for an event only if it blocks.
PROBE_SECONDS = 0.2
RANK_VARIABLES = ("OMPI_COMM_WORLD_RANK", "PMI_RANK", "RANK")
SIZE_VARIABLES = ("OMPI_COMM_WORLD_SIZE", "PMI_SIZE", "WORLD_SIZE")
#: Stages that no wrapper has shown are numbered from here on.
OWN_STAGES = 1 << 30
#: A process with one of these modules, or inside one of these functions, waits for a person.
INTERACTIVE_MODULES, INTERACTIVE_FUNCTIONS = ("ipykernel.kernelapp", "pydevd"), ("interaction", "interact")


def _number(names: tuple[str, ...], default: int) -> int:
    values = (os.environ.get(name, "") for name in names)
    return next((int(value) for value in values if value.isdecimal()), default)


def _selection_key(step: int) -> int:
    """The same on all ranks, so that they select the same steps, and in no rhythm that a script could share."""
    return step * 0x9E3779B1 & 0xFFFFFFFF


def _show_stacks_when_signalled() -> None:
    """The agent sends SIGURG to a rank that has stopped answering. `faulthandler` needs no interpreter lock."""
    import faulthandler

    with contextlib.suppress(OSError, ValueError, RuntimeError):
        if signal.getsignal(signal.SIGURG) == signal.SIG_DFL:
            faulthandler.register(signal.SIGURG, file=2, all_threads=True)


def default_group() -> Any:
    """The process group of all ranks; none outside one."""
    c10d = sys.modules.get("torch.distributed.distributed_c10d")
    return getattr(getattr(c10d, "GroupMember", None), "WORLD", None)


class RankMonitor:
    """One for each process. It starts once the process is known to be a rank."""

    def __init__(self, timer: StepTimer, on_stall: Callable[[], object]) -> None:
        self._timer, self._on_stall = timer, on_stall
        #: Why the hooks no longer time steps; empty while they do.
        self.failure = ""
        #: The elements of the optimizer's parameters, by which ranks without a wrapper are known to hold the same model.
        self.parameters = 0
        self.gpu_uuid = ""
        #: Held while the monitor calls CUDA or changes PyTorch's hooks, and to change the two attributes below.
        self.lock = threading.Lock()
        #: The CUDA graph that is being captured. A query from another thread would invalidate it.
        self.capturing: Any = None
        #: A global forward hook would become part of what is compiled.
        self.compiles = False
        self._task: Task | None = None
        self._rank, self._world_size, self._is_in_group = 0, 1, False
        self._seen = (-1, -1)
        self._alive_at = time.monotonic()
        self._seconds = MIN_SECONDS
        self._forward_hook: Any = None
        # An event in the training's stream, and whether it has outlasted a look.
        self._probe: tuple[Any, bool] | None = None
        self._prober: threading.Thread | None = None
        self._stream_report: Message | None = None
        self._is_exiting = False
        self._input_waits = loader_speed.RecurringWaits()

    def start(self) -> None:
        if self._task is not None:
            return
        self._task = connection.task()
        # Lightning sets no `RANK`.
        by_node = _number(("NODE_RANK",), 0) * _number(("LOCAL_WORLD_SIZE",), 1) + _number(("LOCAL_RANK",), 0)
        self._rank, self._world_size = _number(RANK_VARIABLES, by_node), _number(SIZE_VARIABLES, 1)
        self._task._rank_in_training = lambda: self._rank
        _show_stacks_when_signalled()
        # Registered after the task's own, so it runs before that.
        atexit.register(self._exit)
        if "multiprocessing.util" in sys.modules:
            sys.modules["multiprocessing.util"].Finalize(None, self._exit, exitpriority=1)
        threading.Thread(target=self._run, name="berth-monitor", daemon=True).start()

    def joins(self, rank: object, world_size: object) -> None:
        """The process is about to join a group, with these arguments. A spawned one has no variables that say the same."""
        self.start()
        if isinstance(rank, int) and isinstance(world_size, int) and 0 <= rank < world_size:
            self._rank, self._world_size = rank, world_size

    def stop_probing_forwards(self) -> None:
        with self.lock:
            self.compiles = True
            self.remove_forward_hook()

    def _exit(self) -> None:
        if not self._is_exiting and self._task is not None and self._task._pid == os.getpid():
            self._is_exiting = True
            self._task._post_rank({**self._identity(), "phase": "exiting", "active": True})

    def _run(self) -> None:
        assert self._task is not None
        while True:
            time.sleep(self._seconds)
            if self._is_exiting:
                return
            try:
                message = self._report()
            except Exception as error:  # noqa: BLE001 - whatever it is, the training must run on
                self.fail(error)
                message = self._identity()
            if not self._is_exiting:
                self._task._post_rank(message)

    def fail(self, error: Exception) -> None:
        if not self.failure:
            self.failure = f"{type(error).__name__}: {error}"
            print(f"berth: the hooks of rank {self._rank} have failed, and time no more steps: {self.failure}", file=sys.stderr)

    def _identity(self) -> Message:
        message: Message = {"rank": self._rank, "world_size": self._world_size}
        message.update(step=self._timer.steps, stage=self._stage(), gpu_uuid=self.gpu_uuid, failure=self.failure)
        return message

    def _stage(self) -> int:
        timer = self._timer
        if timer.first_replica is not None:
            return timer.first_replica
        if timer.is_stage:
            return OWN_STAGES + self._rank
        return 0 if timer.has_wrapper else zlib.crc32(b"%d" % self.parameters) % OWN_STAGES

    def _report(self) -> Message:
        timer, now, group = self._timer, time.monotonic(), default_group()
        if group is not None:
            self._rank, self._world_size = group.rank(), group.size()
        self._is_in_group = group is not None and self._world_size > 1
        before, self._seen = self._seen, (timer.steps, timer.signs_of_life)
        steps = self._seen[0] - max(before[0], 0)
        self._seconds = min(max(self._seconds * STEPS_PER_REPORT / steps, MIN_SECONDS), MAX_SECONDS) if steps else self._seconds
        message = {**self._identity(), "samples": self._take_samples(), "active": self._seen != before}
        if message["active"]:
            self._alive_at, self._probe = now, None
        elif now - self._alive_at >= STALL_SECONDS:
            self._seconds = MAX_SECONDS
            self._on_stall()
            message.update(self._whereabouts(group))
        return message

    def _take_samples(self) -> list[list[int]]:
        waiting = self._timer.samples
        steps = [waiting.popleft() for _ in range(len(waiting))]
        if not self._is_in_group or self.failure or not steps:
            return []
        workers = self._timer.loader_workers
        batch_seconds = loader_speed.seconds_per_batch(workers)
        if workers > 1:
            for note, spent in steps:
                spent[INPUT] = self._input_waits.spread(spent[INPUT], note.batches, workers, batch_seconds)
        steps = sorted(heapq.nsmallest(MAX_SAMPLES, steps, key=lambda step: _selection_key(step[0].step)))
        samples = []
        for note, spent in steps:
            seconds = (spent[MODEL], spent[SCRIPT], spent[INPUT], spent[COLLECTIVE], note.cpu_wait_ns / 1e9, note.batches * batch_seconds)
            samples.append([note.step, *(max(0, round(part * 1e6)) for part in seconds), note.work])
        return samples

    def _whereabouts(self, group: Any) -> Message:
        """Where a rank without obvious signs of life is."""
        timer = self._timer
        if not threading.main_thread().is_alive() and timer.thread == threading.main_thread().ident:
            return {"phase": "exiting"}
        if self._waits_for_person():
            return {"active": True}
        if self.failure:
            # It may well be loading batches unseen, so only its forward passes and its CPU time speak for it.
            self._probe_forwards()
            return {}
        part = timer.timeline.part
        if part in (MODEL, SCRIPT):
            self._probe_forwards()
        # The host runs ahead of its GPU, and may block in a collective that the GPU has not reached.
        seen = self._look_at_stream() if part != INPUT else None
        seen = seen or {"phase": {INPUT: "input", COLLECTIVE: "collective"}.get(part, "running")}
        if seen.get("phase") != "collective":
            return seen
        collectives = 0
        # Not every backend counts them.
        with contextlib.suppress(Exception):
            collectives = group._get_sequence_number_for_group()
        return {"phase": "collective", "collective": timer.collective, "collectives": collectives}

    def _waits_for_person(self) -> bool:
        frame = sys._current_frames().get(self._timer.thread or 0)
        while frame is not None and frame.f_code.co_name not in INTERACTIVE_FUNCTIONS:
            frame = frame.f_back
        return frame is not None or hasattr(sys, "ps1") or any(name in sys.modules for name in INTERACTIVE_MODULES)

    def _look_at_stream(self) -> Message | None:
        """A host that waits for its GPU spins. That is no work unless the stream advances, which an event in it shows."""
        if self._timer.timeline.stream is None:
            return None
        # CUDA blocks the caller while the stream's queue is full, and this thread must go on reporting.
        if self._prober is None or not self._prober.is_alive():
            self._prober = threading.Thread(target=self._probe_stream, name="berth-probe", daemon=True)
            self._prober.start()
        self._prober.join(PROBE_SECONDS)
        return self._stream_report

    def _probe_stream(self) -> None:
        timeline = self._timer.timeline
        # After a CUDA error, every call raises. The script will meet that itself.
        with self.lock, contextlib.suppress(RuntimeError):
            if self.capturing is not None:
                self._stream_report = None
                return
            is_waiting = timeline.part_on_gpu() == COLLECTIVE
            self._stream_report = {"phase": "collective" if is_waiting else "device"}
            event, has_waited = self._probe or (None, False)
            if event is not None and not event.query():
                self._probe = (event, True)
                return
            event, began = sys.modules["torch"].cuda.Event(), time.monotonic()
            event.record(timeline.stream)
            self._probe = (event, time.monotonic() - began > PROBE_SECONDS)
            self._stream_report = {"active": True} if has_waited else None

    def _probe_forwards(self) -> None:
        """Notices the next forward pass of any module. A lasting hook would slow all of them down."""
        modules = sys.modules.get("torch.nn.modules.module")
        with self.lock:
            if self._forward_hook is None and not self.compiles and hasattr(modules, "register_module_forward_pre_hook"):
                self._forward_hook = modules.register_module_forward_pre_hook(self._on_forward)  # type: ignore[union-attr]

    def _on_forward(self, _module: object, _inputs: object) -> None:
        self._timer.signs_of_life += 1
        self.remove_forward_hook()

    def remove_forward_hook(self) -> None:
        hook, self._forward_hook = self._forward_hook, None
        if hook is not None:
            hook.remove()

"""The default process group of PyTorch, made anew for each generation, and ended at once when a member is lost."""

from __future__ import annotations

import contextlib
import datetime
import importlib
import os
import re
import socket
import sys
import threading
from typing import Any

from .membership import Generation

torch: Any = importlib.import_module("torch")
dist: Any = importlib.import_module("torch.distributed")

#: Berth gives a change up before this.
MEET = datetime.timedelta(minutes=11)
#: Older versions of NCCL can deadlock when they are aborted.
ABORTS_SINCE = (2, 26)
#: Of PyTorch's first backend for NCCL, and of the one that replaces it from 2.15 on.
GROUP_CALLS = (("_group_start", "_group_end"), ("_start_coalescing", "_end_coalescing"))
#: How long a call of NCCL that does not block may stay unfinished. PyTorch would wait for 30 minutes.
NCCL_SECONDS = 300
#: Gloo raises plain `RuntimeError`s.
OF_PEER = re.compile(r"gloo|NCCL|Connection (closed|reset)|Broken pipe", re.IGNORECASE)


class PeerLostError(RuntimeError):
    """The group was ended under a step."""


def is_of_peer(error: BaseException) -> bool:
    """True if another process may be the cause."""
    is_known = isinstance(error, (PeerLostError, getattr(dist, "DistError", PeerLostError)))
    return is_known or (isinstance(error, RuntimeError) and bool(OF_PEER.search(str(error))))


def _group_calls(backend: Any) -> tuple[str, ...]:
    """The methods that begin and end a group call of NCCL; empty if the backend has none."""
    return next((names for names in GROUP_CALLS if all(hasattr(backend, name) for name in (*names, "abort"))), ())


def _obstacle_to_aborts() -> str:
    if tuple(torch.cuda.nccl.version()[:2]) < ABORTS_SINCE:
        return "NCCL is older than 2.26"
    return "" if _group_calls(dist.ProcessGroupNCCL) else f"PyTorch {torch.__version__} has no known way to abort NCCL"


class Group:
    """Each process keeps a store, since any may become rank 0. `survives` if the training could go on after the loss of a member."""

    def __init__(self, device: Any, survives: bool) -> None:
        self._device = device
        self._backend = "cpu:gloo,cuda:nccl" if device.type == "cuda" else "gloo"
        #: False if a loss has to end the processes. NCCL's own error handling then stays on.
        obstacle = _obstacle_to_aborts() if survives and device.type == "cuda" else ""
        self.survives = survives and not obstacle
        if obstacle and os.environ.get("RANK", "0") == "0":
            print(f"berth: {obstacle}, so the loss of a worker restarts the job from its checkpoint", file=sys.stderr)
        # The backend of PyTorch 2.15 would otherwise choose its GPU by `LOCAL_RANK`, whatever the model's is.
        is_bound = device.type == "cuda" and device.index is not None and hasattr(dist, "ProcessGroupNCCL2")
        self._options = {"device_id": device} if is_bound else {}
        if device.type == "cuda" and self.survives:
            os.environ.setdefault("TORCH_NCCL_NONBLOCKING_TIMEOUT", str(NCCL_SECONDS))
            # NCCL can be aborted only if its calls do not block, and if the watchdog does not end the process first.
            os.environ.update(TORCH_NCCL_USE_COMM_NONBLOCKING="1", TORCH_NCCL_ASYNC_ERROR_HANDLING="0")
        self._store: Any = None
        self._lock = threading.Lock()
        self._connections: list[socket.socket] = []
        self._is_aborted = False

    @property
    def port(self) -> int:
        """Of its store."""
        if self._store is None:
            self._store = dist.TCPStore("localhost", 0, is_master=True, wait_for_workers=False, timeout=MEET)
        return int(self._store.port)

    def form(self, generation: Generation | None) -> None:
        """The first one, for none, is that of the task's variables, or of this process alone."""
        before = _connections()
        if generation is not None:
            store = dist.TCPStore(generation.address, generation.port, timeout=MEET)
            store = dist.PrefixStore(f"generation-{generation.number}", store)
            dist.init_process_group(self._backend, store=store, rank=generation.rank, world_size=generation.world_size, **self._options)
        elif int(os.environ.get("WORLD_SIZE", "1")) > 1:
            dist.init_process_group(self._backend, **self._options)
        else:
            dist.init_process_group(self._backend, store=dist.HashStore(), rank=0, world_size=1, **self._options)
        # Some versions connect only when they have to.
        dist.all_reduce(torch.zeros(1))
        new = [_peer(number) for name, number in _connections().items() if name not in before]
        with self._lock:
            self._connections, self._is_aborted = [own for own in new if own is not None], False
        if self._device.type == "cuda":
            # NCCL connects at its first exchange, and a communicator that is not there yet cannot be aborted.
            dist.all_reduce(torch.zeros(1, device=self._device))
            self.check()

    def abort(self) -> None:
        """Frees every thread here that waits for a peer, and every peer that waits for this process. From any thread."""
        with self._lock:
            if self._is_aborted:
                return
            self._is_aborted = True
            # Gloo's own abort frees nobody from a peer that is silent.
            for connection in self._connections:
                with contextlib.suppress(OSError):
                    connection.shutdown(socket.SHUT_RDWR)
            if self._device.type == "cuda" and self.survives and dist.is_initialized():
                self._abort_nccl()

    def _abort_nccl(self) -> None:
        """All communicators in one group call, the script's too: the abort of one waits for the kernels of the others."""
        backends = []
        for group in list(dist.distributed_c10d._world.pg_names):
            with contextlib.suppress(RuntimeError):  # a group for CPUs only
                backends.append(group._get_backend(self._device))
        default = dist.group.WORLD._get_backend(self._device)
        start, end = (getattr(default, name) for name in _group_calls(default))
        with contextlib.ExitStack() as stack:
            # This fails if the script is stuck inside such a group itself.
            with contextlib.suppress(RuntimeError):
                start()
                stack.callback(end)
            for backend in reversed(backends):
                backend.abort()

    def check(self) -> None:
        """Raises unless all exchanges so far were real ones. Those of NCCL end without an error when they are aborted."""
        if self._device.type == "cuda":
            torch.cuda.current_stream(self._device).synchronize()
        if self._is_aborted:
            raise PeerLostError("a worker was lost")

    def close(self) -> None:
        """Ends it in order."""
        with self._lock:
            for connection in self._connections:
                connection.close()
            self._connections, self._is_aborted = [], True
        if dist.is_initialized():
            dist.destroy_process_group()


def _connections() -> dict[str, int]:
    found = {}
    for entry in os.scandir("/proc/self/fd"):
        with contextlib.suppress(OSError):
            if (name := os.readlink(entry.path)).startswith("socket:"):
                found[name] = int(entry.name)
    return found


def _peer(number: int) -> socket.socket | None:
    """A copy of the socket, if it is a connection over the network."""
    with contextlib.suppress(OSError):
        own = socket.socket(fileno=os.dup(number))
        if own.family != socket.AF_UNIX and not own.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN):
            return own
        own.close()
    return None

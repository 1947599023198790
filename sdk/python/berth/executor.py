"""Runs functions on the cluster, in the manner of `concurrent.futures`."""

from __future__ import annotations

import concurrent.futures
import contextlib
import functools
import itertools
import sys
import tempfile
import threading
import time
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any, Callable, TypeVar

from .client import Client
from .command import BerthError
from .job import Job
from .packing import dumps, pack
from .results import Call, Chunk, Collector, Future

T = TypeVar("T")

#: Calls that come closer together than this are submitted as one array.
GATHER_SECONDS = 0.01
#: So often it looks whether the program has been interrupted.
LOOK_SECONDS = 0.2
#: Of one array. Every element gets a copy of all its arguments.
MOST_CHUNKS = 1000
MOST_BYTES = 4 << 20
#: `map` tries so many calls, for so long, to see whether they are quick. Quick ones fill jobs of this length.
TRIALS = 2
TRIAL_SECONDS = 1.0
CHUNK_SECONDS = 1.0
OWN_KEYS = ("command", "groups", "jobs", "kind", "array", "parameters", "upload", "download")


class Executor(concurrent.futures.Executor):
    """Makes each call a job. `keys` are those of a job file, such as `gpus=1` or `time_limit="2h"`.

    At most `max_workers` jobs run at a time. `python` is the interpreter on the nodes: by default this one, and
    `python3` in an `image`. It needs the same minor version, and the packages that the function imports.
    """

    def __init__(
        self, max_workers: int | None = None, *, client: Client | None = None, python: str | None = None, **keys: Any
    ) -> None:
        for key in set(keys) & set(OWN_KEYS):
            raise ValueError(f"an executor sets `{key}` itself; leave it out, or use Client.submit")
        if max_workers is not None and max_workers < 1:
            raise ValueError("max_workers must be at least 1")
        self._client = client or Client()
        self._python = python or ("python3" if "image" in keys else sys.executable)
        self._keys = keys
        self._most = max_workers
        self._numbers = itertools.count()
        self._lock = threading.Lock()
        self._new: list[Chunk] = []
        self._unwanted: list[Job] = []
        self._open: dict[concurrent.futures.Future[Any], Call] = {}
        self._sender: threading.Thread | None = None
        self._news = threading.Event()
        self._is_shut = False

    def submit(self, fn: Callable[..., T], /, *args: Any, **kwargs: Any) -> Future[T]:  # type: ignore[override,unused-ignore]
        """The function and its arguments are copied now, and the caller's own modules when its job is submitted.

        What keeps the job from being submitted is in the future.
        """
        calls = self._calls(fn, [(args, kwargs)])
        self._add([Chunk(calls)])
        return calls[0].future

    def map(  # type: ignore[override,unused-ignore]
        self,
        fn: Callable[..., T],
        *iterables: Iterable[Any],
        timeout: float | None = None,
        chunksize: int | None = None,
        return_exceptions: bool = False,
    ) -> Iterator[T]:
        """Results in order. One job makes `chunksize` calls: by default one, and more if they turn out to be quick.

        A call's exception is raised at its turn and cancels the rest. With `return_exceptions` it stands in the place
        of the result.
        """
        if chunksize is not None and chunksize < 1:
            raise ValueError("chunksize must be at least 1")
        deadline = None if timeout is None else time.monotonic() + timeout
        calls = self._calls(fn, [(args, {}) for args in zip(*iterables)])
        # The ranks of a gang would not agree on where to stop.
        is_alone = not self._keys.keys() & {"workers", "min_workers", "max_workers", "launcher"}
        if chunksize is None and is_alone and len(calls) > 4 * TRIALS:
            threading.Thread(target=self._try_first, args=(calls,), name="berth-map").start()
        else:
            self._add(_chunks(calls, chunksize or 1))
        return _in_order([call.future for call in calls], deadline, return_exceptions)

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        """`cancel_futures` also ends the calls that run."""
        with self._lock:
            self._is_shut = True
            futures = list(self._open)
        for future in futures if cancel_futures else ():
            future.cancel()
        if wait:
            concurrent.futures.wait(futures)
            if sender := self._sender:
                sender.join()

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        """An interrupted block leaves no job behind."""
        try:
            self.shutdown(cancel_futures=kind is KeyboardInterrupt)
        except KeyboardInterrupt:
            self.shutdown(cancel_futures=True)
            raise

    def _calls(self, fn: Callable[..., T], arguments: list[tuple[Any, Any]]) -> list[Call]:
        name, code = str(getattr(getattr(fn, "func", fn), "__name__", "call")).strip("<>"), dumps(fn)
        calls = [Call(name, (next(self._numbers), code, dumps(given))) for given in arguments]
        with self._lock:
            if self._is_shut:
                raise RuntimeError("cannot schedule new futures after shutdown")
            for call in calls:
                self._open[call.future] = call
                call.future.add_done_callback(functools.partial(self._on_done, call))
            if self._sender is None:
                self._sender = threading.Thread(target=self._send, name="berth-executor")
                self._sender.start()
        return calls

    def _try_first(self, calls: list[Call]) -> None:
        trials, rest = calls[:TRIALS], calls[TRIALS:]
        self._add(_chunks(trials, 1))
        concurrent.futures.wait([call.future for call in trials], TRIAL_SECONDS)
        fit = int(CHUNK_SECONDS / max(1e-6, *(call.seconds for call in trials)))
        size = max(1, min(fit, -(-len(rest) // TRIALS), MOST_BYTES // max(len(call.packed[2]) for call in rest)))
        self._add(_chunks(rest, size, is_loose=size > 1))

    def _add(self, chunks: list[Chunk]) -> None:
        with self._lock:
            for chunk in chunks:
                for call in chunk.calls:
                    call.chunk = chunk
                self._new.append(chunk)
                self._news.set()

    def _on_done(self, call: Call, future: concurrent.futures.Future[Any]) -> None:
        if future.cancelled():
            future.set_running_or_notify_cancel()
        with self._lock:
            del self._open[future]
            call.packed = (call.packed[0], b"", b"") if call.chunk and call.chunk.job else call.packed
            if future.cancelled() and call.chunk and call.chunk.job and call.chunk.is_cancelled():
                self._unwanted.append(call.chunk.job)
            self._news.set()

    def _take_new(self) -> list[Chunk]:
        """Those for which there is room. The masters keep the limit within an array, and this among several."""
        count = len(self._new)
        if self._most is not None and self._new:
            running = {call.chunk for call in self._open.values() if call.chunk and call.chunk.job}
            count = max(0, self._most - len(running)) if running else len(next(_arrays(self._new))[1])
        taken, self._new = self._new[:count], self._new[count:]
        return taken

    def _send(self) -> None:
        """Lasts while a call is open, so that the program does too."""
        while True:
            self._news.wait(LOOK_SECONDS)
            self._news.clear()
            has_ended = not threading.main_thread().is_alive()
            if has_ended and isinstance(getattr(sys, "last_value", None), KeyboardInterrupt):
                self.shutdown(wait=False, cancel_futures=True)
            seen = 0
            while seen != (seen := len(self._new)) and seen < MOST_CHUNKS:
                time.sleep(GATHER_SECONDS)
            with self._lock:
                if not self._open and not self._unwanted:
                    self._sender = None
                    return
                self._new = [chunk for chunk in self._new if not chunk.is_cancelled()]
                new, unwanted, self._unwanted = self._take_new(), self._unwanted, []
            if unwanted:
                with contextlib.suppress(BerthError):  # some may have ended meanwhile
                    self._client.command.text("cancel", *unwanted)
            for name, chunks in _arrays(new):
                try:
                    self._submit(name, chunks)
                except Exception as error:  # noqa: BLE001 (the futures get it)
                    for chunk in chunks:
                        chunk.fail(error)

    def _submit(self, name: str, chunks: list[Chunk]) -> None:
        # An exception is an answer, and no reason to call again.
        job = {"name": name, **self._keys, "restart": {"max_restarts": 0, **self._keys.get("restart", {})}}
        job.update(command=[self._python, "calling.py"], download=["result-*"])
        job["array"] = f"0-{len(chunks) - 1}" + (f"%{self._most}" if self._most else "")
        with tempfile.TemporaryDirectory(prefix="berth-calls-") as folder:
            calls = [(chunk.is_loose, [call.packed for call in chunk.calls]) for chunk in chunks]
            pack(Path(folder), calls, job.pop("work_dir", None))
            array = self._client.start({**job, "upload": folder}, "--yes")
        with self._lock:
            for index, chunk in enumerate(chunks):
                chunk.job = self._client.get(f"{array}_{index}")
                for call in chunk.calls:
                    call.future.job = chunk.job
                if chunk.is_cancelled():
                    self._unwanted.append(chunk.job)
            self._news.set()
        Collector(self._client, array, chunks, self._add).start()


def _chunks(calls: list[Call], size: int, *, is_loose: bool = False) -> list[Chunk]:
    return [Chunk(calls[at : at + size], is_loose=is_loose) for at in range(0, len(calls), size)]


def _arrays(new: list[Chunk]) -> Iterator[tuple[str, list[Chunk]]]:
    """Neighbours of one name, within the limits of an array."""
    for name, group in itertools.groupby(new, key=lambda chunk: chunk.calls[0].name):
        chunks: list[Chunk] = []
        size = 0
        for chunk in group:
            if chunks and (len(chunks) == MOST_CHUNKS or size + chunk.size > MOST_BYTES):
                yield name, chunks
                chunks, size = [], 0
            chunks.append(chunk)
            size += chunk.size
        if chunks:
            yield name, chunks


def _in_order(futures: list[Future[T]], deadline: float | None, return_exceptions: bool) -> Iterator[Any]:
    futures.reverse()
    try:
        while futures:
            error = futures[-1].exception(None if deadline is None else deadline - time.monotonic())
            future = futures.pop()
            yield error if error is not None and return_exceptions else future.result()
    finally:
        for future in futures:
            future.cancel()

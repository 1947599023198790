"""One connection to the agent for the supervisor and the programs below it.

The agent answers only the newest connection of a task. So programs get this socket as theirs, and what either side says is
passed on.
"""

from __future__ import annotations

import contextlib
import json
import os
import socket
import threading
import time
from pathlib import Path

from ..client.channel import IMPORTS, MEMBERSHIP, Channel, Message, ReportKey
from ..client.checkpoint import Saved
from ..client.figures import MOST_FIGURES, Points
from ..client.task import PROTOCOL_VERSION
from .resume import Resumption
from .snapshot import say


class Relay:
    """Listens at `path`, and speaks to the agent at `agent`."""

    def __init__(self, path: Path, agent: str, rank: int, epoch: int, resumption: Resumption) -> None:
        self.resumption = resumption
        #: True if the first rank of the training runs in this task.
        self.is_first = rank == 0
        #: The last step that a program has reported.
        self.step: int | None = None
        #: False once the program or its framework tells its own steps.
        self.is_counted = True
        #: How many processes train together, as far as is known.
        self.processes = 1
        self._progress: Message | None = None
        # The lowest rank that reports each figure.
        self._ranks: dict[str, int] = {}
        # The rank of each program that has reported progress.
        self._reporters: dict[socket.socket, int] = {}
        self._lock = threading.Lock()
        self._hellos: dict[socket.socket, Message] = {}
        # What a program that connects later has to hear, and when it came.
        self._standing: dict[str, tuple[Message, float]] = {}
        self._reports: dict[ReportKey, Saved | None] = {}
        self._readers: list[threading.Thread] = []
        self._listener = socket.socket(socket.AF_UNIX)
        self._listener.bind(str(path))
        self._listener.listen()
        hello = {"type": "hello", "version": PROTOCOL_VERSION, "rank": rank, "epoch": epoch, "pid": os.getpid()}
        self._channel = Channel(agent, {**hello, "shows_stacks": True}, self._on_agent)
        threading.Thread(target=self._accept, daemon=True).start()

    @property
    def is_asked(self) -> bool:
        """True while Berth waits for a checkpoint, to stop the job."""
        message, came = self._standing.get("checkpoint_request", ({}, 0.0))
        return time.monotonic() < came + int(message.get("deadline_ms", 0)) / 1000

    def report(self, saved: Saved) -> None:
        """Reports a checkpoint, which gets the agent's answer."""
        self._report(saved.to_json(), saved)

    def settle(self, told_step: int | None = None) -> None:
        """The program is at work: tells everybody if it has begun anew."""
        if self.resumption.settle(told_step) and self.is_first:
            # Said again to an agent that has restarted.
            self._channel.report((-1, -1), {"type": "not_resumed"})
            say(
                f"the program has not read the checkpoint of step {self.resumption.step}, so its steps are counted from 0. "
                f"That checkpoint is kept in {os.environ.get('BERTH_RESUME_FROM')} until the program is further. "
                "If it needs an option to go on, put {resume} into the command and the option into checkpoint.resume"
            )

    def drain(self, seconds: float) -> None:
        """Waits until the last messages of programs that have ended are read, for at most `seconds`."""
        deadline = time.monotonic() + seconds
        # Connections are accepted in order, so all earlier ones have readers once this one is closed.
        with contextlib.suppress(OSError), socket.socket(socket.AF_UNIX) as last:
            last.settimeout(seconds)
            last.connect(self._listener.getsockname())
            last.shutdown(socket.SHUT_WR)
            last.recv(1)
        for reader in self._readers:
            reader.join(max(0.0, deadline - time.monotonic()))

    def close(self, seconds: float) -> None:
        """Sends what is left."""
        self._channel.close(seconds)

    def _report(self, message: Message, saved: Saved | None) -> None:
        key = (message["step"], message.get("shard", -1))
        with self._lock:
            self._reports[key] = self._reports.get(key) if saved is None else saved
        self._channel.report(key, message)

    def _accept(self) -> None:
        while True:
            connection, _ = self._listener.accept()
            reader = threading.Thread(target=self._serve, args=(connection,), daemon=True)
            reader.start()
            self._readers = [*filter(threading.Thread.is_alive, self._readers), reader]

    def _serve(self, connection: socket.socket) -> None:
        with connection:
            with contextlib.suppress(OSError), connection.makefile("rb") as lines:
                for line in lines:
                    try:
                        self._on_program(connection, json.loads(line))
                    except (ValueError, LookupError, TypeError) as error:
                        _tell(connection, {"type": "error", "reason": f"not understood: {error}"})
            with self._lock:
                self._hellos.pop(connection, None)
                self._reporters.pop(connection, None)

    def _on_program(self, connection: socket.socket, message: Message) -> None:
        if message["type"] == "hello":
            self._welcome(connection, message)
        elif message["type"] == "progress":
            self._on_progress(connection, message)
        elif message["type"] == "rank":
            self._channel.post(("rank", int(message["pid"])), message)
        elif message["type"] == "hook_disabled":
            self._channel.post(("hook_disabled", str(message["text"])), message)
        elif message["type"] == "figures":
            self._on_figures(int(self._hellos[connection].get("rank", 0)), message["points"])
        elif message["type"] == "checkpoint":
            self._report(message, None)
        elif message["type"] in ("imports", "membership"):
            self._channel.report(IMPORTS if message["type"] == "imports" else MEMBERSHIP, message)

    def _on_progress(self, connection: socket.socket, message: Message) -> None:
        step = int(message["step"])
        self.is_counted = is_counted = message.pop("since_start", False)
        # A pause before the first step says nothing yet.
        if step:
            self.settle(None if is_counted else step)
        if is_counted:
            # Another worker may have read the checkpoint for this one, which then does not know its step.
            if self.resumption.is_fresh and not self.is_first:
                return
            step += self.resumption.first_step if step else 0
        self.step = step
        with self._lock:
            rank = self._reporters[connection] = int(self._hellos.get(connection, {}).get("rank", 0))
            is_lowest = rank == min(self._reporters.values())
        message = {**message, "step": step, "rank": rank}
        if is_lowest:
            self._progress = message
            self._channel.progress(message)
        else:
            self._channel.post(("progress", rank), message)

    def _on_figures(self, rank: int, points: Points) -> None:
        """The agent takes all programs here for one, so each figure is passed on from the lowest rank only."""
        first, own = self.resumption.first_step if self.is_counted else 0, {}
        for name, curve in points.items():
            if name in self._ranks or len(self._ranks) < MOST_FIGURES:
                self._ranks[name] = min(rank, self._ranks.get(name, rank))
            if self._ranks.get(name) == rank:
                own[name] = [(step + first, value) for step, value in curve]
        if self._progress is not None:
            self._channel.progress(self._progress, own)

    def _welcome(self, connection: socket.socket, hello: Message) -> None:
        with contextlib.suppress(OSError, ValueError):
            entries = Path(f"/proc/{hello.get('pid')}/environ").read_bytes().split(b"\0")
            environ = dict(entry.partition(b"=")[::2] for entry in entries)
            self.processes = int(environ.get(b"WORLD_SIZE", 1))
            # An elastic torchrun numbers the workers anew.
            if b"TORCHELASTIC_RUN_ID" in environ and int(environ.get(b"GROUP_WORLD_SIZE", 1)) > 1:
                self.is_first = environ.get(b"GROUP_RANK") == b"0"
        with self._lock:
            self._hellos[connection] = hello
            _tell(connection, {"type": "welcome", "version": PROTOCOL_VERSION})
            for message, came in self._standing.values():
                told = dict(message)
                if "deadline_ms" in told:
                    told["deadline_ms"] = max(0, told["deadline_ms"] - int((time.monotonic() - came) * 1000))
                _tell(connection, told)

    def _on_agent(self, message: Message) -> None:
        kind = str(message.get("type"))
        if kind == "welcome":
            return
        with self._lock:
            if kind in ("checkpoint_interval", "checkpoint_request", "stop", "generation"):
                self._standing[kind] = (message, time.monotonic())
            for key in [key for key in self._reports if kind == "ack" and key[0] == message.get("step")]:
                self._channel.settle(key)
                saved = self._reports.pop(key)
                if saved is not None:
                    saved.answer(bool(message.get("accepted")), str(message.get("reason", "")))
            for connection, hello in self._hellos.items():
                _tell(connection, message)
                if kind == "show_stacks" and not hello.get("shows_stacks"):
                    with contextlib.suppress(OSError, LookupError, TypeError):
                        os.kill(hello["pid"], hello["stack_signal"])


def _tell(connection: socket.socket, message: Message) -> None:
    """A program that does not read holds nobody up."""
    with contextlib.suppress(OSError):
        connection.send(json.dumps(message).encode() + b"\n", socket.MSG_DONTWAIT)

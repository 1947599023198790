"""How the supervisor of rank 0 calls those of the other nodes.

Each of them listens on a free TCP port, and announces it with a random key in a datagram to `MASTER_PORT`. That number is reserved for
the attempt, and frameworks use it only for TCP. A call is one line of JSON each way. No file's content travels here.
"""

from __future__ import annotations

import contextlib
import json
import os
import secrets
import signal
import socket
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Any

from .journal import job_key

Json = dict[str, Any]

#: How long a node may take to answer, unless it copies files. After a failure it is left alone for as long.
CALL_SECONDS = 5.0
MAX_LINE_BYTES = 64 << 20
MAX_DATAGRAM_BYTES = 2048
#: What a lost connection or a message of another program can raise.
_BAD_MESSAGE = (OSError, ValueError, LookupError, TypeError, OverflowError, RecursionError)


def _attempt() -> str:
    return f"{job_key()}.{os.environ['BERTH_ATTEMPT']}"


def _rendezvous() -> tuple[socket.AddressFamily, Any]:
    # Sorted, so that all nodes choose the same family for a name that has both.
    family, _, _, _, address = min(socket.getaddrinfo(os.environ["MASTER_ADDR"], os.environ["MASTER_PORT"], type=socket.SOCK_DGRAM))
    return family, address


def _bind(kind: socket.SocketKind, host: str, port: int) -> socket.socket:
    """On all interfaces unless `host` is a loopback address: a node's name may mean another address to itself than to others."""
    bound = socket.socket(_rendezvous()[0], kind)
    bound.bind((host if host.startswith("127.") or host in ("::1", "localhost") else "", port))
    return bound


def _send(connection: socket.socket, message: Json) -> None:
    connection.sendall(json.dumps(message).encode() + b"\n")


def _receive(connection: socket.socket) -> Json:
    with connection.makefile("rb") as lines:
        return dict(json.loads(lines.readline(MAX_LINE_BYTES)))


@dataclass
class Peer:
    """The supervisor of another node."""

    node: int
    name: str
    host: str
    port: int
    key: str
    #: False if another supervisor sees its directory, or if it has ended without writing anything.
    may_have_files: bool
    _retry_at: float = 0.0

    def __str__(self) -> str:
        return f"node {self.name}"

    def call(self, request: Json, seconds: float = CALL_SECONDS) -> Json | None:
        """None if it does not answer."""
        if time.monotonic() < self._retry_at:
            return None
        try:
            with socket.create_connection((self.host, self.port), CALL_SECONDS) as connection:
                # A node may be lost during a long copy.
                connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
                for option in (socket.TCP_KEEPIDLE, socket.TCP_KEEPINTVL):
                    connection.setsockopt(socket.IPPROTO_TCP, option, 2)
                connection.settimeout(seconds)
                _send(connection, {**request, "key": self.key})
                return _receive(connection)
        except _BAD_MESSAGE:
            self._retry_at = time.monotonic() + CALL_SECONDS
            return None


class Roster:
    """The peers that have announced themselves. `shares_directory` is given the name of a peer's write journal."""

    def __init__(self, nodes: int, shares_directory: Callable[[str], bool]) -> None:
        self._nodes, self._shares_directory = nodes, shares_directory
        self._peers: dict[int, Peer] = {}

    @property
    def absent(self) -> int:
        """How many nodes have not been heard of."""
        return self._nodes - 1 - len(self._peers)

    @property
    def writers(self) -> list[Peer]:
        """Those that may have files which this node does not see."""
        return [peer for _, peer in sorted(self._peers.copy().items()) if peer.may_have_files]

    def listen(self) -> None:
        """Takes announcements from now on."""
        inbox = _bind(socket.SOCK_DGRAM, os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"]))

        def serve() -> None:
            # Signals have to stay pending for the supervisor's main thread.
            signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
            while True:
                with contextlib.suppress(*_BAD_MESSAGE):
                    self._admit(json.loads(inbox.recv(MAX_DATAGRAM_BYTES)))

        threading.Thread(target=serve, daemon=True).start()

    def _admit(self, said: Json) -> None:
        node, host = int(said["node"]), str(said["host"])
        if said["attempt"] != _attempt() or not 0 < node < self._nodes or host not in os.environ["BERTH_HOSTS"].split(","):
            return
        peer = self._peers.get(node)
        if peer is None:
            # Tasks that see only their own GPUs each pass for a node.
            names = {os.environ["BERTH_NODE_NAME"], *(known.name for known in self._peers.values())}
            is_covered = said["name"] in names or self._shares_directory(said["journal"])
            peer = Peer(node, said["name"], host, int(said["port"]), str(said["key"]), may_have_files=not is_covered)
            # Only an answer shows that the datagram is from that host.
            if peer.call({"type": "welcome" if peer.may_have_files else "end"}) is not None:
                self._peers[node] = peer
        elif peer.key == said["key"] and said["leaves"]:
            peer.may_have_files = False
        elif peer.key == said["key"]:
            # It asks whether rank 0 is still there. It may be busy, which must not count as a failure.
            replace(peer, _retry_at=0.0).call({"type": "welcome"}, seconds=0.01)


class Listener:
    """A peer's side."""

    def __init__(self, journal: str) -> None:
        host, self._key = os.environ["BERTH_ADDRESS"], secrets.token_hex(16)
        self._socket = _bind(socket.SOCK_STREAM, host, 0)
        self._socket.listen()
        place = {"node": int(os.environ["NODE_RANK"]), "host": host, "port": self._socket.getsockname()[1]}
        self._announcement = {**place, "name": os.environ["BERTH_NODE_NAME"], "attempt": _attempt(), "key": self._key, "journal": journal}

    def announce(self, *, leaves: bool = False) -> None:
        """Tells rank 0 where to call, or that it need not any more."""
        with contextlib.suppress(OSError):
            family, address = _rendezvous()
            with socket.socket(family, socket.SOCK_DGRAM) as outbox:
                outbox.sendto(json.dumps({**self._announcement, "leaves": leaves}).encode(), address)

    def answer(self, handle: Callable[[Json], Json], seconds: float) -> None:
        """Answers one call, if it comes within `seconds`."""
        self._socket.settimeout(seconds)
        with contextlib.suppress(*_BAD_MESSAGE), self._socket.accept()[0] as connection:
            # A stray connection that says nothing must not outlast a call that waits behind it.
            connection.settimeout(CALL_SECONDS / 2)
            request = _receive(connection)
            if secrets.compare_digest(request["key"], self._key):
                _send(connection, handle(request))

    def close(self) -> None:
        """Further calls fail at once."""
        self._socket.close()

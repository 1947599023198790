"""A rank of a gang that trains nothing at the pace of a real job.

Each step reads its part of a batch from storage, computes on a device (mostly waiting for it, so that many ranks share a core), and
exchanges gradients through rank 0. STORAGE_PORT serves them and says how long they are; LINK_PORT is where this rank's
way to rank 0 begins. STEPS, SAMPLE_MS and SAVE_EVERY say how long it all takes.
"""

import os
import socket
import threading
import time

import berth

GRADIENT = 64 << 10
STEPS = int(os.environ["STEPS"])
SAMPLES = int(os.environ["SAMPLES"])
SAMPLE_SECONDS = float(os.environ["SAMPLE_MS"]) / 1000
SAVE_EVERY = int(os.environ["SAVE_EVERY"])


def receive(connection, size):
    data = bytearray()
    while len(data) < size:
        piece = connection.recv(min(size - len(data), 1 << 16))
        if not piece:
            raise SystemExit("a peer is gone")
        data += piece
    return bytes(data)


def compute(samples):
    """Feeds the device sample by sample: each is launched from here, and waited for."""
    for _ in range(samples):
        time.sleep(SAMPLE_SECONDS)


class Centre:
    """Rank 0: takes every rank's gradient as it comes, and answers all once the last one is there."""

    def __init__(self, ranks):
        address = (os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"]))
        self.here = threading.Barrier(ranks)
        self.listener = socket.create_server(address, backlog=ranks)
        for _ in range(ranks - 1):
            threading.Thread(target=self.serve, args=self.listener.accept()[:1], daemon=True).start()

    def serve(self, peer):
        while True:
            receive(peer, GRADIENT)
            peer.sendall(b"r")
            self.here.wait()
            peer.sendall(b"m")

    def exchange(self, task):
        self.here.wait()


class Spoke:
    """Any other rank. What it takes until rank 0 has its gradient is its own; then it waits for the others."""

    def __init__(self):
        self.link = socket.create_connection(("127.0.0.1", int(os.environ[f"LINK_PORT_{task.rank}"])))
        node, address, port = (os.environ[name] for name in ("BERTH_NODE_NAME", "MASTER_ADDR", "MASTER_PORT"))
        self.link.sendall(f"{node} {address}:{port}\n".encode())

    def exchange(self, task):
        with task.spending("network"):
            self.link.sendall(bytes(GRADIENT))
            receive(self.link, 1)
        receive(self.link, 1)


task = berth.init()
start = int((task.resume_from / "step").read_text()) if task.resume_from else 0
peers = Centre(task.world_size) if task.rank == 0 else Spoke()
storage = socket.create_connection(("127.0.0.1", int(os.environ[f"STORAGE_PORT_{task.rank}"])))
for step in range(start, STEPS):
    with task.spending("input"):
        storage.sendall(b"b")
        # Samples are of one size, unless this rank's storage says otherwise.
        samples = len(task.shard(step, SAMPLES)) * receive(storage, 1)[0]
    with task.spending("compute"):
        compute(samples)
    peers.exchange(task)
    task.progress(step + 1, batch=samples)
    if task.rank == 0 and (step + 1) % SAVE_EVERY == 0:
        task.save_checkpoint(step + 1, lambda directory, step=step: (directory / "step").write_text(str(step + 1)))

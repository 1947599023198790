"""Frameworks that are killed in the middle of one save, and moved in the middle of another, end with the weights of an undisturbed run."""

from __future__ import annotations

import json
import os
import signal
import sys
import unittest
from pathlib import Path

import harness

PROGRAMS = Path(__file__).parent.resolve() / "programs"
SECONDS = 400


class Cluster(harness.Cluster):
    def __init__(self):
        super().__init__()
        self.start_masters({})
        for number in (1, 2):
            first = self.port + 40 * number
            gpus = [{"count": 4, "model": "a100", "memory": "80GiB"}]
            self.start_agent(f"n{number}", {"address": f"127.0.0.1{number}", "ports": f"{first}-{first + 39}", "cpus": 64, "gpus": gpus})
        self.await_agents()

    def submit(self, name, command, watch, processes, **env):
        """Each node has an upload of its own, so a move brings only what Berth has registered."""
        notes = self.dir / name
        notes.mkdir()
        env = {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}", "OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo", "NOTES": str(notes), **env}
        job = {"command": f"python {command}"} if processes == 1 else {"launcher": "torchrun", "command": command}
        job.update(upload=str(PROGRAMS), gpus=processes, env=env, grace="3s", checkpoint={"watch": watch, "grace": "90s"})
        return self.berth("submit", "--parsable", "-", stdin=json.dumps(job)).strip(), notes

    def follow(self, job, what, check):
        def is_over():
            return self.json("job", job)["state"] in ("completed", "failed")

        harness.until(what, lambda: check() or is_over(), SECONDS, pause=0.5)
        assert check(), f"{what}: {self.report(job)}"

    def report(self, job):
        logs = [self.run("logs", job, "--all", "--attempt", attempt, check=False).stdout[-3000:] for attempt in (1, 2, 3)]
        return "\n".join([self.berth("events", "--job", job), *logs])

    def weights(self, job, notes):
        self.follow(job, "it completes", lambda: self.json("job", job)["state"] == "completed")
        return (notes / "weights").read_text()


class EvictedSaves(unittest.TestCase):
    def check(self, command, watch, processes=1):
        with Cluster() as cluster:
            job, notes = cluster.submit("evicted", command, watch, processes, SLOW="1")
            undisturbed = cluster.submit("undisturbed", command, watch, processes)
            cluster.follow(job, "its first save is registered", lambda: cluster.json("job", job)["checkpoints"])
            (notes / "registered").touch()
            cluster.follow(job, "it is in its second save", lambda: list(notes.glob("saving-1-*")))
            os.kill(int(next(notes.glob("saving-1-*")).name.rpartition("-")[2]), signal.SIGKILL)

            cluster.follow(job, "it is in a later save", lambda: list(notes.glob("saving-2-*")))
            node = cluster.json("job", job)["nodes"][0]
            cluster.berth("pause", job)
            cluster.follow(job, "it has stopped", lambda: cluster.json("job", job)["current_attempt"] is None)
            cluster.berth("update", job, "--exclude-nodes", node)
            cluster.berth("resume", job)

            self.assertEqual(cluster.weights(job, notes), cluster.weights(*undisturbed))
            starts = [int((notes / f"start-{attempt}").read_text()) for attempt in (1, 2, 3)]
            self.assertEqual([*starts[:2], min(starts[2], 40)], [0, 10, 40], cluster.report(job))
            self.assertEqual(cluster.json("job", job)["restarts"], 1)

    def test_sharded(self):
        self.check("sharded.py", "out/step-*", processes=2)

    def test_asynchronous(self):
        self.check("sharded.py async", "out/step-*", processes=2)

    def test_trainer(self):
        self.check("with_trainer.py", "out/checkpoint-*")

    def test_accelerate(self):
        self.check("with_accelerate.py", "out/last", processes=2)

    def test_lightning(self):
        self.check("with_lightning.py", "out/*.ckpt")

    def test_deepspeed(self):
        self.check("with_deepspeed.py", "out/last", processes=2)

    def test_orbax(self):
        self.check("with_orbax.py", "out/*")

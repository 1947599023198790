"""Runs examples/grpc/torchrun.*, and kills the leader under them. Needs PyTorch, and the wheel's contents on PYTHONPATH."""

from __future__ import annotations

import json
import sys
import unittest
from pathlib import Path

from cluster import ENVIRONMENTS, ROOT, TlsCluster
from harness import DEADLINE, Daemon

CLIENTS = ENVIRONMENTS / "grpc-clients/bin"
TRAINING = """
import os, sys, time
import torch, torch.distributed as dist

dist.init_process_group("gloo")
total = torch.tensor(dist.get_rank() + 1)
dist.all_reduce(total)
print(f"sum {total}, torchrun {dist.is_torchelastic_launched()}, {sys.argv[1:]}", flush=True)
while not os.path.exists("leader-is-dead"):
    time.sleep(0.1)
dist.barrier()
dist.destroy_process_group()
sys.exit(3 if os.environ["BERTH_JOB_ID"] == "1" else 0)
"""


class Examples(unittest.TestCase):
    def submits_follows_and_requeues(self, *command: Path) -> None:
        with TlsCluster(masters=3) as cluster:
            cluster.start_all()
            (cluster.dir / "train.py").write_text(TRAINING)
            # The client takes the first address, so its stream breaks with the leader.
            masters = sorted(cluster.json("masters")["masters"], key=lambda master: not master["leader"])
            self.assertTrue(masters[0]["leader"], masters)
            addresses = ",".join(master["address"] for master in masters)
            env = {**cluster.env, "BERTH_ADDR": addresses, "CONDA_PREFIX": sys.prefix, "PATH": f"{CLIENTS}:{cluster.env['PATH']}"}
            client = Daemon(cluster.dir / "client.log", [*command, "train.py", "--fast"], cwd=cluster.dir, env=env)
            cluster.callback(client.kill)

            client.says("job.running")
            cluster.kill(f"m{masters[0]['id']}")
            (cluster.dir / "leader-is-dead").touch()
            self.assertEqual(client.process.wait(2 * DEADLINE), 0, client.log())

            self.assertIn("reconnecting", client.log())
            printed = [line.split()[:2] for line in client.log().splitlines() if line[:1].isdigit()]
            events = map(json.loads, cluster.berth("events", "-o", "json").splitlines())
            recorded = [event for event in events if event["job"]]
            self.assertEqual(printed, [[str(event["seq"]), event["kind"]] for event in recorded])
            ends = {event["job"]: event["kind"] for event in recorded}
            self.assertEqual(ends, {"1": "job.failed", "2": "job.finished"})
            self.assertIn("sum 3, torchrun True, ['--fast']", cluster.berth("logs", 2))

    def test_python(self) -> None:
        self.submits_follows_and_requeues(CLIENTS / "python", ROOT / "examples/grpc/torchrun.py")

    def test_grpcurl(self) -> None:
        self.submits_follows_and_requeues(ROOT / "examples/grpc/torchrun.sh")

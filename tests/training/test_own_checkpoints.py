"""Two submissions of one job file share a directory. The frameworks' own searches find each job's own checkpoints."""

from __future__ import annotations

import sys
import unittest
from pathlib import Path

import node
from harness import toml, until
from node import DEADLINE, ENV


class OwnCheckpoints(unittest.TestCase):
    def test_each_job_finds_its_own_after_a_requeue(self) -> None:
        cluster = node.start(self)
        job = {"command": [sys.executable, Path(__file__).resolve().with_name("resume.py")], "gpus": 1, "env": ENV}
        job.update(checkpoint={"watch": "out/*", "grace": "1s"}, restart={"max_restarts": 0, "standby": False})
        (cluster.dir / "job.toml").write_text(toml(job))
        for number in (1, 2):
            self.assertEqual("overlaps with that of job 1" in cluster.run("submit", "job.toml").stderr, number == 2)

            def is_registered(number: int = number) -> bool:
                view = cluster.json("job", number)
                if view["state"] == "failed":
                    self.fail(cluster.run("logs", number))
                return (cluster.dir / f"saved-{number}").exists() and any(one["step"] >= 10 * number for one in view["checkpoints"])

            until("the job has saved", is_registered, DEADLINE, pause=1)
        for number, last in ((1, "last.ckpt"), (2, "last-v1.ckpt")):
            cluster.berth("requeue", number)
            cluster.run("wait", number, timeout=DEADLINE, check=False)
            log = cluster.run("logs", number)
            found = f"found: hpc_ckpt_{number}.ckpt {last} checkpoint-{number}0 weights-{number}0.pt model-{number}0.safetensors\n"
            self.assertIn(found, log.stdout + log.stderr)

"""Two submissions of one job file share a directory. The frameworks' own searches find each job's own checkpoints."""

from __future__ import annotations

import sys
import unittest
from pathlib import Path

import node
from harness import toml, until
from node import DEADLINE, ENV

SAVE_AND_FAIL = """
import os, pathlib
from berth_hooks.auto_requeue import newest_own, reserve
job, own = os.environ["BERTH_JOB_ID"], newest_own(".")
open("found", "a").write(f"{job} from {own and open(own).read()}\\n")
pathlib.Path(reserve("./hpc_ckpt_1.ckpt")).write_text(job)
raise SystemExit(1)
"""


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

    def test_a_failed_job_that_is_requeued_finds_its_auto_requeue_checkpoint(self) -> None:
        cluster = node.start(self)
        (cluster.dir / "save.py").write_text(SAVE_AND_FAIL)
        job = {"command": [sys.executable, "save.py"], "env": ENV, "restart": {"max_restarts": 0}}

        def run(*words: object) -> list[str]:
            cluster.berth(*words)
            until("the job has failed", lambda: not cluster.json("jobs")["jobs"], DEADLINE)
            lines = (cluster.dir / "found").read_text().splitlines()
            (cluster.dir / "found").unlink()
            return sorted(lines)

        (cluster.dir / "job.toml").write_text(toml(job))
        self.assertEqual(run("submit", "job.toml"), ["1 from None"])
        self.assertEqual(run("submit", "job.toml"), ["2 from None"])
        self.assertEqual(run("requeue", 1), ["3 from 1"])
        self.assertEqual(run("requeue", 3), ["4 from 3"])
        self.assertEqual(run("requeue", "--fresh", 4), ["5 from None"])
        (cluster.dir / "job.toml").write_text(toml({**job, "array": "0-1"}))
        self.assertEqual(run("submit", "job.toml"), ["7 from None", "8 from None"])
        self.assertEqual(run("requeue", 6), ["10 from 7", "11 from 8"])

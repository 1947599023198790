"""Differential test: by every route, a worker with two GPUs has the processes and samples of a run without Berth."""

from __future__ import annotations

import json
import shlex
import sys
import unittest
from pathlib import Path
from typing import Any

import node
from harness import run, toml, until
from node import DEADLINE, ENV

HERE = Path(__file__).resolve().parent
PROCESSES = {"spawn": 2, "lightning": 2, "pytorch_lightning": 2, "fabric": 2, "trainer": 1, "accelerate": 1, "accelerate_launched": 2}


def slurm_variables() -> dict[str, str]:
    """What a real Slurm has given to a batch script that asks for no number of tasks."""
    answer = (HERE.parent / "slurm/answers/variables.txt").read_text().split("\n$ ")[0]
    variables = dict(line.split("=", 1) for line in answer.splitlines() if line.startswith("SLURM"))
    assert "SLURM_JOB_ID" in variables and "SLURM_NTASKS" not in variables, variables
    return variables


class SingleWorker(unittest.TestCase):
    def setUp(self) -> None:
        self.cluster = node.start(self)

    def command(self, route: str, *more: str) -> list[str]:
        return [sys.executable, str(HERE / "train.py"), str(self.cluster.dir / route), *PROCESSES, *more]

    def batches(self, route: str) -> dict[str, list[Any]]:
        """By case, the batches of each process."""
        processes = [list(map(json.loads, file.read_text().splitlines())) for file in (self.cluster.dir / route).iterdir()]
        processes.sort(key=lambda batches: batches[0]["rank"])
        return {case: [batches for batches in processes if batches[0]["case"] == case] for case in PROCESSES}

    def without_berth(self, route: str, variables: dict[str, str]) -> dict[str, list[Any]]:
        env = {"PATH": "/usr/bin:/bin", "HOME": str(self.cluster.dir), **ENV, **variables}
        run(*self.command(route), cwd=self.cluster.dir, env=env, timeout=DEADLINE, start_new_session=True)
        expected = self.batches(route)
        for case, processes in expected.items():
            samples = sorted(sample for batches in processes for batch in batches for sample in batch["samples"])
            self.assertEqual((len(processes), samples), (PROCESSES[case], list(range(24))), case)
        return expected

    def test_run_job_file_and_shell_match_a_workstation(self) -> None:
        cluster, expected = self.cluster, self.without_berth("workstation", {})
        settings = [f"--set=env.{name}={value}" for name, value in ENV.items()]
        cluster.berth("run", "-g", "2", *settings, *self.command("run", "rank_variables", "trainer_fsdp"), timeout=DEADLINE)
        self.assertEqual(self.batches("run"), expected)

        # Without Slurm's variables, Lightning takes another path.
        job = {"command": f"PYTHONPATH=. {shlex.join(self.command('file'))}", "gpus": 2, "env": ENV, "slurm_env": False}
        (cluster.dir / "job.toml").write_text(toml({**job, "restart": {"max_restarts": 0}}))
        cluster.berth("submit", "--logs", "job.toml", timeout=DEADLINE)
        self.assertEqual(self.batches("file"), expected)

        (cluster.dir / "idle.toml").write_text(toml({"command": "touch idle; exec sleep 3600", "gpus": 2, "env": ENV}))
        idle = cluster.berth("submit", "--parsable", "idle.toml").strip()
        until("the job runs", (cluster.dir / "idle").exists)
        cluster.berth("shell", idle, "--", *self.command("shell"), timeout=DEADLINE)
        self.assertEqual(self.batches("shell"), expected)

    def test_sbatch_matches_slurm(self) -> None:
        cluster, expected = self.cluster, self.without_berth("slurm", slurm_variables())
        cluster.berth("slurm", "install", cluster.dir / "bin")
        options = ["--wait", "--gres=gpu:2", "--output=log", "--wrap", shlex.join(self.command("sbatch"))]
        done = run(cluster.dir / "bin/sbatch", *options, cwd=cluster.dir, env=cluster.env, timeout=DEADLINE, check=False)
        self.assertEqual(done.returncode, 0, done.stderr + (cluster.dir / "log").read_text())
        self.assertEqual(self.batches("sbatch"), expected)

    def test_without_hooks_lightning_refuses_to_train_on_half(self) -> None:
        done = self.cluster.run("run", "-g", "2", sys.executable, "-I", HERE / "train.py", "out", "lightning", code=1, timeout=DEADLINE)
        self.assertIn("You set `devices=2`", done.stdout + done.stderr)

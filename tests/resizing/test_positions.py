"""A training that saves on request and resumes, again and again, records what one without Berth does. No daemon is needed."""

from __future__ import annotations

import importlib.metadata
import multiprocessing
import os
import runpy
import signal
import socket
import sys
import tempfile
import unittest
from pathlib import Path

import lightning
import transformers.trainer  # noqa: F401 (once, for all forks)
from cluster import ROOT, send
from harness import until

PROGRAMS = ROOT / "tests/resizing/programs/same"
STOPPED = 75


def stop(*_args: object) -> None:
    if sys.modules["torch"].distributed.is_initialized():
        sys.modules["torch"].distributed.barrier()
    os._exit(STOPPED)


def attempt(program: str, directory: str, env: dict[str, str], steps: int | None) -> None:
    """With the hooks if `steps` are given, after which a checkpoint is asked for."""
    os.setsid()
    os.chdir(directory)
    for number in (1, 2):
        os.dup2(os.open("log", os.O_WRONLY | os.O_CREAT | os.O_APPEND), number)
    os.environ.update(env, SAMPLES="80", SAVE_STEPS="9999", ACCELERATE_TORCH_DEVICE="cpu")
    sys.modules["torch"].set_num_threads(1)
    sys.path[:0] = [str(PROGRAMS), str(ROOT / "sdk/hooks")]
    if steps is not None:
        os.environ.update(BERTH_SOCKET=f"{directory}/none", BERTH_TASK_DIR=directory, BERTH_PROGRESS="auto", BERTH_CHECKPOINT_WATCH="out/last.ckpt")
        import berth_hooks
        from berth_hooks.client import agreement
        from berth_hooks.pytorch.observer import reporter
        from berth_hooks.trainers import position

        answers = iter([False] * (steps - 1))
        agreement.MEET_SECONDS, position.REPLAY_SECONDS = 0, float(env.get("REPLAY", "inf"))
        reporter.is_asked, reporter.saved = lambda: next(answers, True), stop
        if "BY_EPOCH" in env:
            lightning.pytorch.loops._TrainingEpochLoop.update_lr_schedulers = lambda _, interval, update_plateau_schedulers: (
                interval == "epoch" and update_plateau_schedulers and stop()
            )
        berth_hooks.install()
    runpy.run_path(str(PROGRAMS / program), run_name="__main__")
    os._exit(0)


def since(package: str, release: tuple[int, int], *variants: str) -> tuple[str, ...]:
    """docs/reference/checkpoints.md says where older releases resume differently."""
    return variants if tuple(map(int, importlib.metadata.version(package).split(".")[:2])) >= release else ()


class Positions(unittest.TestCase):
    def records(self, program: str, env: dict[str, str], steps: int | None) -> list[list[str]]:
        ranks = range(int(env.get("WORLD_SIZE", "1")))
        with tempfile.TemporaryDirectory() as directory:
            for attempts in range(1, 30):
                with socket.create_server(("127.0.0.1", 0)) as free:
                    meeting = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(free.getsockname()[1]), "LOCAL_RANK": "0"}
                envs = [{**env, **meeting, "RANK": str(rank), "NODE_RANK": str(rank)} for rank in ranks] if len(ranks) > 1 else [env]
                processes = [multiprocessing.get_context("fork").Process(target=attempt, args=(program, directory, one, steps)) for one in envs]
                for process in processes:
                    process.start()
                try:
                    until("they end", lambda processes=processes: not any(process.is_alive() for process in processes))
                finally:
                    send(signal.SIGKILL, *(-process.pid for process in processes))
                self.assertIn(processes[0].exitcode, (0, STOPPED), Path(directory, "log").read_text()[-3000:])
                if processes[0].exitcode == 0:
                    self.assertEqual(attempts > 2, steps is not None)
                    break
            return [Path(directory, f"record-{rank}").read_text().splitlines() for rank in ranks]

    def check(self, program: str, *variants: str) -> None:
        for variant in ("", "WORKERS=1", "WORKERS=1 EXACT=1 REPLAY=0", "WORLD_SIZE=2", *variants):
            env = dict(word.split("=") for word in variant.split())
            with self.subTest(variant):
                # Requests fall on the middle of an epoch and on its last step.
                steps = int(env.get("STEPS", "10"))
                for resumed, calm in zip(self.records(program, env, steps), self.records(program, env, None)):
                    self.assertEqual(resumed, calm)

    def test_trainer(self):
        self.check("with_trainer.py", *since("transformers", (5, 3), "ACCUMULATE=3 STEPS=4"))

    def test_lightning(self):
        variants = ("ACCUMULATE=3 STEPS=4", "STREAM=1", "VALIDATE=0.5", "WORKERS=1 PERSISTENT=1 EXACT=1")
        by_epoch = since("lightning", (2, 6), "BY_EPOCH=1 STEPS=999", "BY_EPOCH=1 STEPS=999 WORLD_SIZE=2 WORKERS=1")
        self.check("with_lightning.py", *variants, *by_epoch)

    def test_accelerate(self):
        self.check("with_accelerate.py", "SEEDABLE=1", "DISPATCH=1", *since("accelerate", (1, 13), "WORKERS=1 PERSISTENT=1 EXACT=1"))

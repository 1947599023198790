"""A training with default settings comes out the same alone and where other jobs come and go. `Long` is for `make test-long`."""

import re
import unittest
from collections import defaultdict

from cluster import ROOT, Cluster, Job

PROGRAMS = ROOT / "tests/resizing/programs/same"
RANGE = {"min_workers": 1, "max_workers": 2}


def record(job: Job, rank: int = 0) -> list[str]:
    file = job.work / f"record-{rank}"
    return file.read_text().splitlines() if file.exists() else []


def logged(job: Job) -> list[str]:
    """What rank 0 has printed, in all attempts."""
    attempts = range(1, len(job.details()["past_attempts"]) + 1)
    return [line for attempt in attempts for line in re.findall("^record: (.*)", job.logs("--attempt", attempt), re.MULTILINE)]


def samples_by_step(job: Job) -> dict[str, list[str]]:
    steps = defaultdict(list)
    for lines in (record(job), record(job, 1)):
        for samples, step in zip(lines[::2], lines[1::2]):
            steps[step] += samples.split()[1:]
    return steps


def trains_on(job: Job) -> None:
    lines = len(record(job))
    job.until("it trains", lambda: len(record(job)) > lines + 20)


class Differential(unittest.TestCase):
    def both(self, program: str, sizes: dict[str, int], watch: str = "", **env: str) -> tuple[Job, Job]:
        """The job alone; and beside a neighbour, an idle GPU, short jobs, and one of a higher priority that needs its GPU."""
        cluster = self.enterContext(Cluster(agents=1, policy="learned"))
        slow, command = cluster.dir / "slow", f"python {PROGRAMS / program}"
        keys = {"env": {"SLOW_WHILE": str(slow), **env}, **({"checkpoint": {"watch": watch}} if watch else {})}
        alone = cluster.submit(command, **keys)
        alone.wait()
        slow.touch()
        neighbour = cluster.submit("sleep 3600")
        neighbour.until("it runs", lambda: neighbour.details()["state"] == "running")
        job = cluster.submit(command, **sizes, **keys)
        job.until("it can save", lambda: job.details()["checkpoints"] if watch else record(job))
        neighbour.cancel()
        trains_on(job)
        if not watch and sizes == RANGE:
            job.until("it borrows the idle GPU", lambda: record(job, 1))
        cluster.submit("true", expected="1s").wait()
        wide = cluster.submit("true", gpus=2, expected="1s")
        trains_on(job)
        cluster.submit("true", gpus=2, priority=10).wait()
        trains_on(job)
        slow.unlink()
        details = job.wait()
        wide.wait()
        self.assertGreater(details["past_attempts"][-1]["resumed_step"] or 0, 0, job.story())
        self.assertNotRegex(job.events(), "exited [1-9]|by signal|save_missed")
        self.assertEqual(logged(alone), record(alone))
        self.assertNotIn("without Berth's hooks", job.logs())
        return alone, job

    def assert_same(self, alone: Job, job: Job) -> None:
        self.assertEqual(record(job), record(alone), job.story())
        self.assertEqual(logged(job), record(alone))
        self.assertEqual(record(job, 1), [])


class Quick(Differential):
    def test_a_plain_loop(self):
        alone, job = self.both("with_torch.py", RANGE, "last.pt", EXACT="1")
        # It cannot be asked to wait, so it makes the steps again that lay between its save and its stop.
        for lines in (record(job), logged(job)):
            self.assertEqual(list(dict.fromkeys(lines)), record(alone), job.story())
        restarts = len(job.details()["past_attempts"]) - 1
        self.assertLess((len(record(job)) - len(record(alone))) / 2, 25 * restarts, "half of its steps between two saves")
        self.assertEqual(record(job, 1), [])


class Long(Differential):
    # They save so often that a checkpoint is under way whenever a request comes.
    def test_trainer(self):
        self.assert_same(*self.both("with_trainer.py", RANGE, "out/checkpoint-*", SAVE_STEPS="3"))

    def test_lightning(self):
        self.assert_same(*self.both("with_lightning.py", RANGE, "out/last.ckpt", SAVE_STEPS="3"))

    def test_a_gang_of_one_size(self):
        self.assert_same(*self.both("with_gang.py", {"workers": 1}, EXACT="1"))

    def test_a_gang_that_borrows(self):
        alone, job = self.both("with_gang.py", RANGE, EXACT="1")
        self.assertEqual(samples_by_step(job), samples_by_step(alone), job.story())
        self.assertEqual(logged(job), record(job))

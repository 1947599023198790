"""`berth.Gang` on real daemons. The class `Long` is for `make test-long`."""

import random
import re
import signal
import tempfile
import time
import unittest

from cluster import ROOT, Cluster, send
from harness import Daemon, until

TRAIN = f"python {ROOT}/examples/gang/train.py --log {{log}}"
SLOW = "--sleep 0.03"
MANY = {"max_restarts": 99, "backoff": "0s"}


def result(job):
    job.wait()
    return re.search(r"accuracy (\S+) outputs (\w+)", job.logs("--all")).groups()


class Quick(unittest.TestCase):
    def test_a_job_borrows_loses_its_rank_0_and_gives_back_in_one_attempt(self):
        with Cluster(gpus=1) as cluster:
            other = cluster.submit("sleep 600")
            job = cluster.submit(f"{TRAIN} {SLOW} --steps 99999", min_workers=1, max_workers=2)
            job.trains(1)
            other.cancel()
            first = job.trains(2)
            job.settled()
            self.assertIn("1 of its GPUs", cluster.berth("why", "--placed", job.id))
            send(signal.SIGKILL, first[0])
            self.assertEqual(job.trains(2, without=first[0])[0], first[1])
            cluster.submit("true").wait()
            self.assertIn("borrowed GPUs are reclaimed", job.events())
            self.assertIn("were borrowed", cluster.berth("job", job.id, "--ledger"))
            self.assertEqual(job.details()["attempt"], 1)
            own = [step.number for step in job.steps() if step.pid == first[1]]
            self.assertLessEqual({later - step for step, later in zip(own, own[1:])}, {1, 2}, "no step twice")


class Long(unittest.TestCase):
    def test_ten_replacements_give_the_same_bits(self):
        with Cluster(gpus=1) as cluster:
            calm = result(cluster.submit(f"{TRAIN} --steps 900", workers=2))
            job = cluster.submit(f"{TRAIN} {SLOW} --steps 900", workers=2, restart=MANY)
            pids = job.trains(2)
            for turn in range(10):
                job.settled()
                send(signal.SIGKILL, pids[turn % 2])
                pids = job.trains(2, without=pids[turn % 2])
            self.assertEqual(result(job), calm)
            self.assertEqual(len(job.details()["past_attempts"]), 1)

    def test_ten_resizes_are_within_the_spread_of_five_seeds(self):
        with Cluster() as cluster:
            calm = [float(result(cluster.submit(f"{TRAIN} --steps 1200 --seed {seed}"))[0]) for seed in range(5)]
            job = cluster.submit(f"{TRAIN} {SLOW} --steps 1200", workers=1)
            for size in (1, 3, 2, 4, 1, 2, 3, 1, 4, 2, 1):
                job.scale(size)
                job.trains(size)
                job.settled()
            self.assertLessEqual(abs(float(result(job)[0]) - calm[0]), max(calm) - min(calm), calm)
            self.assertEqual(len(job.details()["past_attempts"]), 1)

    def test_scalers_and_gradients_that_accumulate_come_through(self):
        command = f"python {ROOT}/tests/resizing/programs/habits.py {{log}}"
        with Cluster() as cluster:
            calm = result(cluster.submit(f"{command} 0"))
            job = cluster.submit(f"{command} 0.3", workers=2, restart=MANY)
            for size in (2, 3, 2):
                job.scale(size)
                pids = job.trains(size)
                job.settled()
                send(signal.SIGKILL, pids[size - 1])
                job.trains(size, without=pids[size - 1])
                job.settled()
            self.assertEqual(result(job), calm)
            self.assertEqual(len(job.details()["past_attempts"]), 1)

    def test_epochs_thawed_layers_and_random_loaders_come_through(self):
        command = f"python {ROOT}/tests/resizing/programs/epochs.py {{log}}"
        with Cluster(gpus=1) as cluster:
            calm = result(cluster.submit(f"{command} 0", workers=2))
            job = cluster.submit(f"{command} 0.1", workers=2, restart=MANY)
            pids = job.trains(2)
            until("two epochs", lambda: job.steps()[-1].number > 25)
            send(signal.SIGKILL, pids[1])
            self.assertEqual(result(job), calm)
            self.assertEqual(len(job.details()["past_attempts"]), 1)
            drifting = cluster.submit(f"{command} 0.02 unwrapped", workers=2, restart={"max_restarts": 0})
            drifting.until("the drift is told", lambda: "the workers have different weights" in drifting.logs("--all"))

    def test_workers_never_run_different_code(self):
        with Cluster(gpus=1) as cluster, tempfile.NamedTemporaryFile("w", suffix=".py") as script:
            print((ROOT / "tests/resizing/programs/epochs.py").read_text(), file=script, flush=True)
            job = cluster.submit(f"python {script.name} {{log}} 0.15", workers=1, restart={"max_restarts": 0})
            job.trains(1)
            print("print('edited')", file=script, flush=True)
            job.scale(2)
            job.wait()
            self.assertEqual(job.logs("--all").count("edited\n"), 2)
            self.assertGreater(job.details()["past_attempts"][-1]["resumed_step"], 0)

    def test_fsdp_is_resharded_and_restarts_after_a_loss(self):
        with Cluster() as cluster:
            job = cluster.submit(f"{TRAIN} {SLOW} --sharded --steps 400", workers=2, checkpoint={"every": "2s"})
            for size in (2, 3, 1, 2):
                job.scale(size)
                pids = job.trains(size)
                job.settled()
            self.assertEqual(job.details()["attempt"], 1)
            send(signal.SIGKILL, pids[1])
            self.assertGreater(float(result(job)[0]), 0.55, "undisturbed it reaches 0.58")
            self.assertGreater(job.details()["past_attempts"][-1]["resumed_step"], 0)

    def test_anybody_may_die_in_the_middle_of_a_change(self):
        dice = random.Random(1)
        with Cluster(masters=3, production_timeouts=True) as cluster:
            job = cluster.submit(f"{TRAIN} {SLOW} --steps 99999", workers=2, restart=MANY, checkpoint={"every": "1s"})
            pids = job.trains(2)
            for turn in range(30):
                job.settled()
                size = dice.choice([size for size in (1, 2, 3) if size != len(pids)])
                agent = cluster.daemons[f"n{dice.randint(1, 2)}"]
                victim = [dice.choice(list(pids.values())), cluster.leader(), agent][turn % 3]
                job.scale(size)
                time.sleep(dice.uniform(0, 0.8))
                if isinstance(victim, Daemon):
                    victim.kill()
                    time.sleep(1)
                    victim.start()
                else:
                    send(signal.SIGKILL, victim)
                pids = job.trains(size, without=victim)
                tasks = [task for task in job.details()["current_attempt"]["tasks"] if task["state"] != "ended"]
                self.assertEqual(len({(task["node"], str(task["gpus"])) for task in tasks}), len(tasks))
            job.cancel()
            until("its processes are gone", lambda: not any(cluster.is_alive(step.pid) for step in job.steps()))
            done = {step.number for step in job.steps()}
            self.assertLessEqual(len(set(range(max(done))) - done), 10, "steps that only a killed worker has finished")
            for pid in {step.pid for step in job.steps()}:
                own = [step.number for step in job.steps() if step.pid == pid]
                self.assertEqual(own, sorted(set(own)), "no process does a step twice")

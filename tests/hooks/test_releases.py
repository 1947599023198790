"""Where releases of Python and PyTorch differ, on real daemons."""

from __future__ import annotations

import re
import unittest

from cluster import Cluster, Job
from harness import until


def completed(job: Job) -> str:
    until("the job ends", job.has_ended, pause=0.5)
    assert job.view()["state"] == "completed", job.logs()
    assert "hook is off" not in job.logs(), job.logs()
    return job.logs()


class All(unittest.TestCase):
    def test_every_collective_is_timed_and_subclasses_of_groups_do_not_recurse(self):
        with Cluster(nodes=1, gpus=1) as cluster:
            log = completed(cluster.submit("native_groups.py", gpus=1))
            self.assertIn("subclass: RuntimeError", log)
            self.assertIn("collectives: True []", log)

    def test_hook_that_does_not_fit_is_shown_to_each_leader_and_steps_still_count(self):
        with Cluster(nodes=1, gpus=2) as cluster:
            # The second one's processes speak through the supervisor.
            for job in [cluster.submit("renamed.py", gpus=1, checkpoint=watch) for watch in (None, {"watch": "none"})]:
                job.until("it makes steps", lambda job=job: (job.view()["progress"] or {}).get("step", 0) > 1)
                for _ in range(2):
                    (text,) = job.until("the hook is shown", lambda job=job: job.view()["disabled_hooks"])
                    self.assertRegex(text, r"^timing of steps, since torch 2\.\d+ has no torch\.serialization\._save$")
                    self.assertIn(f"\nA Python hook is off: {text}\n", cluster.berth("job", job.id))
                    cluster.start_masters({})
                self.assertIn(f"berth: a Python hook is off: {text}", job.logs())
                self.assertIn("saved", job.logs())


class Newest(unittest.TestCase):
    def test_spawned_ranks_choose_their_own_gpus(self):
        with Cluster(nodes=2, gpus=2) as cluster:
            cases = [("spawn", 1, [0, 1]), ("fork", 1, [0, 1]), ("forkserver", 2, [0, 1]), ("fork own", 1, [1, 0]), ("spawn parents", 1, [1, 1])]
            for arguments, workers, gpus in cases:
                with self.subTest(arguments):
                    log = completed(cluster.submit(f"spawned.py {arguments}", launcher=None, workers=workers, gpus=2))
                    expected = [f"rank {rank} chooses {{{gpu}}}" for rank, gpu in enumerate(gpus)] * workers
                    self.assertEqual(sorted(re.findall(r"rank \d chooses .*", log)), sorted(expected))
            # The children of a launcher's rank keep its variable.
            self.assertEqual(re.findall(r"chooses (.*)", completed(cluster.submit("spawned.py fork", gpus=1))), ["{0}"] * 2)

    def test_all_ranks_get_their_grace_and_one_reports_with_virtual_local_ranks(self):
        with Cluster(nodes=1, gpus=2) as cluster:
            job = cluster.submit("saves_together.py", {"PET_VIRTUAL_LOCAL_RANK": 1}, gpus=2, grace="20s")
            job.until("both are ready", lambda: len(list(job.dir.glob("ready-*"))) == 2)
            cluster.berth("cancel", job.id)
            until("the job ends", job.has_ended, pause=0.5)
            self.assertEqual([file.read_text() for file in sorted(job.dir.glob("saved-*"))], ["0 True", "0 False"], job.logs())

    def test_flight_record_is_that_of_the_gpu_and_the_last_collective_is_the_newest(self):
        with Cluster(nodes=1, gpus=1) as cluster:
            log = completed(cluster.submit("flight_record.py ./record_0", {"TORCH_FR_DUMP_TEMP_FILE": "./record_"}, gpus=1))
            self.assertIn("saved: ['nccl:all_reduce']", log)
            self.assertIn("the last collective of rank 0 is number 2, gloo:barrier", log)

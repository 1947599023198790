"""Real containers and plain jobs share the six GPUs of one node."""

from __future__ import annotations

import re
import sys

from objects import claim_template, condition, job, name_of, pod
from plane import HERE
from scenario import Scenario

GPUS = 6
GRACE = 300
WORKER = """
cd /shared
trap 'touch told-$POD; until [ -e leave ]; do sleep 0.2; done; sleep 2; touch saved-$POD; exit 143' TERM
env | grep ^DEVICE_
echo started
until [ -e finish ]; do sleep 0.2; done
"""


class Sharing(Scenario):
    @classmethod
    def setUpClass(cls) -> None:
        super().setUpClass()
        root = cls.plane.kubelet()
        cls.plane.start("driver", sys.executable, HERE / "driver.py", root, cls.plane.admin).says("is registered")
        cls.cluster.measured_agent("real", GPUS, cpus=1)
        cls.cluster.berth("queue", "set", "owners", f"--quota={GPUS}")
        cls.cluster.bridge()

    def setUp(self) -> None:
        super().setUp()
        self.shared = self.plane.directory / self.namespace
        self.shared.mkdir()
        self.addCleanup((self.shared / "leave").touch)

    def test_gpus_by_a_claim(self) -> None:
        self.create(claim_template("two", 2))
        self.share(self.worker(claim="two"))

    def test_gpus_by_the_extended_resource(self) -> None:
        self.share(self.worker(gpus=2))

    def share(self, worker: dict) -> None:
        first = self.plain("first", 2)
        held = self.gpus_of_job(first)
        self.create(job(worker, 2))
        before = self.gpus_of_pods()
        self.assertCountEqual([*held, *(gpu for own in before.values() for gpu in own)], range(GPUS))

        # One pod would make room for it, but a gang goes whole.
        urgent = self.plain("urgent", 1)
        self.until("both pods get SIGTERM", lambda: len(list(self.shared.glob("told-*"))) == 2)
        for leaving in map(self.pod, before):
            self.assertEqual(condition(leaving, "DisruptionTarget").get("status"), "True")
            self.assertEqual(leaving["metadata"]["deletionGracePeriodSeconds"], GRACE)
        self.assertEqual(self.cluster.json("job", urgent)["state"], "pending")
        (self.shared / "leave").touch()
        [taken] = self.gpus_of_job(urgent)
        self.assertNotIn(taken, held)
        [predecessor] = [name for name, own in before.items() if taken in own]
        self.assertIn(f"saved-{predecessor}", self.cluster.berth("logs", urgent))

        self.until("two new pods come", lambda: len({name_of(one) for one in self.pods()} - set(before)) == 2)
        self.assertEqual(len(list(self.shared.glob("saved-*"))), 2)
        for name in {name_of(one) for one in self.pods()} - set(before):
            self.waits(name)
        (self.shared / "end-urgent").touch()
        after = self.gpus_of_pods()
        self.assertCountEqual([*held, *(gpu for own in after.values() for gpu in own)], range(GPUS))

        (self.shared / "finish").touch()
        (self.shared / "end-first").touch()
        self.completes("train")
        for plain in (first, urgent):
            self.reaches(plain, "completed")
            self.assertEqual(self.cluster.json("job", plain)["restarts"], 0)
        self.await_idle()
        self.record()
        self.assertEqual(self.plane.forbidden(), set())

    def worker(self, **asked) -> dict:
        volumes = [{"name": "shared", "hostPath": {"path": str(self.shared)}}]
        made = pod(
            "train", script=WORKER, hostNetwork=True, volumes=volumes, terminationGracePeriodSeconds=GRACE, **asked
        )
        made["spec"]["containers"][0].update(
            volumeMounts=[{"name": "shared", "mountPath": "/shared"}],
            env=[{"name": "POD", "valueFrom": {"fieldRef": {"fieldPath": "metadata.name"}}}],
        )
        return made

    def plain(self, name: str, gpus: int) -> str:
        script = f"cd {self.shared}; ls; echo has $CUDA_VISIBLE_DEVICES; until [ -e end-{name} ]; do sleep 0.2; done"
        return self.cluster.submit(name, script, gpus=gpus, queue="owners")

    def gpus_of_job(self, plain: str) -> list[int]:
        self.reaches(plain, "running")
        said = self.until("it prints its GPUs", lambda: re.search("has (.*)\n", self.cluster.berth("logs", plain)))
        return [int(gpu) for gpu in said[1].split(",")]

    def gpus_of_pods(self) -> dict[str, list[int]]:
        def running() -> list[dict]:
            return [one for one in self.pods() if one["status"]["phase"] == "Running"]

        self.until("two pods run", lambda: len(running()) == 2)
        return {name_of(one): self.gpus_of_pod(one) for one in running()}

    def gpus_of_pod(self, one: dict) -> list[int]:
        """What its container prints, in the agent's numbers."""

        def log() -> str:
            return self.plane.kubectl("logs", "-n", self.namespace, name_of(one))

        self.until("it prints its GPUs", lambda: "started" in log())
        seen = [GPUS - 1 - int(device) for device in re.findall(r"=gpu-(\d)", log())]
        self.assertEqual(len(seen), 2)
        self.assertCountEqual(seen, map(int, one["metadata"]["annotations"]["berth/gpus"].split(",")))
        return seen

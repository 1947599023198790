"""What the scenarios share."""

from __future__ import annotations

import unittest
from collections.abc import Callable

from cluster import Cluster
from harness import DEADLINE, until
from objects import condition, name_of, node_of, thing
from record import Record, RecordedPlane


def is_blank(claim: dict) -> bool:
    """As its template made it. Kubernetes' controller may make and delete such claims for ended pods without end."""
    meta = claim["metadata"]
    return not (meta["name"].startswith("berth-") or meta.get("finalizers") or claim["status"])


class Scenario(unittest.TestCase):
    """A class has one control plane and one cluster, and each test a namespace."""

    masters = 1
    maxDiff = None

    @classmethod
    def setUpClass(cls) -> None:
        cls.plane = cls.enterClassContext(RecordedPlane())
        cls.api = cls.plane.api
        cls.plane.controllers()
        cls.cluster = Cluster(cls.plane, cls.masters)

    @classmethod
    def await_definitions(cls) -> None:
        """`kubectl wait` fails on a CustomResourceDefinition that has no conditions yet."""

        def is_established(one: dict) -> bool:
            return bool(one["status"].get("conditions")) and condition(one, "Established").get("status") == "True"

        until("all kinds are served", lambda: all(map(is_established, cls.api.all("CustomResourceDefinition", ""))))

    def setUp(self) -> None:
        self.namespace = self.id().rpartition(".test_")[2].replace("_", "-")[:30].strip("-")
        self.create(thing("Namespace", self.namespace))
        self.addCleanup(self.clear)

    def clear(self) -> None:
        """Berth must end the jobs of pods by itself."""
        for kind in ("Job", "DaemonSet", "Pod"):
            self.api.delete(kind, namespace=self.namespace)
        for job in self.cluster.jobs():
            if not job["user"].startswith("kube:"):
                self.cluster.berth("cancel", job["id"], check=False)
        self.until("no pod is left", lambda: not self.pods())
        self.until("no claim is left", lambda: not self.api.all("ResourceClaim", self.namespace))
        self.await_idle()

    def await_idle(self) -> None:
        self.until("no job is left", lambda: not self.cluster.jobs())
        self.until("all claims are free", lambda: all(map(is_blank, self.api.all("ResourceClaim", self.namespace))))
        self.assertEqual(self.cluster.json("status")["gpus_used"], 0)

    def record(self) -> Record:
        record = Record(self.plane)
        self.assertEqual(record.faults, set())
        return record

    def until(self, what: str, check: Callable, seconds: float = DEADLINE, pause: float = 0.1):
        """A failure shows what both sides think."""
        try:
            return until(what, check, seconds, pause)
        except AssertionError as error:
            for pod in [pod for pod in self.pods() if pod["status"]["phase"] != "Succeeded"][:20]:
                error.add_note(
                    f"{name_of(pod)} {pod['status']['phase']} {node_of(pod) or condition(pod, 'PodScheduled')}"
                )
            error.add_note(self.plane.kubectl("get", "resourceclaims", "-n", self.namespace)[:2000])
            error.add_note(self.cluster.berth("jobs", "--limit=20", check=False))
            for log in self.plane.logs.glob("bridge*"):
                error.add_note(f"{log.name}:\n{log.read_text()[-2000:]}")
            raise

    def create(self, *things: dict) -> None:
        for one in things:
            self.api.create(one, self.namespace)

    def pod(self, name: str) -> dict:
        return self.api.get("Pod", name, self.namespace)

    def pods(self, job: str = "") -> list[dict]:
        return self.api.all("Pod", self.namespace, job and f"job-name={job}")

    def runs(self, name: str) -> str:
        """On which node."""
        self.until(f"{name} runs", lambda: self.pod(name)["status"]["phase"] == "Running")
        return node_of(self.pod(name))

    def waits(self, name: str, words: str = "") -> dict:
        """The condition, once its message has these words."""
        self.until(f"{name} is bound or told of {words!r}", lambda: self.is_judged(self.pod(name), words))
        pod = self.pod(name)
        self.assertIsNone(node_of(pod))
        return condition(pod, "PodScheduled")

    @staticmethod
    def is_judged(pod: dict, words: str = "") -> bool:
        message = condition(pod, "PodScheduled").get("message")
        return bool(node_of(pod) or (message and words in message))

    def completes(self, name: str) -> None:
        """A Job, without a failure."""

        def ended() -> dict | None:
            job = self.api.get("Job", name, self.namespace)
            return job if condition(job, "Complete") or condition(job, "FailureTarget") else None

        job = self.until(f"{name} ends", ended)
        self.assertTrue(condition(job, "Complete"), job["status"])
        self.assertEqual(job["status"].get("failed", 0), 0)

    def reaches(self, job: str, state: str) -> None:
        """A job of Berth."""
        self.until(f"job {job} is {state}", lambda: self.cluster.json("job", job)["state"] == state)

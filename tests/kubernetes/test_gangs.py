"""Two gangs that each need all four nodes of their scheduler. Berth and kube-scheduler run side by side."""

from __future__ import annotations

from collections import Counter

from kubelets import Kubelets
from objects import job, name_of, node, node_of, pod, thing
from plane import HERE
from scenario import Scenario

NODES = 4


class Gangs(Scenario):
    @classmethod
    def setUpClass(cls) -> None:
        super().setUpClass()
        cls.plane.kubectl("create", "-f", HERE / "pod-groups.yaml")
        cls.await_definitions()
        cls.kubelets = Kubelets(cls.plane)
        for index in range(NODES):
            cls.cluster.node(f"berth-{index}", dra=False, taints=[{"key": "berth/only", "effect": "NoSchedule"}])
            cls.api.create(node(f"other-{index}", plugin_gpus=8))
        cls.plane.scheduler()
        cls.cluster.bridge()

    def test_pod_groups_block_each_other_only_under_kube_scheduler(self) -> None:
        schedulers = {"a": "berth", "b": "berth", "x": "default-scheduler", "y": "default-scheduler"}
        self.create(*(thing("PodGroup", gang, minMember=NODES) for gang in schedulers))
        # In turns, as when two controllers work at once.
        for index in range(NODES):
            self.assertEqual(self.bound("ab"), {})
            for gang, scheduler in schedulers.items():
                labels = {"scheduling.x-k8s.io/pod-group": gang}
                self.create(pod(f"{gang}-{index}", gpus=8, labels=labels, schedulerName=scheduler))
            self.until("each pod is bound or told why not", lambda: all(map(self.is_judged, self.pods())))
        self.one_after_the_other()
        self.assertEqual(self.bound("xy"), {"x": NODES // 2, "y": NODES // 2})

    def test_jobs_take_turns(self) -> None:
        self.create(*(job(pod(gang, gpus=8), NODES) for gang in "ab"))
        self.one_after_the_other()
        self.completes("a")
        self.completes("b")

    def test_a_pod_that_never_preempts_keeps_no_other_from_it(self) -> None:
        for name, value, policy in [("patient", 2_000, "Never"), ("urgent", 1_000, "PreemptLowerPriority")]:
            self.api.create({"kind": "PriorityClass", "metadata": {"name": name}, "value": value, "preemptionPolicy": policy})
        self.create(*(pod(f"low-{index}", gpus=8) for index in range(NODES)))
        for index in range(NODES):
            self.runs(f"low-{index}")
        self.create(pod("patient", gpus=8, priorityClassName="patient"))
        self.waits("patient", "Resources")
        self.assertEqual(self.bound("l"), {"l": NODES})
        self.create(pod("urgent", gpus=8, priorityClassName="urgent"))
        self.runs("urgent")
        self.assertEqual(self.bound("lp"), {"l": NODES - 1})

    def bound(self, gangs: str) -> Counter:
        return Counter(name_of(one)[0] for one in self.members(gangs) if node_of(one))

    def members(self, gangs: str) -> list[dict]:
        return [one for one in self.pods() if name_of(one)[0] in gangs]

    def one_after_the_other(self) -> None:
        self.until("both are jobs of Berth", lambda: len(self.cluster.jobs()) == 2)
        [first] = self.until("one starts", lambda: self.bound("ab"))
        for gang in (first, "ab".replace(first, "")):
            members = self.members(gang)
            nodes = [self.runs(name_of(one)) for one in members]
            self.assertCountEqual(nodes, [f"berth-{index}" for index in range(NODES)])
            for one in members:
                self.kubelets.finish(one)
        self.await_idle()
        self.assertEqual(
            [one["state"] for one in self.cluster.jobs("--all", "--queue", self.namespace)], ["completed"] * 2
        )
        record = self.record()
        for uids in record.together:
            self.assertFalse({"a", "b"} <= {name_of(record.pods[uid])[0] for uid in uids})
        self.assertEqual(self.plane.forbidden(), set())

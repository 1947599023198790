"""For each kind of owner, two workloads that each need the whole cluster, with a pod killed and another job waiting.

Kubernetes' own controller runs the Jobs. The other operators are played here: they create pods as theirs do.
"""

from __future__ import annotations

import itertools
import json
from collections.abc import Callable

from api import KINDS
from kubelets import Kubelets
from objects import job, name_of, node_of, pod, thing
from scenario import Scenario

OWNERS = {
    "JobSet": "jobset.x-k8s.io/v1alpha2",
    "LeaderWorkerSet": "leaderworkerset.x-k8s.io/v1",
    "TrainJob": "trainer.kubeflow.org/v1alpha1",
    "PyTorchJob": "kubeflow.org/v1",
    "MPIJob": "kubeflow.org/v2beta1",
    "RayCluster": "ray.io/v1",
}
TEMPLATE = {"spec": pod("", gpus=8)["spec"]}
ONE = {"replicas": 1, "template": TEMPLATE}


def definition(kind: str) -> dict:
    (group, version), plural = OWNERS[kind].split("/"), f"{kind.lower()}s"
    schema = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
    versions = [{"name": version, "served": True, "storage": True, "schema": schema}]
    spec = {"group": group, "scope": "Namespaced", "names": {"kind": kind, "plural": plural}, "versions": versions}
    return thing("CustomResourceDefinition", f"{plural}.{group}", **spec)


def prefixed(prefix: str, **labels: str) -> dict:
    return {f"{prefix}/{key.replace('_', '-')}": value for key, value in labels.items()}


def owned(made: dict, kind: str, owner: dict) -> dict:
    link = {"apiVersion": KINDS[kind][0], "kind": kind, "name": name_of(owner), "uid": owner["metadata"]["uid"]}
    made["metadata"]["ownerReferences"] = [{**link, "controller": True}]
    return made


class Workloads(Scenario):
    @classmethod
    def setUpClass(cls) -> None:
        super().setUpClass()
        for kind, version in OWNERS.items():
            KINDS[kind] = (version, True)
            cls.api.create(definition(kind))
        cls.await_definitions()
        cls.kubelets = Kubelets(cls.plane)
        cls.cluster.node("plugin", dra=False)
        cls.cluster.node("dra")
        cls.cluster.bridge()

    def test_job(self) -> None:
        for name in "ab":
            made = job(pod(name, gpus=8), 2)
            made["spec"]["backoffLimit"] = 1
            self.create(made)
        self.both_complete(lambda: None)

    def test_job_set(self) -> None:
        part = {"template": {"spec": {"template": TEMPLATE}}}
        after = [{"name": "node", "status": "Ready"}]
        spec = {"replicatedJobs": [{"name": "node", **part}, {"name": "launcher", "dependsOn": after, **part}]}
        roles = [prefixed("jobset.sigs.k8s.io", jobset_name="NAME", replicatedjob_name=one) for one in ("node", "launcher")]
        self.operate("JobSet", spec, roles, is_late=True)

    def test_train_job(self) -> None:
        for name in "ab":
            made = thing("TrainJob", name)
            made["metadata"]["labels"] = {"berth/queue": "trainers"}
            self.create(made)
        self.test_job_set()
        self.assertEqual(len(self.cluster.jobs("--all", "--queue", "trainers")), 2)

    def test_success_policy(self) -> None:
        made = job(pod("a", gpus=8), 2)
        made["spec"].update(completionMode="Indexed", successPolicy={"rules": [{"succeededCount": 1}]}, ttlSecondsAfterFinished=0)
        self.create(made)
        self.until("both run", lambda: [one["status"]["phase"] for one in self.pods()] == ["Running"] * 2)
        first = self.pods()[0]
        self.kubelets.finish(first)
        self.reaches(first["metadata"]["annotations"]["berth/job"], "completed")

    def test_leader_worker_set(self) -> None:
        spec = {"startupPolicy": "LeaderReady", "leaderWorkerTemplate": {"size": 2, "workerTemplate": TEMPLATE}}
        shared = {"name": "NAME", "size": "2", "group_index": "0"}
        roles = [prefixed("leaderworkerset.sigs.k8s.io", worker_index=index, **shared) for index in "01"]
        self.operate("LeaderWorkerSet", spec, roles, is_late=True)

    def test_pytorch_job(self) -> None:
        roles = [prefixed("training.kubeflow.org", replica_type=one) for one in ("master", "worker")]
        self.operate("PyTorchJob", {"pytorchReplicaSpecs": {"Master": ONE, "Worker": ONE}}, roles)

    def test_mpi_job(self) -> None:
        shared = {"operator_name": "mpi-operator", "job_name": "NAME"}
        roles = [prefixed("training.kubeflow.org", job_role=one, **shared) for one in ("worker", "launcher")]
        self.operate("MPIJob", {"mpiReplicaSpecs": {"Launcher": ONE, "Worker": ONE}}, roles, is_late=True)

    def test_ray_cluster(self) -> None:
        spec = {"headGroupSpec": {"template": TEMPLATE}, "workerGroupSpecs": [{"groupName": "gpus", **ONE}]}
        self.operate("RayCluster", spec, [{"ray.io/group": one} for one in ("headgroup", "gpus")])

    def test_spark(self) -> None:
        properties = "spark.executor.resource.gpu.amount=8\nspark.executor.resource.gpu.vendor=nvidia.com\n"
        for name in "ab":
            volume = {"name": "spark-conf-volume-driver", "configMap": {"name": f"spark-drv-{name}"}}
            self.create(pod(f"{name}-driver", labels={"spark-role": "driver"}, volumes=[volume]))
            self.create({"kind": "ConfigMap", "metadata": volume["configMap"], "data": {"spark.properties": properties}})

        def reconcile() -> None:
            pods = {name_of(one): one for one in self.pods()}
            for index, name in itertools.product("01", "ab"):
                driver = pods[f"{name}-driver"]
                if driver["status"]["phase"] == "Running" and f"{name}-{index}" not in pods:
                    self.create(owned(pod(f"{name}-{index}", gpus=8, labels={"spark-role": "executor"}), "Pod", driver))

        self.both_complete(reconcile, size=3)

    def operate(self, kind: str, spec: dict, roles: list[dict], is_late: bool = False) -> None:
        """`roles` has the labels of two pods. If `is_late`, the second comes once the first runs."""
        owners = [self.api.create(thing(kind, name, **spec), self.namespace) for name in "ab"]

        def reconcile() -> None:
            phases = {name_of(one): one["status"]["phase"] for one in self.pods()}
            for index, labels in enumerate(roles):
                for owner in owners:
                    name = name_of(owner)
                    made = pod(f"{name}-{index}", gpus=8, labels=json.loads(json.dumps(labels).replace("NAME", name)))
                    is_due = not (is_late and index) or phases.get(f"{name}-0") == "Running"
                    if is_due and name_of(made) not in phases:
                        self.create(owned(made, kind, owner))

        self.both_complete(reconcile)

    def both_complete(self, reconcile: Callable, size: int = 2) -> None:
        def whole_gang() -> list[dict] | None:
            reconcile()
            alive = [one for one in self.pods() if "deletionTimestamp" not in one["metadata"]]
            running = [one for one in alive if one["status"]["phase"] == "Running"]
            return running if [name_of(one)[0] for one in running] in (["a"] * size, ["b"] * size) else None

        for index in range(2):
            killed = self.until("one runs whole", whole_gang)[index]
            other = f"other-{index}"
            self.create(pod(other, gpus=8, labels={"runs": "0"}))
            self.api.delete("Pod", name_of(killed), self.namespace)
            self.waits(other)
            members = self.until("it is whole again", whole_gang)
            self.assertEqual(name_of(members[0])[0], name_of(killed)[0])
            self.assertIsNone(node_of(self.pod(other)))
            for one in members:
                self.kubelets.finish(one)
        self.await_idle()
        jobs = self.cluster.jobs("--all", "--user", f"kube:{self.namespace}")
        self.assertEqual([one["state"] for one in jobs], ["completed"] * 4)
        self.record()
        self.assertEqual(self.plane.forbidden(), set())

"""Claims that wait for their first consumer, with Kubernetes' own controller of volumes. The test is the provisioner."""

from __future__ import annotations

from kubelets import Kubelets
from objects import job, name_of, node_of, pod, thing
from scenario import Scenario

SELECTED = "volume.kubernetes.io/selected-node"
SIZE, MODES = {"storage": "1Gi"}, ["ReadWriteOnce"]
NODES = ("east", "west")


def wish(kind: str) -> dict:
    return {"storageClassName": kind, "accessModes": MODES, "resources": {"requests": SIZE}}


def with_scratch(name: str, kind: str, gpus: int) -> dict:
    scratch = {"name": "scratch", "ephemeral": {"volumeClaimTemplate": {"spec": wish(kind)}}}
    return pod(name, gpus, volumes=[scratch])


def volume(name: str, kind: str, host: str, **more) -> dict:
    term = {"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "In", "values": [host]}]}
    place = {"local": {"path": "/data"}, "nodeAffinity": {"required": {"nodeSelectorTerms": [term]}}}
    return thing("PersistentVolume", name, storageClassName=kind, capacity=SIZE, accessModes=MODES, **place, **more)


class Volumes(Scenario):
    @classmethod
    def setUpClass(cls) -> None:
        super().setUpClass()
        cls.kubelets = Kubelets(cls.plane)
        for name, provisioner in {"made": "example.org/disks", "local": "kubernetes.io/no-provisioner"}.items():
            waits = {"provisioner": provisioner, "volumeBindingMode": "WaitForFirstConsumer"}
            cls.api.create({"kind": "StorageClass", "metadata": {"name": name}, **waits})
        for name in NODES:
            cls.cluster.node(name, gpus=2)
        cls.bridge = cls.cluster.bridge("--lease-duration=2s")

    def tearDown(self) -> None:
        self.record()
        self.assertEqual(self.plane.forbidden(), set())

    def selected(self, name: str) -> str:
        def node() -> str | None:
            claim = self.api.get("PersistentVolumeClaim", name, self.namespace)
            return claim and claim["metadata"].get("annotations", {}).get(SELECTED)

        return self.until(f"{name} is told its node", node)

    def provision(self, name: str, host: str = "") -> str:
        host = host or self.selected(name)
        meta = self.api.get("PersistentVolumeClaim", name, self.namespace)["metadata"]
        claim = {key: meta[key] for key in ("namespace", "name", "uid")}
        self.create(volume(meta["uid"], "made", host, claimRef={"kind": "PersistentVolumeClaim", **claim}))
        return host

    def members(self, name: str, count: int) -> list[str]:
        self.until("its pods come", lambda: len(self.pods(name)) == count)
        return [name_of(one) for one in self.pods(name)]

    def test_a_gang_is_bound_once_all_its_volumes_are_made(self) -> None:
        self.create(job(with_scratch("train", "made", 2), 2))
        first, second = self.members("train", 2)
        hosts = [self.provision(f"{first}-scratch")]
        self.bridge.kill()
        self.bridge.start()
        self.waits(first, f"{second}-scratch waits for its provisioner")
        hosts.append(self.provision(f"{second}-scratch"))
        self.assertEqual([self.runs(first), self.runs(second)], hosts)
        self.assertEqual(self.pod(first)["metadata"]["annotations"]["berth/attempt"], "1")

    def test_a_provisioner_that_fails_gets_another_node(self) -> None:
        self.create(with_scratch("picky", "made", 1))
        full = self.selected("picky-scratch")
        change = {"metadata": {"annotations": {SELECTED: None}}}
        self.api.patch("PersistentVolumeClaim", "picky-scratch", change, self.namespace)
        self.assertCountEqual([full, self.provision("picky-scratch")], NODES)
        self.assertNotEqual(self.runs("picky"), full)
        # A new bridge has forgotten which node that was.
        self.bridge.kill()
        self.bridge.start()

    def test_pods_that_share_a_claim_follow_its_volume(self) -> None:
        self.create(thing("PersistentVolumeClaim", "shared", **wish("made")))
        self.create(job(pod("pair", 1, volumes=[{"name": "v", "persistentVolumeClaim": {"claimName": "shared"}}]), 2))
        [other] = set(NODES) - {self.selected("shared")}
        self.provision("shared", other)
        self.assertEqual([self.runs(name) for name in self.members("pair", 2)], [other, other])

    def test_local_volumes_are_given_once_each(self) -> None:
        self.create(*(volume(host, "local", host) for host in NODES))
        self.until("they are free", lambda: self.plane.kubectl("get", "pv", *NODES).count("Available") == 2)
        self.create(job(with_scratch("train", "local", 1), 2))
        self.assertCountEqual([self.runs(name) for name in self.members("train", 2)], NODES)
        self.create(with_scratch("late", "local", 1), with_scratch("later", "local", 1))
        self.waits("later", "no free volume")
        self.create(volume("third", "local", "west"))
        [lucky] = self.until("one gets it", lambda: [one for one in ("late", "later") if node_of(self.pod(one))])
        self.assertEqual(self.runs(lucky), "west")
        self.waits("later" if lucky == "late" else "late", "no free volume")

"""Where pods may go, and what users are told. These are short, and share one control plane."""

from __future__ import annotations

import time

from kubelets import Kubelets
from objects import DRIVER, GPU, claim_template, devices, name_of, node, node_of, pod, thing
from plane import HERE
from scenario import Scenario

HOST = "kubernetes.io/hostname"
TAINT = {"key": "team", "value": "vision", "effect": "NoSchedule"}


def on(host: str, name: str, **more) -> dict:
    return pod(name, nodeSelector={HOST: host}, **more)


def gang(size: int) -> dict:
    return {"kueue.x-k8s.io/pod-group-name": "g", "kueue.x-k8s.io/pod-group-total-count": str(size)}


def terms(key: str, operator: str, *values: str) -> dict:
    return {"nodeSelectorTerms": [{"matchExpressions": [{"key": key, "operator": operator, "values": values}]}]}


class Placement(Scenario):
    @classmethod
    def setUpClass(cls) -> None:
        super().setUpClass()
        cls.plane.kubectl("create", "-f", HERE / "refuse-bindings.yaml")
        cls.kubelets = Kubelets(cls.plane)
        for zone in ("east", "west"):
            cls.cluster.node(zone, gpus=2, cpus=8, labels={"zone": zone})
        cls.cluster.node("tainted", gpus=2, taints=[TAINT])
        cls.cluster.node("cordoned", gpus=2, unschedulable=True)
        cls.cluster.node("plugin", gpus=2, dra=False)
        cls.api.create(node("measured"))
        cls.cluster.measured_agent("measured", 2)
        cls.cluster.bridge()

    def tearDown(self) -> None:
        self.record()
        self.assertEqual(self.plane.forbidden(), set())

    def job_of(self, name: str) -> str:
        self.runs(name)
        return self.pod(name)["metadata"]["annotations"]["berth/job"]

    def describes(self, name: str, words: str) -> None:
        def events() -> str:
            return self.plane.kubectl("describe", "pod", name, "-n", self.namespace).partition("FailedScheduling")[2]

        self.until(f"`kubectl describe` shows {words!r}", lambda: words in events())

    def test_a_taint_needs_its_toleration(self) -> None:
        self.create(on("tainted", "none"), on("tainted", "wrong", tolerations=[{**TAINT, "value": "speech"}]))
        self.create(on("tainted", "right", tolerations=[TAINT]))
        self.assertEqual(self.runs("right"), "tainted")
        for name in ("none", "wrong"):
            self.assertEqual(self.waits(name, "taint")["reason"], "Unschedulable")

    def test_selectors_and_affinity_choose_nodes(self) -> None:
        for zone in ("east", "west"):
            affinity = {"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": terms("zone", "In", zone)}}
            self.create(pod(f"selects-{zone}", nodeSelector={"zone": zone}), pod(f"needs-{zone}", affinity=affinity))
            self.assertEqual([self.runs(f"selects-{zone}"), self.runs(f"needs-{zone}")], [zone, zone])
        self.create(pod("early", nodeSelector={"disk": "fast"}))
        self.assertEqual(self.waits("early")["reason"], "Unschedulable")
        self.plane.kubectl("label", "node", "west", "disk=fast")
        self.assertEqual(self.runs("early"), "west")

    def test_a_cordon_holds_until_it_is_lifted(self) -> None:
        self.create(on("cordoned", "patient"))
        self.waits("patient", "cordon")
        self.plane.kubectl("uncordon", "cordoned")
        self.assertEqual(self.runs("patient"), "cordoned")

    def test_a_later_cordon_holds_for_pods_in_the_queue(self) -> None:
        self.create(on("east", "first", gpus=2))
        first = self.job_of("first")
        self.create(on("east", "second", gpus=2))
        self.waits("second")
        self.plane.kubectl("cordon", "east")
        self.addCleanup(self.plane.kubectl, "uncordon", "east")
        self.kubelets.finish(self.pod("first"))
        self.reaches(first, "completed")
        self.waits("second", "cordon")

    def test_a_pod_follows_its_volume(self) -> None:
        size, modes = {"storage": "1Gi"}, ["ReadWriteOnce"]
        for zone in ("east", "west"):
            self.create(pod(zone, volumes=[{"name": "data", "persistentVolumeClaim": {"claimName": zone}}]))
            self.waits(zone)
            place = {"local": {"path": "/data"}, "nodeAffinity": {"required": terms("zone", "In", zone)}}
            self.create(thing("PersistentVolume", zone, capacity=size, accessModes=modes, **place))
            self.until("the volume is there", lambda zone=zone: "Available" in self.plane.kubectl("get", "pv", zone))
            self.create(thing("PersistentVolumeClaim", zone, accessModes=modes, resources={"requests": size}))
            self.assertEqual(self.runs(zone), zone)

    def test_what_a_daemon_set_takes_is_not_given_away(self) -> None:
        daemon = on("east", "", cpu="6", nodeName="east", schedulerName="default-scheduler", restartPolicy="Always")
        template = {"metadata": {"labels": {"app": "logs"}}, "spec": daemon["spec"]}
        self.create(thing("DaemonSet", "logs", selector={"matchLabels": {"app": "logs"}}, template=template))
        self.runs(name_of(self.until("its pod comes", self.pods)[0]))
        self.create(on("east", "small", cpu="2"))
        self.runs("small")
        self.create(on("east", "too-much", cpu="1"), on("west", "later"))
        self.runs("later")
        self.waits("too-much")
        self.api.delete("DaemonSet", "logs", self.namespace)
        self.runs("too-much")

    def test_replicas_that_shun_each_other_get_a_node_each(self) -> None:
        peers = {"topologyKey": HOST, "labelSelector": {"matchLabels": {"app": "llm"}}}
        required = "requiredDuringSchedulingIgnoredDuringExecution"
        both = {"podAntiAffinity": {required: [peers]}, "nodeAffinity": {required: terms("zone", "In", "east", "west")}}
        first, second, third = (pod(name, labels={"app": "llm"}, affinity=both) for name in "abc")
        self.create(first, second)
        self.assertCountEqual([self.runs("a"), self.runs("b")], ["east", "west"])
        self.create(third)
        self.assertEqual(self.waits("c", "2 nodes: it has a pod that podAntiAffinity")["reason"], "Unschedulable")
        self.kubelets.finish(self.pod("b"))
        self.assertEqual(self.runs("c"), node_of(self.pod("b")))

    def test_replicas_are_spread_and_followed(self) -> None:
        peers = {"topologyKey": "zone", "labelSelector": {"matchLabels": {"app": "web"}}}
        spread = [{**peers, "maxSkew": 1, "whenUnsatisfiable": "DoNotSchedule"}]
        self.create(*(pod(name, labels={"app": "web", "is": name}, topologySpreadConstraints=spread) for name in "ab"))
        self.assertCountEqual([self.runs("a"), self.runs("b")], ["east", "west"])
        near = {**peers, "labelSelector": {"matchLabels": {"is": "b"}}}
        self.create(pod("c", affinity={"podAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [near]}}))
        self.assertEqual(self.runs("c"), self.runs("b"))

    def test_a_gang_is_spread_over_zones(self) -> None:
        peers = {"topologyKey": "zone", "labelSelector": {"matchLabels": gang(4)}}
        spread = [{**peers, "maxSkew": 1, "whenUnsatisfiable": "DoNotSchedule"}]
        self.plane.kubectl("label", "node", "plugin", "zone=north")
        self.addCleanup(self.plane.kubectl, "label", "node", "plugin", "zone-")
        self.create(*(pod(name, gpus=1, labels=gang(4), topologySpreadConstraints=spread) for name in "abcd"))
        self.assertEqual(set(map(self.runs, "abcd")), {"east", "west", "plugin"})

    def test_a_shared_gpu_is_held_until_its_last_user_is_gone(self) -> None:
        self.create(thing("ResourceClaim", "gpu", **claim_template("", 1)["spec"]["spec"]))
        self.addCleanup(self.api.delete, "ResourceClaim", "gpu", self.namespace)
        shared = [{"name": "gpu", "resourceClaimName": "gpu"}]
        self.create(*(pod(name, labels=gang(2), resourceClaims=shared) for name in "ab"))
        job = self.job_of("a")
        self.create(pod("c", resourceClaims=shared))
        self.assertEqual(len(set(map(self.runs, "abc"))), 1)
        for name in "ab":
            self.kubelets.finish(self.pod(name))
        self.create(pod("d", resourceClaims=shared))
        self.assertEqual(self.runs("d"), self.runs("c"))
        self.assertEqual(self.cluster.json("status")["gpus_used"], 1)
        self.cluster.berth("cancel", job)
        self.until("the other users are evicted", lambda: not (self.pod("c") or self.pod("d")))

    def test_each_replica_of_a_gpu_takes_a_pod(self) -> None:
        def offer(count: int) -> None:
            room = {GPU: str(count)}
            self.api.patch("Node", "plugin/status", {"status": {"capacity": room, "allocatable": room}})

        self.cluster.berth("queue", "set", self.namespace, "--limit", "3")
        offer(4)
        self.addCleanup(offer, 2)
        self.create(*(on("plugin", name, gpus=1) for name in "abcd"))
        self.assertEqual(set(map(self.runs, "abcd")), {"plugin"})
        self.create(on("plugin", "next", gpus=1))
        self.waits("next", f"not enough of the resource {GPU}")
        self.kubelets.finish(self.pod("a"))
        self.runs("next")

        def used() -> list:
            return [queue["gpus_used"] for queue in self.cluster.json("queues")["queues"] if queue["name"] == self.namespace]

        self.until("four halves count as two GPUs", lambda: used() == [2])

    def test_a_channel_goes_to_one_pod_at_a_time(self) -> None:
        driver = "channels.example.org"
        self.create(thing("DeviceClass", driver, selectors=[{"cel": {"expression": f"device.driver == '{driver}'"}}]))
        self.create(claim_template("channel", 1, deviceClassName=driver))
        for host in ("east", "plugin"):
            pool, listed = {"name": host, "generation": 1, "resourceSliceCount": 1}, [{"name": "channel-0"}]
            self.create(thing("ResourceSlice", f"{host}-c", driver=driver, nodeName=host, pool=pool, devices=listed))
            self.create(on(host, host, gpus=1, claim="channel"))
            self.runs(host)
        self.create(on("plugin", "next", gpus=1, claim="channel"))
        self.waits("next", "not enough free devices")
        self.kubelets.finish(self.pod("plugin"))
        self.runs("next")

    def test_a_claim_gets_its_first_alternative_that_fits(self) -> None:
        each = [
            {"name": holds, "deviceClassName": DRIVER, "selectors": [{"cel": {"expression": holds}}]}
            for holds in ("false", "true")
        ]
        config = [{"requests": [f"gpus/{one['name']}"], "opaque": {"driver": DRIVER, "parameters": {}}} for one in each]
        asked = {"requests": [{"name": "gpus", "firstAvailable": each}], "config": config}
        self.create(thing("ResourceClaimTemplate", "either", spec={"devices": asked}), pod("a", claim="either"))
        self.runs("a")
        [claim] = self.api.all("ResourceClaim", self.namespace)
        self.assertEqual(claim["status"]["allocation"]["devices"]["results"][0]["request"], "gpus/true")

    def test_a_pod_names_its_queue_and_is_told_what_has_no_effect(self) -> None:
        self.cluster.berth("queue", "set", "named", "--limit=1")
        self.create(pod("a", labels={"berth/queue": "named", "kai.scheduler/queue": "other"}))
        self.assertEqual(self.cluster.json("job", self.job_of("a"))["queue"], "named")
        words = "no effect in Berth: kai.scheduler/queue"
        self.until("it is told", lambda: words in self.plane.kubectl("describe", "pod", "a", "-n", self.namespace))

    def test_what_is_not_checked_is_refused(self) -> None:
        peers = {"topologyKey": "zone", "labelSelector": {}, "namespaceSelector": {"matchLabels": {"team": "a"}}}
        self.create(
            pod("affinity", affinity={"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [peers]}}),
            claim_template("picky", 1, selectors=[{"cel": {"expression": "device.driver.size() > 1"}}]),
            pod("selector", claim="picky"),
        )
        for name, words in {"affinity": "list the namespaces", "selector": "cannot evaluate at `size`"}.items():
            told = self.waits(name, words)
            self.assertEqual(told["reason"], "Unsupported")
            self.describes(name, told["message"])
        self.assertEqual(self.cluster.jobs(), [])

    def test_describe_says_why_a_pod_waits(self) -> None:
        self.cluster.berth("queue", "set", self.namespace, "--limit=1")
        self.create(pod("first", gpus=1))
        self.runs("first")
        self.create(pod("second", gpus=1))
        # `Unschedulable` would make an autoscaler buy nodes.
        self.assertEqual(self.waits("second", "limit")["reason"], "Waiting")
        [waiting] = self.cluster.jobs("--state=pending")
        self.describes("second", self.cluster.json("why", waiting["id"])["text"])
        self.kubelets.finish(self.pod("first"))
        self.runs("second")

    def test_a_quarantined_gpu_gets_no_pod(self) -> None:
        self.cluster.berth("node", "quarantine", "west", "--gpu=0", "--reason=it rattles")
        self.create(on("west", "first", gpus=1))
        self.runs("first")
        self.create(on("west", "second", gpus=1))
        self.waits("second")
        given = [device for claim in self.api.all("ResourceClaim", self.namespace) for device in devices(claim)]
        self.assertEqual(given, [("west", "gpu-1")])
        self.cluster.berth("node", "return", "west", "--gpu=0")
        self.runs("second")

    def test_a_device_plugin_keeps_plain_jobs_away(self) -> None:
        self.create(on("plugin", "welcome", gpus=1), on("east", "filler", gpus=2))
        self.assertEqual([self.runs("welcome"), self.runs("filler")], ["plugin", "east"])
        plain = self.cluster.submit("plain", "sleep 600", gpus=1, nodes=["plugin", "east"])
        self.create(on("plugin", "later", gpus=1))
        self.runs("later")
        self.assertEqual(self.cluster.json("job", plain)["state"], "pending")
        self.kubelets.finish(self.pod("filler"))
        self.reaches(plain, "running")
        self.assertEqual(self.cluster.json("job", plain)["nodes"], ["east"])

    def test_a_successor_waits_until_the_pod_has_gone(self) -> None:
        self.create(on("east", "old", gpus=2, labels={"stops": "600"}, terminationGracePeriodSeconds=600))
        self.cluster.berth("cancel", self.job_of("old"))
        self.until("it is deleted", lambda: self.pod("old")["metadata"].get("deletionTimestamp"))
        self.create(on("east", "new", gpus=2))
        try:
            self.waits("new")
        finally:
            self.kubelets.finish(self.pod("old"), 143)
        self.runs("new")

    def test_a_refused_binding_backs_off(self) -> None:
        def tries() -> int:
            return sum(name_of(binding) == "refused" for binding, _ in self.plane.bindings())

        self.create(pod("refused", gpus=1))
        self.waits("refused", "not today")
        before = self.until("it is tried", tries)
        time.sleep(3)
        self.assertLessEqual(tries() - before, 5)
        self.create(pod("other", gpus=1))
        self.runs("other")
        self.plane.kubectl("delete", "-f", HERE / "refuse-bindings.yaml")
        self.runs("refused")

    def test_the_use_of_gpus_is_measured(self) -> None:
        self.create(on("measured", "busy", gpus=1))
        job = self.job_of("busy")

        def use() -> float | None:
            return (self.cluster.json("job", job)["usage"] or {}).get("gpu_utilisation")

        self.until("its GPU is read", use, pause=0.5)
        self.kubelets.finish(self.pod("busy"))
        self.reaches(job, "completed")
        self.assertAlmostEqual(use(), 0.73, places=2)

    def test_pods_are_in_the_list_and_the_ledger(self) -> None:
        self.create(on("east", "good", gpus=2), on("west", "bad", gpus=1))
        good, bad, user = self.job_of("good"), self.job_of("bad"), f"kube:{self.namespace}"
        self.reaches(good, "running")
        listed = [[one[key] for key in ("id", "name", "user", "queue", "gpus", "nodes")] for one in self.cluster.jobs()]
        wanted = [[good, "good", user, self.namespace, 2, ["east"]], [bad, "bad", user, self.namespace, 1, ["west"]]]
        self.assertCountEqual(listed, wanted)
        self.kubelets.finish(self.pod("good"))
        self.kubelets.finish(self.pod("bad"), 7)
        self.reaches(good, "completed")
        self.reaches(bad, "failed")
        self.assertEqual(self.cluster.json("job", bad)["outcome"]["exit_code"], 7)
        self.assertGreater(self.cluster.json("job", good, "--ledger")["gpu_seconds"]["productive"], 0)
        [row] = [row for row in self.cluster.json("report")["rows"] if row["user"] == user]
        self.assertGreater(row["held_gpu_seconds"], 0)

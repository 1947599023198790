"""Bridges, Berth's leader and the API server fail while pods come and go."""

from __future__ import annotations

import contextlib
import signal
import uuid
from collections import Counter
from collections.abc import Iterator

from api import path
from harness import Daemon
from kubelets import Kubelets
from objects import ENDED, claim_template, condition, job, name_of, node_of, pod
from record import Record
from scenario import Scenario

#: Pods for each failure: so many alone, and so many Jobs of four.
SINGLES, JOBS = 30, 5


@contextlib.contextmanager
def stopped(*daemons: Daemon) -> Iterator[None]:
    for daemon in daemons:
        daemon.signal(signal.SIGSTOP)
    try:
        yield
    finally:
        for daemon in daemons:
            daemon.signal(signal.SIGCONT)


class Failing(Scenario):
    @contextlib.contextmanager
    def unseen_by(self, *bridges: Daemon) -> Iterator[None]:
        """Their watches expire: one restart cuts them, and another makes the server forget the changes between."""
        with stopped(*bridges):
            self.plane.restart_server()
            version = self.api.call("GET", f"{path('Pod')}?limit=1")["metadata"]["resourceVersion"]
            yield
            self.plane.restart_server()
            change, status = next(self.api.watch("Pod", f"resourceVersion={version}"))
            self.assertEqual((change, status.get("code")), ("ERROR", 410))


class ExpiredWatch(Failing):
    def test_a_bridge_that_keeps_its_lease_learns_what_it_missed(self) -> None:
        kubelets = Kubelets(self.plane)
        self.cluster.node("node", gpus=4)
        bridge = self.cluster.bridge("--lease-duration=10m")
        for name in ("stays", "ends", "goes", "returns"):
            self.create(pod(name, gpus=1))
            self.runs(name)
        with self.unseen_by(bridge):
            kubelets.finish(self.pod("ends"))
            for name in ("goes", "returns"):
                self.api.delete("Pod", name, self.namespace, gracePeriodSeconds=0)
            self.create(pod("returns", gpus=1), pod("comes", gpus=2))
        for name in ("returns", "comes", "stays"):
            self.runs(name)
        self.assertCountEqual([one["name"] for one in self.cluster.jobs()], ["stays", "returns", "comes"])
        self.record()


class FiveHundredPods(Failing):
    masters = 3

    def test_none_is_bound_twice_stuck_or_left_over(self) -> None:
        Kubelets(self.plane)
        for index in range(5):
            self.cluster.node(f"node-{index}")
        self.create(*(claim_template(f"gpus-{gpus}", gpus) for gpus in (1, 2, 4)))
        self.bridges = [self.cluster.bridge("--lease-duration=8s", name=f"bridge-{n}", wait=False) for n in (1, 2)]
        kills = [self.kill_bridge, self.kill_leader, self.plane.restart_server]
        failures = [*kills, self.stop_bridge, self.expire_watches] * 2
        for wave, fail in enumerate(failures):
            self.send(wave)
            fail()
        self.until("all pods end", lambda: all(one["status"]["phase"] in ENDED for one in self.pods()), 600, 2)
        for one in self.api.all("Job", self.namespace):
            self.completes(name_of(one))
        self.await_idle()
        self.assertTrue(all(bridge.runs() for bridge in self.bridges))

        record = self.record()
        done = {uid: one for uid, one in record.pods.items() if one["status"]["phase"] == "Succeeded"}
        evicted = {name_of(one): why for one in record.pods.values() if (why := condition(one, "DisruptionTarget"))}
        self.assertEqual(evicted, {})
        self.assertEqual(sum(name_of(one).startswith("pod-") for one in done.values()), SINGLES * len(failures))
        # The Job controller may make a pod too many when it loses an answer.
        self.assertGreaterEqual(len(done), 500)
        for uid, one in done.items():
            self.assertEqual(len(record.gpus[uid]), int(one["metadata"]["labels"]["gpus"]), name_of(one))
        self.compare_with_berth(record)

    def send(self, wave: int) -> None:
        """Returns in the middle of the work: a wave needs three times the GPUs that there are."""
        for index in range(SINGLES + JOBS):
            gpus, is_job = (1, 2, 4)[index % 3], index % (SINGLES // JOBS + 1) == 0
            asked = {"gpus": gpus} if index % 2 else {"claim": f"gpus-{gpus}"}
            labels = {"runs": str(1 + index % 4 / 2), "wave": str(wave), "gpus": str(gpus)}
            made = pod(f"{'job' if is_job else 'pod'}-{wave}-{index}", labels=labels, **asked)
            self.create(job(made, 4) if is_job else made)

        def bound() -> int:
            return sum(bool(node_of(one)) for one in self.api.all("Pod", self.namespace, f"wave={wave}"))

        self.until(f"pods of wave {wave} are bound", lambda: bound() > 2 * wave, 300)

    def holder(self) -> Daemon:
        """The last to say so. Lines begin with their time."""

        def since(bridge: Daemon) -> str:
            return max((line for line in bridge.log().splitlines() if "holds the lease" in line), default="")

        return max(self.bridges, key=since)

    def await_successor(self, old: Daemon) -> None:
        self.until("the other bridge takes the lease", lambda: self.holder() is not old)

    def kill_bridge(self) -> None:
        old = self.holder()
        old.kill()
        self.await_successor(old)
        old.start()

    def stop_bridge(self) -> None:
        """It wakes with old plans, after its successor has bound pods."""
        old = self.holder()
        with stopped(old):
            self.await_successor(old)
            waiting = {name_of(one) for one in self.pods() if not node_of(one)}
            self.until(
                "it binds", lambda: any(node_of(one) for one in self.pods() if name_of(one) in waiting), pause=0.5
            )

    def kill_leader(self) -> None:
        old = self.cluster.leader()
        old.kill()
        self.until("another master leads", lambda: self.cluster.leader() is not old)
        old.start()

    def expire_watches(self) -> None:
        with self.unseen_by(*self.bridges):
            self.plane.kubectl("annotate", "-n", self.namespace, "pod", "pod-0-1", "--overwrite", f"at={uuid.uuid4()}")

    def compare_with_berth(self, record: Record) -> None:
        """Each pod ran in one job, which had its node."""
        seen = Counter()
        jobs = {one["id"]: self.cluster.json("job", one["id"]) for one in self.cluster.jobs("--all")}
        for one in jobs.values():
            if one["state"] == "completed":
                seen.update(member["name"] for member in one["spec"]["pods"]["members"])
        for one in map(record.pods.get, record.gpus):
            own = jobs[one["metadata"]["annotations"]["berth/job"]]
            [attempt] = own["past_attempts"]
            self.assertIn(node_of(one), attempt["nodes"], name_of(one))
            self.assertIn(name_of(one), [member["name"] for member in own["spec"]["pods"]["members"]])
            self.assertIn(seen[name_of(one)], [1] if name_of(one).startswith("pod-") else [0, 1], name_of(one))

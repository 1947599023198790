"""Plays the kubelets of made-up nodes.

A bound pod runs until `finish`, or for the seconds in its label `runs`. A deleted one stops at once, or after the
seconds in its label `stops`, within its grace.
"""

from __future__ import annotations

import contextlib
import threading
import time

from api import AWAY, Refused
from objects import ENDED, name_of
from plane import Plane


class Kubelets:
    def __init__(self, plane: Plane) -> None:
        self.api, self.over = plane.api, threading.Event()
        self.pods: dict[str, dict] = {}
        self.since: dict[tuple[str, str], float] = {}
        threading.Thread(target=self.listen, daemon=True).start()
        player = threading.Thread(target=self.play, daemon=True)
        player.start()
        plane.callback(player.join)
        plane.callback(self.over.set)

    def listen(self) -> None:
        while not self.over.wait(0.2):
            self.pods = {}
            with contextlib.suppress(Refused, *AWAY):
                for change, pod in self.api.watch("Pod", "fieldSelector=spec.nodeName!=,spec.nodeName!=real"):
                    if change == "DELETED":
                        self.pods.pop(pod["metadata"]["uid"], None)
                    elif change != "ERROR":
                        self.pods[pod["metadata"]["uid"]] = pod

    def play(self) -> None:
        while not self.over.wait(0.1):
            for pod in list(self.pods.values()):
                # The next round tries again.
                with contextlib.suppress(Refused, *AWAY):
                    self.step(pod)

    def step(self, pod: dict) -> None:
        meta, phase = pod["metadata"], pod["status"]["phase"]
        labels, grace = meta.get("labels", {}), meta.get("deletionGracePeriodSeconds")

        def lasted(state: str) -> float:
            now = time.monotonic()
            return now - self.since.setdefault((meta["uid"], state), now)

        if phase in ENDED:
            if grace:
                same = {"uid": meta["uid"]}
                self.api.delete("Pod", meta["name"], meta["namespace"], gracePeriodSeconds=0, preconditions=same)
        elif grace is not None:
            if lasted("stops") >= min(grace, float(labels.get("stops", 0))):
                self.finish(pod, 143)
        elif phase == "Pending":
            self.report(pod, "Running", {"running": {}}, resourceVersion=meta["resourceVersion"])
        elif lasted("runs") >= float(labels.get("runs", "inf")):
            self.finish(pod)

    def finish(self, pod: dict, code: int = 0) -> None:
        self.report(pod, "Failed" if code else "Succeeded", {"terminated": {"exitCode": code}})

    def report(self, pod: dict, phase: str, state: dict, **same: str) -> None:
        each = {"state": state, "ready": phase == "Running", "restartCount": 0, "imageID": ""}
        containers = [{"name": one["name"], "image": one["image"], **each} for one in pod["spec"]["containers"]]
        status = {"phase": phase, "containerStatuses": containers}
        change = {"metadata": {"uid": pod["metadata"]["uid"], **same}, "status": status}
        self.api.patch("Pod", f"{name_of(pod)}/status", change, pod["metadata"]["namespace"])

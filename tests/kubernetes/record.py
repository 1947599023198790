"""What really happened, from etcd's history and the audit log. Neither has a gap when the API server is killed."""

from __future__ import annotations

import base64
import contextlib
import json
import urllib.request
import uuid
from collections.abc import Iterator

from harness import DEADLINE
from objects import ENDED, devices, name_of, node_of, thing
from plane import ETCD, HERE, Plane


class RecordedPlane(Plane):
    def boot(self, flags: tuple[str, ...]) -> None:
        history = ["--storage-media-type=application/json", "--etcd-compaction-interval=0"]
        audit = [f"--audit-policy-file={HERE}/audit.yaml", f"--audit-log-path={self.logs}/audit"]
        super().boot((*flags, *history, *audit))

    def calls(self) -> Iterator[dict]:
        """Of bridges."""
        for line in (self.logs / "audit").read_text().splitlines():
            # A kill may have cut it.
            with contextlib.suppress(json.JSONDecodeError):
                yield json.loads(line)

    def bindings(self) -> Iterator[tuple[dict, int]]:
        """Each that a bridge has sent in earnest, and the status of the answer."""
        for call in self.calls():
            if "requestObject" in call and "dryRun" not in call["requestURI"]:
                yield call["requestObject"], call["responseStatus"]["code"]

    def forbidden(self) -> set[str]:
        """Calls that the role did not allow. A server that has just started knows no roles, and forbids all."""
        key = "authorization.k8s.io/decision"
        refused = (call for call in self.calls() if call.get("annotations", {}).get(key) == "forbid")
        return {f"{call['verb']} {call['requestURI']}" for call in refused}

    def changes(self) -> Iterator[tuple[dict, bool]]:
        """Every version of every pod and claim until now, in order, and whether it still exists."""
        last = name_of(self.api.create(thing("Namespace", str(uuid.uuid4()))))
        everything = {"create_request": {"key": "AA==", "range_end": "AA==", "start_revision": 1}}
        known = {}
        with urllib.request.urlopen(f"{ETCD}/v3/watch", json.dumps(everything).encode(), DEADLINE) as answer:
            for event in (event for line in answer for event in json.loads(line)["result"].get("events", [])):
                key, exists = base64.b64decode(event["kv"]["key"]).decode(), event.get("type") != "DELETE"
                if key.endswith(last):
                    return
                if key.startswith(("/registry/pods/", "/registry/resourceclaims/")):
                    if exists:
                        known[key] = json.loads(base64.b64decode(event["kv"]["value"]))
                    yield known[key], exists
        raise AssertionError("etcd's history ends early")


class Record:
    """Replays the history. `faults` has what must never happen, in any test. Pods and claims go by their UIDs."""

    def __init__(self, plane: RecordedPlane) -> None:
        self.faults: set[str] = set()
        self.pods: dict[str, dict] = {}
        self.claims: dict[str, dict] = {}
        #: What each pod had at its binding.
        self.gpus: dict[str, set] = {}
        self.running: set[str] = set()
        #: The pods that ran, after each binding.
        self.together: list[set[str]] = []
        for found, exists in plane.changes():
            (self.pod if found["kind"] == "Pod" else self.claim)(found["metadata"]["uid"], found, exists)
        self.audit(plane)

    def reserved(self, *uids: str) -> set:
        """The devices of the claims that all of these pods have."""
        own = (one for one in self.claims.values() if {by["uid"] for by in one["status"]["reservedFor"]} >= set(uids))
        return {device for claim in own for device in devices(claim)}

    def pod(self, uid: str, pod: dict, exists: bool) -> None:
        self.pods[uid] = pod
        if node_of(pod) and uid not in self.gpus:
            own = self.gpus[uid] = self.reserved(uid)
            if any(node != node_of(pod) for node, _ in own):
                self.faults.add(f"{name_of(pod)} is on {node_of(pod)} with {own}")
            for other in self.running:
                if both := own & self.gpus[other] - self.reserved(uid, other):
                    self.faults.add(f"{name_of(pod)} and {name_of(self.pods[other])} both hold {both}")
            self.running.add(uid)
            self.together.append(set(self.running))
        if not exists or pod["status"]["phase"] in ENDED:
            self.running.discard(uid)

    def claim(self, uid: str, claim: dict, exists: bool) -> None:
        before = self.claims.pop(uid, claim)
        if exists and claim["status"].get("reservedFor"):
            self.claims[uid] = claim
        for by in before["status"].get("reservedFor", []):
            if by["uid"] in self.running and self.reserved(by["uid"]) != self.gpus[by["uid"]]:
                self.faults.add(f"the GPUs of {by['name']} changed while it ran")

    def audit(self, plane: RecordedPlane) -> None:
        # The server refuses a second binding, so only the attempt shows. A repeat after a lost answer is no fault.
        for binding, status in plane.bindings():
            pod, target = self.pods[binding["metadata"]["uid"]], binding["target"]["name"]
            if status == 409 and node_of(pod) not in (None, target):
                self.faults.add(f"{name_of(pod)} was bound to {node_of(pod)}, and also to {target}")

"""The record, on which the scenarios rely, finds the faults of a bad scheduler."""

from __future__ import annotations

import unittest

from api import Api, Refused, path
from cluster import bridge_token
from objects import DRIVER, claim_template, pod, thing
from record import Record, RecordedPlane


class BadScheduler(unittest.TestCase):
    def test_its_faults_are_found(self) -> None:
        plane = self.enterContext(RecordedPlane())
        bridge = Api(plane.authority, bridge_token(plane))
        self.addCleanup(bridge.close)

        def bind(name: str, node: str) -> None:
            meta = {"name": name, "uid": plane.api.get("Pod", name)["metadata"]["uid"]}
            bridge.call("POST", path("Pod", f"{name}/binding", "default"), {"metadata": meta, "target": {"name": node}})

        for name in "ab":
            owner = {"resource": "pods", "name": name, "uid": plane.api.create(pod(name))["metadata"]["uid"]}
            plane.api.create(thing("ResourceClaim", name, **claim_template(name, 1)["spec"]["spec"]))
            results = [{"request": "gpus", "driver": DRIVER, "pool": "east", "device": "gpu-0"}]
            status = {"allocation": {"devices": {"results": results}}, "reservedFor": [owner]}
            plane.api.patch("ResourceClaim", f"{name}/status", {"status": status})
            bind(name, "east")
        self.assertRaises(Refused, bind, "a", "west")
        self.assertRaises(Refused, bridge.delete, "Node", "east")
        plane.api.delete("ResourceClaim", "b")
        plane.restart_server()
        faults = {
            "b and a both hold {('east', 'gpu-0')}",
            "a was bound to east, and also to west",
            "the GPUs of b changed while it ran",
        }
        self.assertEqual(Record(plane).faults, faults)
        self.assertEqual(plane.forbidden(), {"delete /api/v1/nodes/east"})

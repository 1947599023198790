"""Berth beside a control plane: masters under the learned policy, agents and bridges."""

from __future__ import annotations

import functools
import json
import os
import shutil

import harness
import objects
from harness import Daemon, output
from plane import HERE, Plane

CHART = HERE.parents[1] / "deploy/helm/berth"


def bridge_token(plane: Plane) -> str:
    """Of the chart's account, so that every test shows that its role is enough."""
    if not plane.api.get("Namespace", "berth"):
        plane.api.create(objects.thing("Namespace", "berth"))
    role = output("helm", "template", "berth", CHART, "-n", "berth", "-s", "templates/rbac.yaml")
    plane.kubectl("apply", "-n", "berth", "-f", "-", stdin=role)
    return plane.kubectl("create", "token", "berth-bridge", "-n", "berth", "--duration=24h").strip()


class Cluster(harness.Cluster):
    def __init__(self, plane: Plane, masters: int = 1) -> None:
        super().__init__(masters, plane.directory / "berth", port=7600)
        plane.push(self)
        self.plane, self.logs = plane, plane.logs
        self.masters = self.start_masters({"policy": "learned"})

    def agent(self, name: str, gpus: int = 0, cpus: int = 64, more: str = "", **env: str) -> Daemon:
        declared = [{"model": "a100", "memory": "80GiB", "count": gpus}] if gpus else None
        keys = {"cpus": cpus, "memory": "256GiB", "isolation.cgroup": "off", "gpus": declared}
        return self.start_agent(name, keys, more, env={**self.env, **env})

    def node(self, name: str, gpus: int = 8, dra: bool = True, cpus: int = 64, **spec) -> None:
        """A made-up Node with a real agent. Without DRA it has a device plugin."""
        api = self.plane.api
        api.create(objects.node(name, 0 if dra else gpus, cpus, **spec))
        if dra and gpus:
            self.publish(name, [f"GPU-{name}-{index}" for index in range(gpus)])
        self.agent(name, gpus, cpus)

    def measured_agent(self, name: str, gpus: int, cpus: int = 64) -> None:
        """It reads GPUs that are 73 % busy through NVML. Their devices are named backwards: only UUIDs match them."""
        library = shutil.which("libberth_fake_nvml.so", os.R_OK)
        if not library:
            raise RuntimeError("libberth_fake_nvml.so is not on PATH. hint: cargo build -p berth-fake-nvml")
        uuids = [f"GPU-{name}-{index}" for index in range(gpus)]
        values = "{ gpu_util = 73, mem_util = 20, mem_used = 0 }"
        each = [f'[[gpu]]\nuuid = "{uuid}"\nvalues = {values}\n' for uuid in uuids]
        scenario = self.plane.write(f"nvml-{name}.toml", "".join(each))
        more = f'gpus = "auto"\ntelemetry = {{ library = "{os.path.abspath(library)}", deadline = "1m" }}'
        self.agent(name, 0, cpus, more, FAKE_NVML_SCENARIO=str(scenario))
        self.publish(name, uuids[::-1])

    def publish(self, name: str, uuids: list[str]) -> None:
        """As a driver for DRA does."""
        if not self.plane.api.get("DeviceClass", objects.DRIVER):
            self.plane.api.create(objects.device_class())
        self.plane.api.create(objects.resource_slice(name, uuids))

    @functools.cached_property
    def token(self) -> str:
        return bridge_token(self.plane)

    def bridge(self, *flags: str, name: str = "bridge", wait: bool = True) -> Daemon:
        self.await_agents()
        config = self.plane.kubeconfig(name, self.token, "berth")
        bridge = self.plane.start(name, "berth-kube", "--addr", self.env["BERTH_ADDR"], *flags, KUBECONFIG=str(config))
        if wait:
            bridge.says("schedules pods")
        return bridge

    def submit(self, name: str, script: str, **settings) -> str:
        """A plain job, and its id."""
        job = {"command": ["sh", "-c", script], "cpus": 0.1, "memory": "64MiB", **settings}
        return self.berth("submit", "--parsable", self.plane.write(f"{name}.json", json.dumps(job))).strip()

    def jobs(self, *flags: str) -> list[dict]:
        return self.json("jobs", "--limit=1000", *flags)["jobs"]

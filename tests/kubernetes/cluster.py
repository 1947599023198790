"""Berth beside a control plane: masters under the learned policy, agents and bridges."""

from __future__ import annotations

import functools
import json
import os
import shutil

import objects
from plane import HERE, Plane
from processes import Daemon, output, until

CHART = HERE.parents[1] / "deploy/helm/berth"


def bridge_token(plane: Plane) -> str:
    """Of the chart's account, so that every test shows that its role is enough."""
    if not plane.api.get("Namespace", "berth"):
        plane.api.create(objects.thing("Namespace", "berth"))
    role = output("helm", "template", "berth", CHART, "-n", "berth", "-s", "templates/rbac.yaml")
    plane.kubectl("apply", "-n", "berth", "-f", "-", stdin=role)
    return plane.kubectl("create", "token", "berth-bridge", "-n", "berth", "--duration=24h").strip()


class Cluster:
    def __init__(self, plane: Plane, masters: int = 1) -> None:
        self.plane = plane
        self.addresses = [f"127.0.0.1:{7600 + index}" for index in range(masters)]
        self.address = ",".join(self.addresses)
        self.agents: dict[str, Daemon] = {}
        self.masters = {number: self.master(number) for number in range(1, masters + 1)}
        self.masters[1].until("answers", lambda: self.berth("jobs", "-o", "json", check=False))

    def daemon(self, program: str, name: str, settings: str, **env: str) -> Daemon:
        file = self.plane.write(f"{name}.toml", f'data_dir = "{self.plane.directory / name}"\n{settings}')
        return self.plane.start(name, program, "--config", file, **env)

    def master(self, number: int) -> Daemon:
        peers = ", ".join(f'{{ id = {peer}, address = "{at}" }}' for peer, at in enumerate(self.addresses, 1))
        settings = f"""
            id = {number}
            listen = "{self.addresses[number - 1]}"
            masters = [{peers}]
            policy = "learned"
            timeouts.node = "2m"  # a busy machine must lose no node
        """
        return self.daemon("berth-scheduler", f"master-{number}", settings)

    def agent(self, name: str, gpus: int = 0, cpus: int = 64, more: str = "", **env: str) -> Daemon:
        declared = f'gpus = [{{ model = "a100", memory = "80GiB", count = {gpus} }}]' if gpus else ""
        settings = f"""
            name = "{name}"
            masters = {json.dumps(self.addresses)}
            accounts = "agent"
            cpus = {cpus}
            memory = "256GiB"
            isolation.cgroup = "off"
            metrics = "off"
            {declared}
            {more}
        """
        self.agents[name] = self.daemon("berth-agent", f"agent-{name}", settings, **env)
        return self.agents[name]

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

    def await_agents(self) -> None:
        until("all agents register", lambda: set(self.agents) <= set(self.berth("nodes", "-o", "name").split()))

    @functools.cached_property
    def token(self) -> str:
        return bridge_token(self.plane)

    def bridge(self, *flags: str, name: str = "bridge", wait: bool = True) -> Daemon:
        self.await_agents()
        config = self.plane.kubeconfig(name, self.token, "berth")
        bridge = self.plane.start(name, "berth-kube", "--addr", self.address, *flags, KUBECONFIG=str(config))
        if wait:
            bridge.says("schedules pods")
        return bridge

    def berth(self, *words, **options) -> str:
        return output("berth", "--addr", self.address, *words, cwd=self.plane.directory, **options)

    def json(self, *words):
        return json.loads(self.berth(*words, "-o", "json"))

    def submit(self, name: str, script: str, **settings) -> str:
        """A plain job, and its id."""
        job = {"command": ["sh", "-c", script], "cpus": 0.1, "memory": "64MiB", **settings}
        return self.berth("submit", "--parsable", self.plane.write(f"{name}.json", json.dumps(job))).strip()

    def jobs(self, *flags: str) -> list[dict]:
        return self.json("jobs", "--limit=1000", *flags)["jobs"]

    def leader(self) -> Daemon:
        leaders = until("a master leads", lambda: [one for one in self.json("masters")["masters"] if one["leader"]])
        return self.masters[int(leaders[0]["id"])]

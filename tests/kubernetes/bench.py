"""Berth and kube-scheduler bind the same pods: run bench.py [--dra] [PODS [NODES]].

Each gets a new control plane in which all pods wait already, and is timed from its start to the last binding. Nodes
have eight GPUs under a device plugin or DRA, and no kubelet. Berth has one master, and a real agent for each node.
"""

from __future__ import annotations

import argparse
import itertools
import json
import random
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

from cluster import Cluster
from harness import Daemon
from objects import GPU, device_class, name_of, node, node_of, pod, resource_slice
from plane import Plane

GPUS = 8
NO_LIMIT = {"qps": -1}
PACKING = {"scoringStrategy": {"type": "MostAllocated", "resources": [{"name": GPU, "weight": 1}]}}
#: The settings of the connection, and those of NodeResourcesFit.
PEERS = {
    "kube-scheduler": ({}, {}),
    "kube-scheduler, no rate limit": (NO_LIMIT, {}),
    "kube-scheduler, no rate limit, MostAllocated": (NO_LIMIT, PACKING),
}


def workload(pods: int, nodes: int) -> dict[str, int]:
    """The GPUs of each pod. They take half of the cluster's at most, and the other pods need only CPUs."""
    sizes, left = [], nodes * GPUS // 2
    for size in itertools.islice(itertools.cycle((1, 1, 2)), pods):
        sizes.append(min(size, left))
        left -= sizes[-1]
    random.Random(1).shuffle(sizes)
    return {f"pod-{index:05}": size for index, size in enumerate(sizes)}


def peer(plane: Plane, connection: dict, fit: dict, dra: bool) -> Daemon:
    config = {
        "apiVersion": "kubescheduler.config.k8s.io/v1",
        "kind": "KubeSchedulerConfiguration",
        "clientConnection": {"kubeconfig": str(plane.admin), **connection},
        "profiles": [{"schedulerName": "berth", "pluginConfig": [{"name": "NodeResourcesFit", "args": fit}]}],
    }
    file = plane.write("scheduler.json", json.dumps(config))
    return plane.scheduler(f"--config={file}", f"--feature-gates=DRAExtendedResource={str(dra).lower()}")


def berth(plane: Plane, nodes: list[str]) -> Cluster:
    cluster = Cluster(plane)
    for name in nodes:
        cluster.agent(name, GPUS)
    cluster.await_agents()
    return cluster


def bindings(plane: Plane, pods: int) -> dict[str, str]:
    """The node of each pod, once all have one."""
    placed = {}
    # The server closes a watch that is read too slowly.
    while True:
        for change, found in plane.api.watch("Pod", "fieldSelector=spec.nodeName!="):
            if change == "ADDED":
                placed[name_of(found)] = node_of(found)
            if len(placed) == pods:
                return placed


def measure(who: str, sizes: dict[str, int], nodes: list[str], dra: bool) -> float:
    """Prints a row, and returns the pods a second."""
    with Plane() as plane:
        things = [node(name, 0 if dra else GPUS) for name in nodes]
        things += [pod(name, size, cpu="1") for name, size in sizes.items()]
        if dra:
            things.append(device_class())
            things += [resource_slice(name, [f"GPU-{name}-{index}" for index in range(GPUS)]) for name in nodes]
        with ThreadPoolExecutor(8) as pool:
            list(pool.map(plane.api.create, things))
        cluster = None if who in PEERS else berth(plane, nodes)
        scheduler = cluster.bridge(wait=False) if cluster else peer(plane, *PEERS[who], dra)
        others = [cluster.masters if cluster else [], [plane.server, plane.etcd]]

        def cpu() -> list[float]:
            return [sum(daemon.cpu_seconds() for daemon in group) for group in others]

        start, before = time.monotonic(), cpu()
        placed = bindings(plane, len(sizes))
        rate = len(sizes) / (time.monotonic() - start)
        spent = [scheduler.cpu_seconds(), *(now - then for now, then in zip(cpu(), before))]
    used = Counter()
    for name, host in placed.items():
        used[host] += sizes[name]
    if max(used.values()) > GPUS:
        raise AssertionError(f"{who} has overfilled a node: {used.most_common(1)}")
    own, masters, servers = (1000 * seconds / len(sizes) for seconds in spent)
    parts = f" (bridge {own:.2f}, master {masters:.2f})" if cluster else ""
    whole = GPUS * sum(not used[name] for name in nodes)
    print(f"| {who} | {rate:.0f} | {own + masters:.2f}{parts} | {own + masters + servers:.2f} | {whole} |")
    return rate


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("pods", type=int, nargs="?", default=2000)
    parser.add_argument("nodes", type=int, nargs="?", default=200)
    parser.add_argument("--dra", action="store_true", help="the scheduler makes a claim for each pod with GPUs")
    asked = parser.parse_args()
    if not 0 < asked.pods <= 32 * asked.nodes:
        parser.error("there must be pods, and at most 32 for each node, so that all fit")
    sizes, nodes = workload(asked.pods, asked.nodes), [f"node-{index}" for index in range(asked.nodes)]
    print(f"{len(sizes)} pods on {len(nodes)} nodes leave {GPUS * len(nodes) - sum(sizes.values())} GPUs free.\n")
    print("| scheduler | pods a second | CPU per pod, ms | with API server and etcd | GPUs left for 8-GPU pods |")
    print("| --- | --- | --- | --- | --- |")
    rates = {who: measure(who, sizes, nodes, asked.dra) for who in (*PEERS, "Berth")}
    print()
    for who in PEERS:
        print(f"Berth has {rates['Berth'] / rates[who]:.2f} times the rate of {who}.")


if __name__ == "__main__":
    main()

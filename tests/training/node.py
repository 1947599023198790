"""A cluster of one node with two GPUs."""

from __future__ import annotations

import unittest

from harness import Cluster

#: The frameworks stay offline, and on one core for each process.
ENV = {"HF_HUB_OFFLINE": "1", "OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo"}
DEADLINE = 600


def start(test: unittest.TestCase) -> Cluster:
    cluster = test.enterContext(Cluster())
    cluster.env.update(ENV)
    cluster.berth("secret", "new-key", "keys")
    cluster.start_masters({"secret_keys": cluster.dir / "keys"})
    cluster.start_nodes(1, cpus=8, memory="32GiB", private=True, gpus=[{"model": "a100", "memory": "16GiB", "count": 2}])
    return cluster

"""bench_etcd.py ETCD [ROUNDS]: durable submissions to three masters and puts to three members of etcd, in turns.

`berth bench submit` generates all loads, and sends them to the leader. Each turn has a new cluster. Jobs are distinct, and go in
single calls and in batches. A put has the bytes of a job, less its distinct name.
"""

from __future__ import annotations

import http.client
import json
import statistics
import sys

from harness import Cluster, Daemon, output, until

CLIENTS, SECONDS = 256, 5
BATCH_JOBS, BATCH_CLIENTS = 100, 16


def rate(cluster: Cluster, clients: int, *options: str) -> float:
    """Jobs or puts per second. Without an address, `berth` starts its own masters, with default settings."""
    env = {**cluster.env, "HOME": str(cluster.dir)}
    del env["BERTH_ADDR"]
    report = cluster.berth("bench", "submit", "--clients", clients, "--seconds", SECONDS, "-o", "json", *options, env=env)
    return json.loads(report)["rate"]


def leads(address: str) -> bool:
    connection = http.client.HTTPConnection(address, timeout=5)
    try:
        connection.request("GET", "/metrics")
        return b"\netcd_server_is_leader 1\n" in connection.getresponse().read()
    except OSError:
        return False
    finally:
        connection.close()


def submissions(clients: int, *options: str) -> float:
    with Cluster() as cluster:
        return rate(cluster, clients, "--distinct", *options)


def puts(etcd: str) -> float:
    with Cluster(masters=3) as cluster:
        peers = {f"e{index}": f"http://{cluster.host}:{cluster.port + 3 + index}" for index in range(3)}
        for index, (name, peer) in enumerate(peers.items()):
            options = {
                "name": name,
                "data-dir": cluster.dir / name,
                "listen-client-urls": f"http://{cluster.addresses[index]}",
                "advertise-client-urls": f"http://{cluster.addresses[index]}",
                "listen-peer-urls": peer,
                "initial-advertise-peer-urls": peer,
                "initial-cluster": ",".join(f"{member}={url}" for member, url in peers.items()),
                # It would log every put that takes 100 ms.
                "log-level": "error",
            }
            cluster.daemons[name] = Daemon(cluster.dir / f"{name}.log", [etcd, *(f"--{key}={value}" for key, value in options.items())])
        leader = until("etcd has a leader", lambda: next(filter(leads, cluster.addresses), None), pause=0.2)
        return rate(cluster, CLIENTS, "--etcd", leader)


def main() -> None:
    etcd, rounds = sys.argv[1], int(sys.argv[2]) if sys.argv[2:] else 5
    print(f"{output(etcd, '--version').splitlines()[0]}; three members each, {CLIENTS} clients, {SECONDS} s a turn")
    print(f"batches have {BATCH_JOBS} jobs, from {BATCH_CLIENTS} clients")
    print(f"{'round':>7}{'submissions/s':>15}{'puts/s':>10}{'ratio':>8}{'batched/s':>12}{'of single':>11}")
    line, rows = "{:>7}{:15.0f}{:10.0f}{:8.2f}{:12.0f}{:11.2f}", []
    for number in range(1, rounds + 1):
        ours, theirs = submissions(CLIENTS), puts(etcd)
        batched = submissions(BATCH_CLIENTS, "--batch", str(BATCH_JOBS))
        rows.append((ours, theirs, ours / theirs, batched, batched / ours))
        print(line.format(number, *rows[-1]), flush=True)
    print(line.format("median", *(statistics.median(row[column] for row in rows) for column in range(5))))


if __name__ == "__main__":
    main()

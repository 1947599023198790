"""first.py PROGRAMS SCRATCH BERTH: the `berth` of 0.1.0 and a job file of its time, against other masters and agents."""

from __future__ import annotations

import json
import sys
from pathlib import Path

from cluster import Cluster, project

JOB = 'name = "long"\ncommand = ["sleep", "600"]\nworkers = 2\nqueue = "vision"\ngpus = 1'


def use_first_commands(cluster: Cluster) -> None:
    berth = cluster.berth
    assert berth("run", "echo", "hello") == "hello\n"
    berth("run", "sh", "-c", "exit 7", code=7)
    assert berth("logs", "1") == "hello\n"
    berth("queue", "set", "vision", "--quota", "2")
    job = berth("submit", "-o", "name", "-", typed=JOB).strip()
    shown = json.loads(berth("job", job, "-o", "json"))
    assert (shown["name"], shown["queue"]) == ("long", "vision"), shown
    for command, word in {"jobs": "long", "nodes": "n2", "queues": "vision", "events": "long", "masters": "leader"}.items():
        assert word in berth(command), command
    for line in (f"scale {job} 1", f"why {job}", f"cancel {job}", "status", "report", "policy show", "drain n2", "undrain n2"):
        berth(*line.split())


def main(programs: Path, scratch: Path, client: Path) -> None:
    with project(), Cluster(programs, scratch) as cluster:
        cluster.berth("secret", "new-key", cluster.secret_keys)
        cluster.start_master()
        cluster.start_agents()
        cluster.client = client
        use_first_commands(cluster)


if __name__ == "__main__":
    main(*(Path(name).resolve() for name in sys.argv[1:4]))

#!/usr/bin/env python3
"""A script provider whose instances are agents on this host. The contract is in docs/reference/providers.md.

BERTH_POOL_HOME  holds the agents' common `agent.toml`, without `name`, `accounts`, `data_dir` and `ports`
BERTH_POOL_PORT  the first port that these agents lend to gangs, 50 each (21000)
"""

import contextlib
import fcntl
import hashlib
import json
import os
import shutil
import signal
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

Json = dict[str, Any]

HOME = Path(os.environ["BERTH_POOL_HOME"]).resolve()
FIRST_PORT = int(os.environ.get("BERTH_POOL_PORT", "21000"))
PORTS_PER_AGENT = 50
CAPACITY = 16
# What a cloud's instance would run from its user data.
BOOT = 'berth-agent join --masters "$1" --config "$2" && exec berth-agent --config "$2"'


def start_time(pid: int) -> str:
    """Tells a process from a later one with its id. Empty if it has ended."""
    try:
        fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    except OSError:
        return ""
    return "" if fields[0] == "Z" else fields[19]


def is_running(record: Json) -> bool:
    return record["started"] != "" and start_time(record["pid"]) == record["started"]


def all_records() -> list[Json]:
    """The records stand in for a cloud's tags. They outlast their instances, so that no key launches twice."""
    return [json.loads(path.read_text()) for path in sorted(HOME.glob("i-*.json"))]


def own_records(request: Json) -> list[Json]:
    return [record for record in all_records() if record["owner"] == [request["cluster"], request["pool"]]]


def describe(records: list[Json]) -> Json:
    instances = []
    for record in records:
        state = "terminated"
        if (HOME / record["id"]).exists():
            state = "running" if is_running(record) else "stopped"
        instances.append({key: record[key] for key in ("id", "launch_key", "index")} | {"state": state})
    return {"instances": instances}


def boot(request: Json, index: int, slot: int) -> Json:
    key = request["launch_key"]
    directory = HOME / f"i-{hashlib.sha256(key.encode()).hexdigest()[:10]}-{index}"
    directory.mkdir(exist_ok=True)
    port = FIRST_PORT + slot * PORTS_PER_AGENT
    config = directory / "agent.toml"
    config.write_text(
        f'accounts = "agent"\ndata_dir = "{directory}/data"\nports = "{port}-{port + PORTS_PER_AGENT - 1}"\n'
        + (HOME / "agent.toml").read_text()
    )
    with (directory / "log").open("a") as log:
        command = ["sh", "-c", BOOT, "boot", ",".join(request["masters"]), str(config)]
        agent = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=log, stderr=log, start_new_session=True)
    record = {
        "id": directory.name,
        "owner": [request["cluster"], request["pool"]],
        "launch_key": key,
        "index": index,
        "slot": slot,
        "pid": agent.pid,
        "started": start_time(agent.pid),
    }
    draft = directory / "record"
    draft.write_text(json.dumps(record))
    draft.rename(directory.with_suffix(".json"))
    # The agent waits for this line, so none runs without a record.
    node = request["nodes"][index]
    assert agent.stdin is not None
    with contextlib.suppress(BrokenPipeError), agent.stdin:
        agent.stdin.write(f"{node['name']} {node['token'] or ''}\n".encode())
    return record


def launch(request: Json) -> Json:
    records = [record for record in own_records(request) if record["launch_key"] == request["launch_key"]]
    missing = set(range(len(request["nodes"]))) - {record["index"] for record in records}
    taken = {record["slot"] for record in all_records() if (HOME / record["id"]).exists()}
    free = sorted(set(range(CAPACITY)) - taken)
    if len(missing) > len(free):
        kind = "unknown" if records else "no_capacity"
        return {"error": {"kind": kind, "message": f"this host has room for {len(free)} more agents"}}
    for index in sorted(missing):
        records.append(boot(request, index, free.pop(0)))
    return describe(records)


def list_instances(request: Json) -> Json:
    return describe(own_records(request))


def terminate(request: Json) -> Json:
    ids = {instance["id"] for instance in request["instances"]}
    for record in own_records(request):
        if record["id"] not in ids:
            continue
        while is_running(record):
            with contextlib.suppress(ProcessLookupError):
                os.killpg(record["pid"], signal.SIGKILL)
            time.sleep(0.05)
        data = HOME / record["id"] / "data"
        if data.exists():
            subprocess.run(["berth-agent", "keeper-stop", "--dir", str(data)], stdout=sys.stderr, check=True)
        if data.parent.exists():
            # Cached files are read-only.
            subprocess.run(["chmod", "-R", "u+w", str(data.parent)], check=False)
            shutil.rmtree(data.parent)
    return {}


def main() -> None:
    actions = {"launch": launch, "list": list_instances, "terminate": terminate}
    if len(sys.argv) != 2 or sys.argv[1] not in actions:
        sys.exit("usage: provider.py launch|list|terminate < REQUEST")
    request = json.load(sys.stdin)
    with (HOME / "lock").open("w") as lock:
        # Calls may overlap.
        fcntl.flock(lock, fcntl.LOCK_EX)
        print(json.dumps(actions[sys.argv[1]](request)))


if __name__ == "__main__":
    main()

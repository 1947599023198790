"""bench_disk.py [JOBS]: jobs with checkpoints and logs, on a node whose disk holds the files of 50. Needs user namespaces, or root.

The jobs run with the default retention, so only the lack of space makes files go. Then the agent restarts with a short `keep_for`, in place
of a week's wait, and the data directory should return to its first size.
"""

from __future__ import annotations

import os
import subprocess
import sys
import time
from pathlib import Path

from harness import Cluster, run, until

JOBS, JOBS_PER_DISK, SLOTS = 5_000, 50, 4
CHECKPOINT_KIB, LOG_KIB = 384, 256
#: Each job writes a log and two checkpoints, and waits until they are registered.
TRAIN = f"""
import hashlib, json, os, pathlib, socket

print("." * {LOG_KIB << 10}, flush=True)
agent = socket.socket(socket.AF_UNIX)
agent.connect(os.environ["BERTH_SOCKET"])
replies = map(json.loads, agent.makefile())


def send(**message):
    agent.sendall(json.dumps(message).encode() + b"\\n")


send(type="hello", version=1, rank=0, epoch=int(os.environ["BERTH_ATTEMPT"]), pid=os.getpid())
for step in (1, 2):
    path = pathlib.Path(os.environ["BERTH_CHECKPOINT_DIR"], f"step-{{step}}")
    path.mkdir()
    data = os.urandom({CHECKPOINT_KIB << 10})
    (path / "state").write_bytes(data)
    files = [{{"path": "state", "bytes": len(data), "sha256": hashlib.sha256(data).hexdigest()}}]
    send(type="checkpoint", step=step, path=str(path), files=files, seconds=0.1)
    next(reply for reply in replies if reply["type"] == "ack")
"""


def size(directory: Path) -> tuple[int, int]:
    """KiB and files, without the KiB of the keeper's journal, which grows to a fixed limit and is then rewritten."""
    found = [Path(parent, name) for parent, dirs, files in os.walk(directory) for name in dirs + files]
    try:
        return sum(path.lstat().st_blocks for path in found if path.name != "records") // 2, len(found)
    except FileNotFoundError:
        return size(directory)


def free_kib(disk: Path) -> int:
    space = os.statvfs(disk)
    return space.f_bavail * space.f_frsize >> 10


def start_agent(cluster: Cluster, **keys: str) -> None:
    cluster.start_agent("n1", {"cpus": SLOTS, "isolation.cgroup": "off", "copies.listen": "off", **keys})
    cluster.await_agents()


def run_jobs(cluster: Cluster, count: int) -> tuple[list[dict], int]:
    """Returns the finished jobs, and the least free space."""
    (cluster.dir / "train.py").write_text(TRAIN)
    (cluster.dir / "job.toml").write_text(f'command = ["{sys.executable}", "-IS", "train.py"]\ncpus = 1\narray = "1-{count}"\n')
    array = cluster.berth("submit", "--parsable", "job.toml").strip()
    least = free_kib(cluster.dir / "n1")
    quiet = {"stdout": subprocess.DEVNULL, "stderr": subprocess.DEVNULL}
    waiting = subprocess.Popen(["berth", "wait", array], env=cluster.env, **quiet)
    cluster.callback(waiting.kill)
    deadline = time.monotonic() + 120 + count
    while waiting.poll() is None and time.monotonic() < deadline:
        least = min(least, free_kib(cluster.dir / "n1"))
        time.sleep(0.02)
    return cluster.json("jobs", "--all", "--array", array, "--limit", count)["jobs"], least


def measure(cluster: Cluster, count: int) -> list[object]:
    disk = cluster.dir / "n1"
    disk.mkdir()
    run("mount", "-t", "tmpfs", "-o", f"size={JOBS_PER_DISK * (2 * CHECKPOINT_KIB + LOG_KIB)}k,mode=700", "tmpfs", disk)
    cluster.start_masters({})
    start_agent(cluster)
    until("the agent knows the leader", (disk / "leader").exists)
    for name in ("tasks", "checkpoints"):
        (disk / name).mkdir(exist_ok=True)
    first, cpu_before = size(disk), cluster.daemons["n1"].cpu_seconds()
    jobs, least = run_jobs(cluster, count)
    cpu_ms = (cluster.daemons["n1"].cpu_seconds() - cpu_before) * 1000 / count
    completed = sum(job["state"] == "completed" and job["restarts"] == 0 for job in jobs)
    drains = cluster.daemons["n1"].log().count("takes no new tasks")

    start_agent(cluster, keep_for="1s")
    try:
        until("the files expire", lambda: size(disk)[1] <= first[1], seconds=30, pause=0.5)
    except AssertionError as error:
        print(error, file=sys.stderr)
    journal_kib = (disk / "keeper/records").stat().st_blocks // 2
    sizes = [f"{kib:,} KiB in {files} files" for kib, files in (first, size(disk))]
    return [f"{count:,}", f"{completed:,}", drains, f"{least / 1024:.1f} MiB", *sizes, f"{journal_kib:,} KiB", f"{cpu_ms:.1f} ms"]


def main() -> None:
    if not os.environ.get("HAS_OWN_MOUNTS"):
        os.execvpe("unshare", ["unshare", "-Urm", sys.executable, *sys.argv], {**os.environ, "HAS_OWN_MOUNTS": "1"})
    with Cluster() as cluster:
        try:
            row = measure(cluster, int(sys.argv[1]) if len(sys.argv) > 1 else JOBS)
        finally:
            cluster.kill("n1")
            run("berth-agent", "keeper-stop", "--grace=100ms", "--dir", cluster.dir / "n1", check=False)
            run("umount", "--lazy", cluster.dir / "n1", check=False)
    headings = ["jobs", "done at first try", "drains", "least free space", "size before", "after expiry", "keeper's journal", "agent's CPU per job"]
    for cells in (headings, ["---"] * len(headings), row):
        print(f"| {' | '.join(map(str, cells))} |")


if __name__ == "__main__":
    main()

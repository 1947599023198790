"""`make restarts`: what restarts and changes in place cost, on real daemons and processes. Arguments choose among the parts."""

from __future__ import annotations

import signal
import sys
import time
from datetime import datetime
from itertools import pairwise
from statistics import median

from cluster import ROOT, Cluster, Job, send
from harness import until

PROGRAMS = ROOT / "tests/resizing/programs"
ROUNDS = 3


def restart(job: Job, size: int) -> float:
    """Seconds from the end of an attempt until the first step of the next begins on every rank."""
    known = {step.pid for step in job.steps()}
    job.scale(size)
    job.trains(size)
    ended = datetime.fromisoformat(job.details()["past_attempts"][-1]["ended_at"]).timestamp()
    firsts = {step.pid: step.time for step in reversed(job.steps()) if step.pid not in known}
    return max(firsts.values()) - ended


def restarts(name: str, command: str, watch: str, **keys: object) -> None:
    seconds: dict[bool, list[float]] = {True: [], False: []}
    with Cluster(gpus=1) as cluster:
        for standby in (False, True) * 2:
            job = cluster.submit(command, workers=1, checkpoint={"watch": watch, **({} if "trainer" in command else {"grace": "0s"})}, restart={"standby": standby}, **keys)
            job.trains(1)
            if "trainer" not in command:
                until("a checkpoint", lambda job=job: job.details()["checkpoints"])
            seconds[standby] += [restart(job, 2), restart(job, 1)]
            if standby and "starts from a standby" not in job.logs():
                print(job.logs(), file=sys.stderr)
            job.cancel()
    cold, warm = median(seconds[False]), median(seconds[True])
    print(f"{name}: cold {cold:.2f} s, with a standby {warm:.2f} s, ratio {warm / cold:.2f}", flush=True)


def plain() -> None:
    restarts("50 MB under torchrun", f"{PROGRAMS}/ddp.py {{log}} {{out}}", "out/last.pt", launcher="torchrun")


def trainer() -> None:
    from huggingface_hub import snapshot_download

    env = {"MODEL": snapshot_download("distilbert/distilgpt2", allow_patterns=["config.json", "model.safetensors"])}
    # Accelerate would call the device `cpu:0`, onto which `torch.load` cannot load.
    env |= {"ACCELERATE_USE_CPU": "true", "ACCELERATE_TORCH_DEVICE": "cpu"}
    restarts("Trainer with distilgpt2", f"python {PROGRAMS}/trainer.py {{log}} {{out}}", "out/checkpoint-*", env=env)


def pause(job: Job, pid: int, since: float) -> tuple[float, int]:
    """The longest time between two steps of a process beyond its usual one afterwards, and the steps that it did twice."""
    steps = [step for step in job.steps() if step.pid == pid and step.time > since]
    gaps = [(later.time - step.time, later.number) for step, later in pairwise(steps)]
    return max(gaps)[0] - median(gap for gap, _ in gaps[-3:]), len(steps) - len({step.number for step in steps})


def in_place() -> None:
    pauses: dict[str, list[tuple[float, int]]] = {}
    with Cluster(production_timeouts=True) as cluster:
        command = f"python {ROOT}/examples/gang/train.py --width 2500 --steps 99999 --sleep 0.1 --log {{log}}"
        job = cluster.submit(command, workers=2, restart={"max_restarts": 99})
        pids = job.trains(2)

        def measure(name: str, size: int, change) -> None:
            nonlocal pids
            job.settled()
            since = time.time() - 1
            change()
            pids = job.trains(size)
            job.trains(size)
            pauses.setdefault(name, []).append(pause(job, pids[0], since))

        for _ in range(ROUNDS + 2):
            measure("grow 2 to 4", 4, lambda: job.scale(4))
            measure("shrink 4 to 2", 2, lambda: job.scale(2))
        job.cancel()
        job = cluster.submit(command, min_workers=1, max_workers=4, borrow=False, restart={"max_restarts": 99})
        pids = job.trains(4)
        for size in (3, 2, 1):
            measure("a killed worker", size, lambda size=size: send(signal.SIGKILL, pids[size]))
        job.cancel()
        silent_node(cluster, command)
    for name, all_of in pauses.items():
        print(f"{name}: median pause {median(own for own, _ in all_of):.2f} s, at most {max(own for _, own in all_of)} steps twice")


def silent_node(cluster: Cluster, command: str) -> None:
    job = cluster.submit(command, min_workers=2, max_workers=4, borrow=False)
    pids = job.trains(4)
    job.settled()
    frozen = [cluster.daemons[job.details()["current_attempt"]["tasks"][3]["node"]].process.pid, pids[2], pids[3]]
    began = time.time()
    send(signal.SIGSTOP, *frozen)
    try:
        job.trains(2)
    finally:
        send(signal.SIGCONT, *frozen)
    known = next(line for line in job.events().splitlines() if "was lost with node" in line).split()[0]
    known = datetime.fromisoformat(known).timestamp()
    steps = [step.time for step in job.steps() if step.size == 2 and step.rank == 0]
    print(f"a silent node: known after {known - began:.2f} s, training {2 * steps[0] - steps[1] - known:.2f} s later", flush=True)
    job.cancel()


def overhead() -> None:
    with Cluster(production_timeouts=True) as cluster:
        job = cluster.submit(f"python {PROGRAMS}/overhead.py", workers=2)
        job.wait()
        print("steps of 100 ms that are never resized, beside a plain loop:", job.logs().strip())


if __name__ == "__main__":
    for part in sys.argv[1:] or ["plain", "trainer", "in_place", "overhead"]:
        globals()[part]()

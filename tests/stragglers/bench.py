"""Stragglers and hangs in unchanged PyTorch scripts: bench.py [--record DIRECTORY] PART...

Run it with the Python of the environment `training`, and Berth's programs on the PATH. Each part prints a table, and a line for each
run to standard error. `--record` keeps the ranks' step samples, as the detector's tests have them.
"""

from __future__ import annotations

import argparse
import itertools
import os
import re
import shutil
import statistics
import sys
import tempfile
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

import goodput
from cluster import HERE, PROGRAMS, Cluster, Job, busy_loops, seconds_of
from harness import output, until

Table = list[list[str]]

SCRIPTS = {"DDP": "ddp.py", "FSDP": "fsdp.py", "Trainer": "hf_trainer.py", "Lightning": "lightning_fit.py"}
#: Workers, and the processes of each.
LAYOUTS = ((2, 1), (1, 4))
LATER_STEP = 50
#: A straggler that is not named within so many steps counts as missed.
MAX_STEPS = 250
HEALTHY_KINDS = ("lengths", "sorted", "padded", "evaluation", "saving", "logging", "collecting", "compiling", "pipeline", "input-bound")
HEALTHY_STEPS = 150
#: For each run of a kind: what stands for the kernels, and the busy loops beside it.
HEALTHY_RUNS = (("sleep", 0), ("sleep", 0), ("cpu", 0), ("sleep", 2), ("cpu", 2))
#: Jobs at a time. Each therefore also meets the start-up of others.
LANES = 2

record_dir: Path | None = None


def variables(**values: object) -> dict[str, object]:
    return {**values, "PYTHONPATH": HERE / "recorder"} if record_dir else values


def keep_series(job: Job, name: str) -> None:
    if record_dir and (job.dir / "series").exists():
        shutil.copy(job.dir / "series", record_dir / f"{name}.txt")


@dataclass(frozen=True)
class Fault:
    framework: str
    layout: tuple[int, int]
    cause: str
    factor: float
    from_step: int
    rank: int


def steps_until_named(cluster: Cluster, fault: Fault) -> int | None:
    """None if the first warning names another rank or cause, or there is none."""
    workers, processes = fault.layout
    env = variables(SLOW=fault.cause, FACTOR=fault.factor, FROM_STEP=fault.from_step, SLOW_RANK=fault.rank)
    is_lightning = fault.framework == "Lightning"
    command = SCRIPTS[fault.framework] + (f" {workers} {processes}" if is_lightning else "")
    job = cluster.submit(command, env, launcher="lightning" if is_lightning else "torchrun", workers=workers, gpus=processes)
    job.until("a warning, or the last step", lambda: job.events("job.slow") or len(job.step_times()) > fault.from_step + MAX_STEPS)
    warnings = job.events("job.slow")
    cluster.berth("cancel", job.id)
    steps = None
    if warnings and all(re.search(rf"by rank {fault.rank} .*, cause {fault.cause}:", warning["text"]) for warning in warnings):
        steps = sum(began < seconds_of(warnings[0]["at"]) for began in job.step_times()) - fault.from_step
    print(fault, steps, [warning["text"] for warning in warnings], file=sys.stderr)
    keep_series(job, f"slow-{fault.rank}-{fault.cause}-{fault.factor}-{fault.from_step}-{fault.framework.lower()}-{workers * processes}")
    return steps if steps is not None and steps > 0 else None


def slow_ranks() -> Table:
    kinds = itertools.product(LAYOUTS, ("compute", "input"), (1.3, 3), (0, LATER_STEP), SCRIPTS)
    faults = [
        Fault(framework, layout, cause, factor, from_step, (number + number // len(SCRIPTS)) % (layout[0] * layout[1]))
        for number, (layout, cause, factor, from_step, framework) in enumerate(kinds)
    ]
    with Cluster(nodes=4, gpus=4) as cluster, ThreadPoolExecutor(LANES) as pool:
        results = dict(zip(faults, pool.map(lambda fault: steps_until_named(cluster, fault), faults)))
    rows = [["slow rank", "right rank and cause", "steps until named, median", "most"]]
    for factor, cause in itertools.product((1.3, 3), ("compute", "input")):
        runs = [steps for fault, steps in results.items() if (fault.factor, fault.cause) == (factor, cause)]
        found = [steps for steps in runs if steps is not None]
        rows.append([f"{factor} times, in {cause}", f"{len(found)} of {len(runs)}", f"{statistics.median(found or [0]):.0f}", str(max(found, default=0))])
    return rows


def healthy_run(cluster: Cluster, kind: str, number: int) -> tuple[int, int]:
    """The warnings, and the moves and restarts. The job could move, since it has a checkpoint and a free node."""
    env = variables(STEPS=HEALTHY_STEPS, KERNELS=HEALTHY_RUNS[number][0])
    job = cluster.submit(f"uneven.py {kind} {number}", env, workers=2, gpus=1, checkpoint={"watch": "model.pt"})
    until("the job ends", job.has_ended, 900, pause=2)
    view, warnings = job.view(), job.events("job.slow", "job.hangs")
    assert view["state"] == "completed", job.logs()
    print(kind, HEALTHY_RUNS[number], [warning["text"] for warning in warnings], file=sys.stderr)
    keep_series(job, f"healthy-{kind}-{number}")
    return len(warnings), len(job.events("job.started")) - 1


def healthy_jobs() -> Table:
    rows = [["kernels", "busy loops", "runs", "warnings", "moves and restarts", "penalties for nodes"]]
    for kernels, loops in dict.fromkeys(HEALTHY_RUNS):
        runs = [(kind, number) for number, run in enumerate(HEALTHY_RUNS) if run == (kernels, loops) for kind in HEALTHY_KINDS]
        # Nodes have one GPU, so that the ranks of a job are on two.
        with Cluster(nodes=5, gpus=1) as cluster, busy_loops(loops), ThreadPoolExecutor(2) as pool:
            warnings, moves = zip(*pool.map(lambda run, cluster=cluster: healthy_run(cluster, *run), runs))
            penalties = cluster.berth("events").count("node.suspect")
        rows.append(list(map(str, [kernels, loops, len(runs), sum(warnings), sum(moves), penalties])))
    return rows


def hook_cost() -> Table:
    rows = [["script", "the hooks' time per step", "of a step of 20 ms"]]
    for wrapper in ("DDP", "FSDP"):
        with tempfile.TemporaryDirectory() as scratch:
            env = {**os.environ, "PYTHONPATH": str(HERE.parents[1] / "sdk/hooks"), "OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo"}
            microseconds = float(output(sys.executable, PROGRAMS / "hook_cost.py", wrapper, cwd=scratch, env=env, timeout=600))
        rows.append([wrapper, f"{microseconds:.0f} µs", f"{microseconds / 20_000:.2%}"])
    return rows


PARTS: dict[str, Callable[[], Table]] = {"slow": slow_ranks, "healthy": healthy_jobs, "goodput": goodput.measure, "cost": hook_cost}

if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--record", type=Path)
    parser.add_argument("parts", nargs="+", choices=PARTS)
    options = parser.parse_args()
    record_dir = options.record
    for part in options.parts:
        heading, *body = PARTS[part]()
        print("\n".join(f"| {' | '.join(row)} |" for row in [heading, ["---"] * len(heading), *body]), end="\n\n", flush=True)

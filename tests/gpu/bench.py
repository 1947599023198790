"""Berth on one real GPU: bench.py [--record DIRECTORY] PART...

Run it on an idle machine with one NVIDIA GPU, with Berth's programs on the PATH and a Python that has PyTorch, torchvision, Transformers,
Lightning and nvidia-ml-py. Each part prints a table, and details to standard error. The exit status is 1 if a result is wrong.
`--record` keeps the readings, and step times as `scheduler/replica/tests/step_series` has them.
Two ranks share the GPU in time slices, which lengthens their steps.
"""

from __future__ import annotations

import argparse
import contextlib
import functools
import json
import os
import re
import shutil
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import readings
from cluster import HERE, PROGRAMS, Cluster, Job, seconds_of
from harness import output, until

Table = list[list[str]]

WRAPPERS = ("DDP", "FSDP", "FSDP2")
#: So rarely that the host runs far ahead of the GPU.
RARELY = 500
#: The wrapper, the fault, and the steps between two reads of the loss.
SLOW = [
    *((wrapper, fault, 1) for fault in ("none", "slow", "slow-backward") for wrapper in WRAPPERS),
    *((wrapper, fault, RARELY) for wrapper, fault in (("DDP", "slow"), ("FSDP2", "slow"), ("DDP", "slow-input"))),
    ("FSDP2", "slow-input", 1),
]
HANGS = [(wrapper, fault, reads) for fault in ("host-hang", "kernel-hang") for wrapper, reads in (*((name, 1) for name in WRAPPERS), ("DDP", RARELY))]
#: Longer than the detector needs for the smallest slowdown that it reports.
WATCH_SECONDS = 12
HANG_TIMEOUT_SECONDS = 12

record_dir: Path | None = None
wrong: list[str] = []


class GpuCluster(Cluster):
    def __init__(self) -> None:
        super().__init__(nodes=0, gpus=0)
        self.start_agent("n1", {"address": "127.0.0.1", "gpus": "auto", "cpus": 64})
        self.await_agents()

    def start(self, *args: Any, **how: Any) -> Any:
        daemon = super().start(*args, **how)
        self.callback(lambda: print(*re.findall(r".*(?:WARN|ERROR).*\n", daemon.log()), sep="", end="", file=sys.stderr))
        return daemon

    def train(self, command: str, ranks: int, env: dict[str, Any] | None = None, **keys: Any) -> Job:
        """On a fraction of the GPU, so that jobs start side by side."""
        variables = {"BERTH_PROGRESS": "auto", "LD_LIBRARY_PATH": os.environ.get("LD_LIBRARY_PATH", ""), **(env or {})}
        python = f"python -m torch.distributed.run --standalone --nproc-per-node {ranks}" if ranks else "python"
        return self.submit(command, variables, python, launcher=None, gpus=0.05, **{"restart": {"max_restarts": 0}, **keys})


def verdict(is_right: bool, text: str, job: Job) -> str:
    if not is_right:
        wrong.append(text)
        print(f"WRONG: {text}", job.cluster.berth("job", job.id), job.logs()[-4000:], sep="\n", file=sys.stderr)
    return text if is_right else f"**{text}**"


def describe(wrapper: str, fault: str, reads: int) -> list[str]:
    return [fault.replace("-", " "), wrapper + (", loss read rarely" if reads > 1 else "")]


def ready_jobs(cluster: GpuCluster, cases: list[tuple[str, str, int]], **keys: Any) -> list[Job]:
    env = {"PYTHONPATH": HERE.parent / "stragglers/recorder"}
    jobs = [cluster.train(f"faulty.py {wrapper} {fault} {reads}", 2, env, **keys) for wrapper, fault, reads in cases]
    for job in jobs:
        job.until("it is ready", (job.dir / "ready").exists, 120)
    return jobs


def stragglers() -> Table:
    rows = [["rank 1's fault", "script", "Berth names", "after"]]
    with GpuCluster() as cluster:
        for (wrapper, fault, reads), job in zip(SLOW, ready_jobs(cluster, SLOW)):
            (job.dir / "go").touch()
            until("it trains", job.step_times, 30)
            with contextlib.suppress(AssertionError):
                until("a warning", functools.partial(job.events, "job.slow"), WATCH_SECONDS, pause=0.2)
            warnings, view = job.events("job.slow", *["job.hangs"] * (fault == "none")), job.view()
            named = [re.sub(r".*by (rank \d+) .*cause (\w+):.*", r"\1, \2", warning["text"]) for warning in warnings]
            cause = "input" if "input" in fault else "compute"
            is_timed = len(view["ranks"]) == 2 and all(rank["compute_seconds"] for rank in view["ranks"])
            is_right = is_timed and named == ([] if fault == "none" else [f"rank 1, {cause}"])
            seconds = f"{seconds_of(warnings[0]['at']) - job.step_times()[0]:.1f} s" if warnings else ""
            rows.append([*describe(wrapper, fault, reads), verdict(is_right, "; ".join(named) or "nothing", job), seconds])
            print(rows[-1], [[rank[f"{part}_seconds"] for part in ("compute", "input", "wait")] for rank in view["ranks"]], file=sys.stderr)
            cluster.berth("cancel", job.id)
            until("it ends", job.has_ended)
            if record_dir and is_timed:
                script = f"h200_{wrapper.lower()}_{fault.replace('-', '_')}_{reads}"
                shutil.copy(job.dir / "series", record_dir / (f"healthy-{script}.txt" if fault == "none" else f"slow-1-{cause}-3-0-{script}-2.txt"))
    return rows


def hangs() -> Table:
    rows = [["rank 1's fault", "script", "Berth says", "flight record of NCCL"]]
    with GpuCluster() as cluster:
        jobs = ready_jobs(cluster, HANGS, restart={"max_restarts": 0, "hang_timeout": f"{HANG_TIMEOUT_SECONDS}s"})
        for job in jobs:
            (job.dir / "go").touch()
        for job in jobs:
            job.until("it trains", lambda job=job: len(job.step_times()) > 30, 60)
        time.sleep(2)
        for job in jobs:
            (job.dir / "hang").touch()
        with contextlib.suppress(AssertionError):
            until("all end", lambda: all(job.has_ended() for job in jobs), 3 * HANG_TIMEOUT_SECONDS, pause=1)
        for (wrapper, fault, reads), job in zip(HANGS, jobs):
            texts = [event["text"] for event in job.events("job.hung")]
            print(wrapper, fault, reads, [event["text"] for event in job.events("job.hangs", "job.hung")], file=sys.stderr)
            said = re.sub(r" on node \S+ \(GPU \d+\)", "", texts[0].partition("; ")[2]) if texts else "nothing"
            is_right = bool(re.fullmatch("rank 1 is stuck in the script" if fault == "host-hang" else "rank 1 is [^;]*GPU", said))
            has_record = bool(re.search(r"the last collective of rank 0 is number \d+, nccl", job.logs()))
            rows.append([*describe(wrapper, fault, reads), verdict(is_right, said, job), verdict(has_record, "yes" if has_record else "no", job)])
    return rows


def weights() -> Table:
    ways = {"DDP": "DDP", "FSDP": "FSDP", "FSDP2": "FSDP2", "compiled": "`torch.compile` with CUDA graphs", "captured": "a whole step in a CUDA graph"}
    off = {"BERTH_HOOKS": "off"}
    with GpuCluster() as cluster:
        pairs = [[cluster.train(f"weights.py {names}", 2, env) for env in (off, {})] for names in ("DDP FSDP FSDP2 captured", "compiled")]
        for framework, watch in (("Trainer", "out/checkpoint-*"), ("Lightning", "out/*.ckpt")):
            ways[framework] = f"{framework}, killed and resumed"
            keys = {"checkpoint": {"watch": watch, "resume": "{path}"}, "restart": {"max_restarts": 1}}
            pairs.append([cluster.train(f"finetune.py {framework}", 0, off), cluster.train(f"finetune.py {framework} {{resume}}", 0, {"KILL_AT": 85}, **keys)])
        until("all end", lambda: all(job.has_ended() for pair in pairs for job in pair), 150, pause=1)
        rows = [["training", "weights, against a run without the hooks"]]
        for plain, hooked in pairs:
            view = hooked.view()
            attempts = view["past_attempts"]
            print(view["name"], view["progress"], [attempt["resumed_step"] for attempt in attempts], file=sys.stderr)
            expected = dict(re.findall(r"weights: (\w+): (\w+)", plain.logs()))
            verdict(plain.view()["state"] == "completed", "the run without the hooks has failed", plain)
            is_observed = view["progress"] and not re.search("hook is off|hooks of rank", hooked.logs())
            for way, digest in expected.items():
                has_resumed = "killed" not in ways[way] or attempts[-1]["resumed_step"]
                is_right = bool(is_observed and has_resumed) and f"weights: {way}: {digest}" in hooked.logs(len(attempts))
                rows.append([ways[way], verdict(is_right, "identical" if is_right else "differ", hooked)])
    return rows


def gang() -> Table:
    with GpuCluster() as cluster:
        job = cluster.train("gang.py", 0, min_workers=1, max_workers=2, restart={"max_restarts": 1})
        with contextlib.suppress(AssertionError):
            until("it ends", job.has_ended, 60, pause=1)
        view = job.view()
        print(cluster.berth("events", "--job", job.id), file=sys.stderr)
        text = f"{view['state']}, in attempt {view['attempt'] or len(view['past_attempts'])}"
        return [["training", "result"], ["a `Gang` that loses one of two workers", verdict(text == "completed, in attempt 1", text, job)]]


def cost() -> Table:
    rows = [["script", "step", "the hooks add", "of that step", "of 20 ms"]]
    with tempfile.TemporaryDirectory() as scratch:
        env = {**os.environ, "PYTHONPATH": str(HERE.parents[1] / "sdk/hooks")}
        for name, step, added in map(json.loads, output(sys.executable, PROGRAMS / "cost.py", cwd=scratch, env=env, timeout=300).splitlines()):
            rows.append([name, f"{step * 1e3:.1f} ms", f"{added * 1e6:.0f} µs", f"{added / step:.2%}", f"{added / 0.02:.2%}"])
    return rows


def streams() -> Table:
    """Only records."""
    assert record_dir, "this part needs --record"
    for wrapper in ("FSDP", "FSDP2"):
        with tempfile.TemporaryDirectory() as scratch:
            launcher = (sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node", 2)
            output(*launcher, PROGRAMS / "record_stream.py", wrapper, "slow-backward", 1, cwd=scratch)
            for rank in (0, 1):
                shutil.copy(f"{scratch}/stream-{rank}.txt", record_dir / f"stream-{wrapper.lower()}-{rank}.txt")
    return [["recorded"], ["FSDP, FSDP2"]]


measure_loads = functools.cache(readings.measure)


def loads() -> Table:
    rows = [["work", "utilisation", "SM activity", "power"]]
    for kind, series in measure_loads()[0].items():
        usual = readings.mean(series)
        rows.append([kind, f"{usual.utilisation} %", f"{usual.sm_activity} %" if usual.sm_activity >= 0 else "", f"{usual.watts} W"])
    if record_dir:
        lines = (f"{kind};{';'.join(map(str, reading))}\n" for kind, series in measure_loads()[0].items() for reading in series)
        (record_dir / "readings.txt").write_text("".join(lines))
    return rows


def sharing() -> Table:
    rows = [["pair", "sum of utilisations", "sum of SM activities", "speeds"]]
    alone, pairs = measure_loads()
    for pair, speeds in pairs.items():
        first, second = (readings.mean(alone[kind]) for kind in pair)
        sums = (first.utilisation + second.utilisation, first.sm_activity + second.sm_activity)
        rows.append([" and ".join(pair), *(f"{total} %" for total in sums), ", ".join(f"{speed:.2f}" for speed in speeds)])
    return rows


PARTS: dict[str, Callable[[], Table]] = {part.__name__: part for part in (stragglers, hangs, weights, gang, cost, streams, loads, sharing)}

if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--record", type=Path)
    parser.add_argument("parts", nargs="+", choices=PARTS)
    options = parser.parse_args()
    record_dir = options.record
    for part in options.parts:
        heading, *body = PARTS[part]()
        print("\n".join(f"| {' | '.join(row)} |" for row in [heading, ["---"] * len(heading), *body]), end="\n\n", flush=True)
    sys.exit(1 if wrong else 0)

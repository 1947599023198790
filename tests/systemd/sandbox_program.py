#!/usr/bin/python3
"""`sandbox_program.py NAME` writes its sandbox to ~/NAME.json. As `worker`, it then acts as a member of a gang."""

import json
import os
import select
import socket
import sys
import time
from pathlib import Path

import preloaded

VARIABLES = ("BERTH_JOB_ID", "BERTH_SCRATCH", "BERTH_GPUS", "CUDA_VISIBLE_DEVICES", "CUDA_DEVICE_ORDER", "HOME", "USER", "COLOUR")


def describe(name: str) -> None:
    own = Path("/proc/self")
    status = dict(line.split(":", 1) for line in (own / "status").read_text().splitlines())
    sandbox = {
        **{key: status[key].split() for key in ("Uid", "Gid", "Groups", "Umask", "CapEff", "NoNewPrivs")},
        **{file: (own / file).read_text().strip() for file in ("cgroup", "oom_score_adj", "limits")},
        **{directory: os.stat(directory).st_ino for directory in ("/dev/shm", "/tmp")},
        **{variable: os.environ.get(variable) for variable in VARIABLES},
        "cores": sorted(os.sched_getaffinity(0)),
        # The device filter also applies to access(2).
        "gpus": [gpu for gpu in range(8) if os.access(f"/dev/nvidia{gpu}", os.R_OK)],
    }
    process = {"pid": os.getpid(), "is_warm": os.getpid() != preloaded.PID, "has_terminal": os.isatty(0), "sandbox": sandbox}
    file = Path.home() / f"{name}.new"
    file.write_text(json.dumps(process))
    file.rename(file.with_suffix(".json"))


def work() -> None:
    """Uses the task socket as `berth.Gang` does."""
    task_dir = Path(os.environ["BERTH_TASK_DIR"])
    sys.path.append(str(next(task_dir.parents[3].glob("python/*/python"))))
    from berth import imports

    agent = socket.socket(socket.AF_UNIX)
    agent.connect(os.environ["BERTH_SOCKET"])
    lines = agent.makefile("rb", 0)

    def send(**message: object) -> None:
        agent.sendall(json.dumps(message).encode() + b"\n")

    def enter(generation: int) -> None:
        send(type="membership", generation=generation, port=29500 + int(task_dir.name), survives=True, pause_ms=0)

    imports.LEAST_SECONDS = 0
    send(type="hello", version=1)
    send(**imports.message())
    enter(0 if "BERTH_JOINS" in os.environ else 1)
    for step in range(3000):
        send(type="progress", step=step)
        time.sleep(0.2)
        # By now the masters know that the job can change in place.
        if step == 15:
            describe(f"worker-{os.environ['BERTH_ATTEMPT']}-{task_dir.name}")
        while select.select([agent], [], [], 0)[0]:
            message = json.loads(lines.readline())
            if message["type"] in ("stop", "checkpoint_request"):
                sys.exit(75)
            if message["type"] == "generation":
                enter(message["number"])


if sys.argv[1] == "worker":
    work()
else:
    describe(sys.argv[1])

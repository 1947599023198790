"""Two nodes with 16 CPUs, 32,000 MiB and four GPUs, in the partitions `batch` and `gpu`: under Berth, or under a real Slurm."""

from __future__ import annotations

import getpass
import os
import subprocess
import sys
import tempfile
from pathlib import Path

from harness import Cluster

HERE = Path(__file__).resolve().parent
#: A Debian 13 with Slurm 24.11, which `make slurm` makes.
SLURM = HERE.parents[1] / ".deps/slurm"


def environment(directory: Path) -> dict[str, str]:
    """The same for both, and nothing of the caller's but where programs are."""
    return {"PATH": os.environ["PATH"], "HOME": str(directory), "USER": getpass.getuser(), "LC_ALL": "C", "TZ": "UTC", "CASES": str(HERE / "cases")}


def under_berth(command: list[str]) -> str:
    """What a command prints where Slurm's commands are Berth's. It finds the master by SCHEDULER_PID and SCHEDULER_CONFIG."""
    with tempfile.TemporaryDirectory(prefix="slurm-") as name, Cluster(env=environment(Path(name))) as cluster:
        cluster.berth("secret", "new-key", "keys")
        [master] = cluster.start_masters({"policy": "learned", "secret_keys": cluster.dir / "keys", "users": []})
        cluster.start_nodes(2, cpus=16, memory="32000MiB", private=True, gpus=[{"model": "a100", "memory": "16GiB", "count": 4}])
        cluster.berth("slurm", "install", cluster.dir / "bin")
        cluster.berth("slurm", "import", "--apply", HERE / "slurm.conf")
        env = {**cluster.env, "PATH": f"{cluster.dir}/bin:{cluster.env['PATH']}"}
        env.update(SCHEDULER_PID=str(master.process.pid), SCHEDULER_CONFIG=str(master.command[-1]))
        return run(command, Path(name), env).replace(name, "DIR")


def under_slurm(command: list[str]) -> str:
    """The same. It needs root."""
    with tempfile.TemporaryDirectory(prefix="slurm-") as name:
        apart = ["unshare", "--net", "--uts", "--mount", "--pid", "--fork", "--mount-proc", "--kill-child"]
        return run([*apart, sys.executable, str(HERE / "real.py"), str(SLURM.resolve()), *command], Path(name), environment(Path(name))).replace(name, "DIR")


def run(command: list[str], directory: Path, env: dict[str, str]) -> str:
    """With its errors."""
    done = subprocess.run(command, cwd=directory, env=env, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, timeout=600, check=False)
    return done.stdout.decode(errors="replace")

"""Two nodes with 16 CPUs, 32,000 MiB and four GPUs, in the partitions `batch` and `gpu`: under Berth, or under a real Slurm."""

from __future__ import annotations

import contextlib
import getpass
import os
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

HERE = Path(__file__).resolve().parent
#: A Debian 13 with Slurm 24.11, which `make slurm` makes.
SLURM = HERE.parents[1] / ".deps/slurm"


def environment(directory: Path) -> dict[str, str]:
    """The same for both, and nothing of the caller's but where programs are."""
    return {"PATH": os.environ["PATH"], "HOME": str(directory), "USER": getpass.getuser(), "LC_ALL": "C", "TZ": "UTC", "CASES": str(HERE / "cases")}


@contextlib.contextmanager
def berth(*options: str) -> Iterator[tuple[Path, dict[str, str]]]:
    """A directory to work in, and an environment in which Slurm's commands are Berth's."""
    with tempfile.TemporaryDirectory(prefix="slurm-") as name:
        directory = Path(name, "work")
        directory.mkdir()
        env = {**environment(directory), "BERTH_DIR": f"{name}/c"}

        def call(*words: str) -> None:
            done = subprocess.run(["berth", *words], env=env, check=False, capture_output=True, text=True, timeout=120)
            if done.returncode:
                raise RuntimeError(done.stderr)

        try:
            nodes = ["--agents=2", "--gpus-per-agent=4", "--gpu-model=a100", "--cpus-per-agent=16", "--memory-per-agent=32000MiB"]
            call("up", "--masters=1", *nodes, *options)
            call("slurm", "install", f"{name}/bin")
            call("slurm", "import", "--apply", str(HERE / "slurm.conf"))
            yield directory, {**env, "PATH": f"{name}/bin:{env['PATH']}"}
        finally:
            call("down")


def under_berth(command: list[str]) -> str:
    """What a command prints."""
    with berth() as (directory, env):
        return run(command, directory, env).replace(str(directory), "DIR")


def under_slurm(command: list[str]) -> str:
    """The same. It needs root."""
    with tempfile.TemporaryDirectory(prefix="slurm-") as name:
        apart = ["unshare", "--net", "--uts", "--mount", "--pid", "--fork", "--mount-proc", "--kill-child"]
        return run([*apart, sys.executable, str(HERE / "real.py"), str(SLURM.resolve()), *command], Path(name), environment(Path(name))).replace(name, "DIR")


def run(command: list[str], directory: Path, env: dict[str, str]) -> str:
    """With its errors."""
    done = subprocess.run(command, cwd=directory, env=env, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, timeout=600, check=False)
    return done.stdout.decode(errors="replace")

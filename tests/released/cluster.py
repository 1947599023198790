"""One master and two agents, of any release.

Stored jobs name the directory where they were submitted, and a data directory names its master's address. So both are the same on
every machine, and who uses them holds a lock.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

HERE = Path(__file__).resolve().parent
PROJECT = Path("/tmp/berth-released-project")
#: Below the ports of `tests/src/ports.rs`.
PORT = 11_500
ADDRESS = f"127.0.0.1:{PORT}"
PORTS_PER_AGENT = 100
DEADLINE_S = 60


@contextlib.contextmanager
def project() -> Iterator[None]:
    """A fresh copy of the folder `project`, for this process alone."""
    lock = os.open(PROJECT.with_suffix(".lock"), os.O_RDONLY | os.O_CREAT, 0o666)
    fcntl.flock(lock, fcntl.LOCK_EX)
    try:
        shutil.rmtree(PROJECT, ignore_errors=True)
        shutil.copytree(HERE / "project", PROJECT)
        (PROJECT / "results").mkdir()
        yield
    finally:
        shutil.rmtree(PROJECT, ignore_errors=True)
        os.close(lock)


class Cluster(contextlib.ExitStack):
    """Its processes end with the block of `with`. `env` is for all of them."""

    def __init__(self, programs: Path, home: Path, env: dict[str, str] | None = None) -> None:
        super().__init__()
        home.mkdir(exist_ok=True)
        self.programs, self.home = programs, home
        self.client = programs / "berth"
        self.data, self.secret_keys = home / "data", home / "secret-keys"
        self.env = {"PATH": os.environ["PATH"], "HOME": str(home), **(env or {})}

    def berth(self, *arguments: str | Path, typed: str = "", umask: int = 0o022, code: int = 0) -> str:
        done = subprocess.run(
            [self.client, *arguments],
            cwd=PROJECT,
            env={**self.env, "BERTH_ADDR": ADDRESS},
            input=typed,
            capture_output=True,
            text=True,
            timeout=DEADLINE_S,
            umask=umask,
            check=False,
        )
        assert done.returncode == code, done
        return done.stdout

    def start_master(self) -> None:
        text = f"""
            id = 1
            data_dir = "{self.data}"
            listen = "{ADDRESS}"
            secret_keys = "{self.secret_keys}"
            disk_reserve = "1MiB"
            check_every = 1
            masters = [{{ id = 1, address = "{ADDRESS}" }}]
        """
        self._start("berth-scheduler", "master", text)
        # `berth` waits for a leader, but hardly for a process that does not listen yet.
        wait = f"until '{self.programs}/berth' --addr {ADDRESS} status; do sleep 0.1; done"
        subprocess.run(["sh", "-c", wait], env=self.env, capture_output=True, timeout=DEADLINE_S, check=True)

    def start_agents(self) -> None:
        for number in (1, 2):
            data, first = self.home / f"n{number}", PORT + number * PORTS_PER_AGENT
            text = f"""
                name = "n{number}"
                data_dir = "{data}"
                masters = ["{ADDRESS}"]
                accounts = "agent"
                metrics = "off"
                cpus = 8
                memory = "16GiB"
                ports = "{first}-{first + PORTS_PER_AGENT - 1}"
                gpus = [{{ model = "a100", memory = "40GiB", count = 2 }}]
            """
            stop = [self.programs / "berth-agent", "keeper-stop", "--grace", "0s", "--dir", data]
            self.callback(subprocess.run, stop, capture_output=True, timeout=DEADLINE_S, check=False)
            self._start("berth-agent", f"n{number}", text)

    def _start(self, program: str, name: str, text: str) -> None:
        config = self.home / f"{name}.toml"
        config.write_text(text)
        with (self.home / f"{name}.log").open("a") as log:
            command = [self.programs / program, "--config", config]
            daemon = subprocess.Popen(command, env=self.env, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
        self.callback(daemon.wait, DEADLINE_S)
        self.callback(daemon.terminate)

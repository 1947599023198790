"""Real daemons, and waiting for them. Each suite of Python tests has a link to this file."""

from __future__ import annotations

import contextlib
import json
import os
import socket
import subprocess
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from signal import SIGKILL
from typing import Any

#: Only a hang takes this long, even on a busy machine.
DEADLINE = 120
#: A block for each cluster, above the ports that Linux gives to outgoing connections.
PORT_BLOCKS = range(61_000, 65_250, 250)
PORTS_PER_AGENT = 50


def until(what: str, check: Callable[[], Any], seconds: float = DEADLINE, pause: float = 0.05) -> Any:
    """The first true answer of `check`."""
    deadline = time.monotonic() + seconds
    while not (answer := check()):
        if time.monotonic() > deadline:
            raise AssertionError(f"not within {seconds} s: {what}")
        time.sleep(pause)
    return answer


def run(*command: Any, stdin: str = "", check: bool = True, code: int = 0, **how: Any) -> subprocess.CompletedProcess[str]:
    """Runs a program to its end. With `check`, it must exit with `code`."""
    words = [str(word) for word in command]
    done = subprocess.run(words, input=stdin, capture_output=True, text=True, check=False, **{"timeout": DEADLINE, **how})
    if check and done.returncode != code:
        raise AssertionError(f"{' '.join(words)} ended with {done.returncode}: {done.stdout}{done.stderr}")
    return done


def output(*command: Any, **how: Any) -> str:
    return run(*command, **how).stdout


def toml(keys: dict[str, Any], between: str = "\n") -> str:
    def value(item: Any) -> str:
        if isinstance(item, dict):
            return f"{{ {toml(item, ', ')} }}"
        return f"[{', '.join(map(value, item))}]" if isinstance(item, list) else json.dumps(item, default=str)

    return between.join(f"{key} = {value(item)}" for key, item in keys.items() if item is not None)


class Daemon:
    """A program that can be killed and started again. It logs to `file`, and `how` has arguments of Popen."""

    def __init__(self, file: Path, command: list[Any], **how: Any) -> None:
        self.file, self.command, self.how = file, command, {**how, "start_new_session": True}
        self.start()

    def start(self) -> None:
        with self.file.open("ab") as log:
            self.offset = log.tell()
            streams = {"stdin": subprocess.DEVNULL, "stdout": log, "stderr": log}
            self.process = subprocess.Popen(self.command, **self.how, **streams)

    def runs(self) -> bool:
        return self.process.poll() is None

    def signal(self, number: int) -> None:
        if self.runs():
            with contextlib.suppress(ProcessLookupError):
                os.killpg(self.process.pid, number)

    def kill(self, number: int = SIGKILL) -> int:
        self.signal(number)
        return self.process.wait(DEADLINE)

    def log(self) -> str:
        """Since its last start."""
        return self.file.read_bytes()[self.offset :].decode(errors="replace")

    def until(self, what: str, check: Callable[[], Any]) -> None:
        """Gives up at once if the program ends."""
        with contextlib.suppress(AssertionError):
            until(what, lambda: not self.runs() or check())
            if self.runs():
                return
        raise AssertionError(f"{self.file.name} never {what}:\n{self.log()[-3000:]}")

    def says(self, text: str) -> None:
        self.until(f"says {text!r}", lambda: text in self.log())

    def cpu_seconds(self) -> float:
        fields = Path(f"/proc/{self.process.pid}/stat").read_text().rpartition(")")[2].split()
        return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


class Cluster(contextlib.ExitStack):
    """Masters `m1`, `m2`, ... and agents, from the PATH of `env`. They end with the block of `with`, and so do their tasks.

    `production_timeouts` is for tests about failures: lost nodes and leaders are detected as fast as in production. Otherwise the timeouts
    are so long that a busy machine loses neither.
    """

    host = "127.0.0.1"

    def __init__(
        self, masters: int = 1, directory: Path | None = None, env: dict[str, str] | None = None, port: int = 0, production_timeouts: bool = False
    ) -> None:
        super().__init__()
        self.dir = self.logs = directory or Path(self.enter_context(tempfile.TemporaryDirectory(prefix="berth-")))
        self.dir.mkdir(exist_ok=True)
        self.port, self.production_timeouts = port or self._claim_ports(), production_timeouts
        self.addresses = [f"{self.host}:{self.port + index}" for index in range(masters)]
        inherited = {name: value for name, value in os.environ.items() if not name.startswith("BERTH_")}
        self.env = {**(env or inherited), "BERTH_ADDR": ",".join(self.addresses), "XDG_CONFIG_HOME": str(self.dir)}
        self.client: str | Path = "berth"
        self.daemons: dict[str, Daemon] = {}
        self.agents: set[str] = set()
        self.callback(self._end)

    def _claim_ports(self) -> int:
        """The first port of a block, which belongs to whoever holds its last one."""
        for first in PORT_BLOCKS:
            with contextlib.suppress(OSError):
                self.enter_context(socket.create_server((self.host, first + PORT_BLOCKS.step - 1)))
                # A test that was killed may have left its master behind.
                socket.create_server((self.host, first)).close()
                return first
        raise RuntimeError(f"no free ports in {PORT_BLOCKS}. hint: run fewer tests at a time")

    def _end(self) -> None:
        for name in list(self.daemons):
            self.kill(name)
        for name in self.agents:
            run("berth-agent", "keeper-stop", "--grace=100ms", "--dir", self.dir / name, env=self.env, check=False)

    def start(self, name: str, program: str | Path, config: str, **how: Any) -> Daemon:
        """Starts a daemon, or starts it again with this configuration."""
        self.kill(name)
        file = self.dir / f"{name}.toml"
        file.write_text(config)
        self.daemons[name] = Daemon(self.logs / f"{name}.log", [program, "--config", file], **{"env": self.env, **how})
        return self.daemons[name]

    def kill(self, name: str) -> None:
        if daemon := self.daemons.pop(name, None):
            daemon.kill()

    def start_masters(self, keys: dict[str, Any], more: str = "", data: Path | None = None, **how: Any) -> list[Daemon]:
        """Returns once there is a leader. `more` is TOML, and `data` the parent of their data directories."""
        members = [{"id": number, "address": address} for number, address in enumerate(self.addresses, 1)]
        # A new cluster waits for the election timeout, too.
        timeouts = {"node": "2m", "lease": "2m", "election": "2s" if len(members) > 1 else None}
        shared = {"masters": members, "timeouts": None if self.production_timeouts else timeouts, **keys}
        masters = []
        for number, address in enumerate(self.addresses, 1):
            config = toml({"id": number, "listen": address, "data_dir": (data or self.dir) / f"m{number}", **shared})
            masters.append(self.start(f"m{number}", "berth-scheduler", f"{config}\n{more}", **how))
        masters[0].until("answers", lambda: self.run("jobs", check=False).returncode == 0)
        return masters

    def start_agent(self, name: str, keys: dict[str, Any], more: str = "", **how: Any) -> Daemon:
        """A key whose value is None is left out."""
        self.agents.add(name)
        usual = {"name": name, "masters": self.addresses, "data_dir": self.dir / name, "accounts": "agent", "metrics": "off"}
        config = toml({**usual, "silence": None if self.production_timeouts else "1m", **keys})
        return self.start(name, "berth-agent", f"{config}\n{more}", **how)

    def start_nodes(self, count: int, **keys: Any) -> None:
        """Starts up to three equal agents `n1`, `n2`, ..., with addresses and ports of their own, and waits for them."""
        for number in range(1, count + 1):
            first = self.port + number * PORTS_PER_AGENT
            self.start_agent(f"n{number}", {"address": f"127.0.0.1{number}", "ports": f"{first}-{first + PORTS_PER_AGENT - 1}", **keys})
        self.await_agents()

    def await_agents(self) -> None:
        until("all agents register", lambda: self.agents <= set(self.berth("nodes", "-o", "name").split()))

    def run(self, *words: Any, **how: Any) -> subprocess.CompletedProcess[str]:
        return run(self.client, *words, **{"cwd": self.dir, "env": self.env, **how})

    def berth(self, *words: Any, **how: Any) -> str:
        return self.run(*words, **how).stdout

    def json(self, *words: Any) -> Any:
        return json.loads(self.run(*words, "-o", "json").stdout)

    def leader(self) -> Daemon:
        leaders = until("a master leads", lambda: [master for master in self.json("masters")["masters"] if master["leader"]])
        return self.daemons[f"m{leaders[0]['id']}"]

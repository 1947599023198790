"""A cluster of installed programs, and people who use it."""

import itertools
import json
import os
import pwd
import re
import subprocess
import time
import unittest
from pathlib import Path

DEADLINE = 90
# The network is this host's own.
PORTS = itertools.count(7700)
NUMBERS = itertools.count(1)


def until(condition, what="the condition"):
    end = time.monotonic() + DEADLINE
    while not (found := condition()):
        assert time.monotonic() < end, f"{what} did not come"
        time.sleep(0.05)
    return found


def logged_in(name, **env):
    """Arguments of Popen for a process as after a login."""
    account = pwd.getpwnam(name)
    return {
        "user": account.pw_uid,
        "group": account.pw_gid,
        "extra_groups": os.getgrouplist(name, account.pw_gid),
        "env": {"PATH": os.environ["PATH"], "HOME": account.pw_dir, "USER": name, **env},
        "start_new_session": True,
    }


def owner(path):
    return f"{Path(path).owner()}:{Path(path).group()} {os.stat(path).st_mode & 0o777:o}"


class Person:
    """Types at a shell, in a directory of the account's home."""

    patience = DEADLINE

    def __init__(self, account, **env):
        self.account, self.env = account, env
        self.dir = Path("/srv") / account / f"project-{next(NUMBERS)}"
        subprocess.run(["mkdir", "-p", self.dir], check=True, **logged_in(account))

    def tries(self, line, typed=None):
        stdin = {"stdin": subprocess.DEVNULL} if typed is None else {"input": typed}
        how = {"cwd": self.dir, "capture_output": True, "text": True, "timeout": self.patience, **stdin}
        return subprocess.run(["bash", "-c", line], check=False, **how, **logged_in(self.account, **self.env))

    def __call__(self, line, typed=None):
        done = self.tries(line, typed)
        assert done.returncode == 0, done
        return done.stdout.strip()

    def fails(self, line, typed=None):
        done = self.tries(line, typed)
        assert done.returncode != 0, done
        return done.stdout + done.stderr

    def write(self, command, **keys):
        self("cat > job.yaml", json.dumps({"command": command, "cpus": 0.1, "restart": {"max_restarts": 0}, **keys}))

    def run(self, command, **keys):
        self.write(command, **keys)
        return self("berth submit job.yaml --logs")

    def refused(self, command, **keys):
        self.write(command, **keys)
        return self.fails("berth submit job.yaml --logs")

    def submit(self, command, **keys):
        self.write(command, **keys)
        return self("berth submit job.yaml --parsable")

    def start(self, command, **keys):
        """A job that has printed `ready`."""
        job = self.submit(command, **keys)
        self.reads(job, "ready")
        return job

    def reads(self, job, text):
        def is_there():
            is_over = self.job(job)["ended_at"]
            logs = self.tries(f"berth logs {job}")
            assert text in logs.stdout or not is_over, (logs, self(f"berth job {job}"))
            return text in logs.stdout and logs.stdout

        return until(is_there, f"`{text}` of job {job}")

    def job(self, job):
        return json.loads(self(f"berth job {job} -o json"))

    def ended(self, job):
        until(lambda: self.job(job)["ended_at"], f"the end of job {job}")
        return self.job(job)["state"]


class Cluster:
    """Masters under the account `berth`, as their unit runs them."""

    def __init__(self, tls=True, masters=1, keys=""):
        self.dir, self.tls, self.daemons, self.agents = Path(f"/srv/c{next(NUMBERS)}"), tls, {}, set()
        self.addresses = [f"127.0.0.1:{next(PORTS)}" for _ in range(masters)]
        self.env = {"BERTH_ADDR": ",".join(self.addresses)}
        self.own = self.dir / "masters"
        self.own.mkdir(parents=True)
        root = Person("root")
        root(f"berth secret new-key {self.own}/keys")
        keys = f'secret_keys = "{self.own}/keys"\naudit_log = "{self.own}/audit"\n' + keys.replace("OWN", str(self.own))
        if tls:
            root(f"berth init {self.own}/tls")
            keys = f'tls_dir = "{self.own}/tls"\n{keys}'
        root(f"chown -R berth {self.own}")
        listed = "".join(f'[[masters]]\nid = {n}\naddress = "{a}"\n' for n, a in enumerate(self.addresses, 1))
        for n, address in enumerate(self.addresses, 1):
            own = f'id = {n}\ndata_dir = "{self.own}/{n}"\nlisten = "{address}"\n{keys}\n{listed}'
            self.start(f"m{n}", "berth-scheduler", own, "berth")
        self.admin = Person("root", **self.env, **({"BERTH_TLS_DIR": f"{self.own}/tls/admin"} if tls else {}))
        until(lambda: self.admin.tries("berth secret list").returncode == 0, "a leader")

    def start(self, name, program, config, account, **env):
        self.kill(name)
        file = self.dir / f"{name}.toml"
        file.write_text(config)
        with open(self.dir / f"{name}.log", "w") as log:
            quiet = {"stdin": subprocess.DEVNULL, "stdout": log, "stderr": log}
            self.daemons[name] = subprocess.Popen([program, "--config", file], **quiet, **logged_in(account, **env))

    def kill(self, name):
        if daemon := self.daemons.pop(name, None):
            daemon.kill()
            daemon.wait()

    def log(self, name):
        return (self.dir / f"{name}.log").read_text()

    def join(self, person, role, name, directory):
        # On a starved machine an answer may be lost, and the token is used up by then.
        for _ in range(3):
            token = json.loads(self.admin(f"berth token create --role {role} --name {name} -o json"))["token"]
            done = person.tries(f"berth join --token {token} --tls-dir {directory}")
            if "used up" not in done.stderr:
                break
        assert done.returncode == 0, done

    def agent(self, name, keys="", account="root", **env):
        """Starts it, or starts it again with these keys."""
        runner, data = Person(account, **self.env), self.dir / name
        subprocess.run(["install", "-d", "-m", "711", "-o", account, data], check=True)
        if self.tls:
            keys = f'tls_dir = "{data}/tls"\n{keys}'
            if name not in self.agents:
                self.join(runner, "node", name, data / "tls")
        self.agents.add(name)
        first = 20000 + 100 * int(name[1:])
        own = f'name = "{name}"\nmasters = {self.addresses}\ndata_dir = "{data}"\nports = "{first}-{first + 99}"\n'
        self.start(
            name, "berth-agent", f'{own}cpus = 4\nmetrics = "off"\ncopies.reserve = "1MiB"\n{keys}', account, **env
        )

        def is_there():
            assert self.daemons[name].poll() is None, self.log(name)
            return "registering" in self.log(name) and "files" in self.admin.tries(f"berth node {name}").stdout

        until(is_there, f"node {name}")

    def person(self, account, name=None, role="submitter"):
        person = Person(account, **self.env)
        if self.tls:
            self.join(person, role, name or account, f"{person.dir}-tls")
            person.env["BERTH_TLS_DIR"] = f"{person.dir}-tls"
        return person

    def count(self, text):
        return sum(len(re.findall(text, self.log(name))) for name in self.agents)

    def close(self):
        died = {
            name: f"{daemon.returncode} {self.log(name)[-1500:]}"
            for name, daemon in self.daemons.items()
            if daemon.poll()
        }
        for name in list(self.daemons):
            self.kill(name)
        for name in self.agents:
            self.admin.tries(f"berth-agent keeper-stop --grace 100ms --dir {self.dir / name}")
        assert not died, died


class Scenario(unittest.TestCase):
    """Tests that share a cluster, with ada and bob."""

    maxDiff = None

    @classmethod
    def begin(cls, **how):
        cls.cluster = Cluster(**how)
        cls.addClassCleanup(cls.cluster.close)

    def setUp(self):
        self.ada, self.bob = self.cluster.person("ada"), self.cluster.person("bob")
        self.admin = self.cluster.admin
        self.addCleanup(self.admin.tries, "berth jobs -o name | xargs -r berth cancel")

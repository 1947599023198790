"""A cluster of installed programs, and people who use it."""

import itertools
import json
import os
import pwd
import re
import subprocess
import unittest
from pathlib import Path

import harness
from harness import DEADLINE, until

# The network is this host's own.
PORTS = itertools.count(7700)
NUMBERS = itertools.count(1)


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

        return until(f"`{text}` of job {job}", is_there)

    def job(self, job):
        return json.loads(self(f"berth job {job} -o json"))

    def ended(self, job):
        self.tries(f"berth wait {job}")
        return self.job(job)["state"]


class Cluster(harness.Cluster):
    """Masters under the account `berth`, as their unit runs them."""

    def __init__(self, tls=True, masters=1, keys="", **how):
        # No address is used twice: `berth join` remembers a certificate for it.
        port, *_ = itertools.islice(PORTS, masters)
        super().__init__(masters, Path(f"/srv/c{next(NUMBERS)}"), port=port, **how)
        self.tls, self.own = tls, self.dir / "masters"
        self.reach = {"BERTH_ADDR": self.env["BERTH_ADDR"]}
        self.own.mkdir()
        root = Person("root")
        root(f"berth secret new-key {self.own}/keys")
        if tls:
            root(f"berth init {self.own}/tls")
        root(f"chown -R berth {self.own}")
        self.admin = Person("root", **self.reach, **({"BERTH_TLS_DIR": f"{self.own}/tls/admin"} if tls else {}))
        self.env.update(self.admin.env)
        files = {"secret_keys": self.own / "keys", "audit_log": self.own / "audit", "tls_dir": self.own / "tls" if tls else None}
        self.start_masters(files, keys.replace("OWN", str(self.own)), self.own, **logged_in("berth"))
        until("the masters agree on their version", lambda: self.admin.tries("berth secret list").returncode == 0)

    def log(self, name):
        return self.daemons[name].log()

    def join(self, person, role, name, directory):
        token = self.json("token", "create", "--role", role, "--name", name)["token"]
        person(f"berth join --token {token} --tls-dir {directory}")

    def agent(self, name, keys="", account="root", **env):
        """Starts it, or starts it again with these keys."""
        data, first = self.dir / name, 20000 + 100 * int(name[1:])
        subprocess.run(["install", "-d", "-m", "711", "-o", account, data], check=True)
        usual = {"accounts": None, "ports": f"{first}-{first + 99}", "cpus": 4, "copies.reserve": "1MiB"}
        if self.tls:
            usual["tls_dir"] = data / "tls"
            if name not in self.agents:
                self.join(Person(account, **self.reach), "node", name, data / "tls")
        agent = self.start_agent(name, usual, keys, **logged_in(account, **env))
        agent.says("registering")
        agent.until("takes files", lambda: "files" in self.berth("node", name, check=False))

    def person(self, account, name=None, role="submitter"):
        person = Person(account, **self.reach)
        if self.tls:
            self.join(person, role, name or account, f"{person.dir}-tls")
            person.env["BERTH_TLS_DIR"] = f"{person.dir}-tls"
        return person

    def count(self, text):
        return sum(len(re.findall(text, self.log(name))) for name in self.agents & set(self.daemons))

    def close(self):
        died = {name: daemon.log()[-1500:] for name, daemon in self.daemons.items() if daemon.process.poll()}
        super().close()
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

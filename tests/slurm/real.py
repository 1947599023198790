"""Runs a command beside a real Slurm with accounting: real.py ROOT COMMAND...

It must be the first process of namespaces of its own, so that the daemons end with it and nothing of the machine changes.
"""

from __future__ import annotations

import os
import stat
import subprocess
import sys
from pathlib import Path

from harness import Daemon, run

HERE = Path(__file__).resolve().parent
DATABASE = ["--no-defaults", "--user=root", "--datadir=/run/db", "--tmpdir=/run", "--innodb-log-file-size=16M"]


def enter(root: Path) -> None:
    """Makes it the root, with this directory, the checkout and a network of loopback alone."""
    here = Path.cwd()
    for shared in (Path("/dev"), Path("/proc"), Path("/sys"), HERE, here):
        inside = root / shared.relative_to("/")
        inside.mkdir(parents=True, exist_ok=True)
        subprocess.run(["mount", "--rbind", shared, inside], check=True)
    for private in ("run", "etc/slurm"):
        subprocess.run(["mount", "-t", "tmpfs", "-o", "mode=755", "none", root / private], check=True)
    # Names are looked up only on a host that has an address besides 127.0.0.1.
    for words in ("ip link set lo up", "ip address add 10.99.0.1/32 dev lo", "hostname login"):
        subprocess.run(words.split(), check=True)
    os.chroot(root)
    os.chdir(here)
    os.environ["PATH"] = "/usr/sbin:/usr/bin"


def configure() -> None:
    """Any character device passes for a GPU."""
    for name in ("munge", "mysqld", "state"):
        Path("/run", name).mkdir()
    for gpu in range(4):
        os.mknod(f"/run/gpu{gpu}", stat.S_IFCHR | 0o666, os.makedev(1, 3))
    files = {
        "/etc/hosts": "127.0.0.1 localhost login\n127.0.0.11 n1\n127.0.0.12 n2\n",
        "/etc/slurm/slurm.conf": (HERE / "slurm.conf").read_text(),
        "/etc/slurm/gres.conf": "Name=gpu Type=a100 File=/run/gpu[0-3]\n",
        "/etc/slurm/cgroup.conf": "CgroupPlugin=disabled\n",
        "/etc/slurm/slurmdbd.conf": "DbdHost=localhost\nSlurmUser=root\nStorageType=accounting_storage/mysql\nStorageHost=127.0.0.1\nStorageUser=root\n",
        "/run/key": os.urandom(64).hex(),
    }
    for name, text in files.items():
        Path(name).write_text(text)
    for secret in ("/etc/slurm/slurmdbd.conf", "/run/key"):
        Path(secret).chmod(0o600)


def start(daemon: list[str], is_up: str) -> None:
    """Waits until a command of the shell succeeds."""
    Daemon(Path(f"/run/{daemon[0]}.log"), daemon).until("comes up", lambda: run("sh", "-c", is_up, check=False).returncode == 0)


if __name__ == "__main__":
    enter(Path(sys.argv[1]))
    configure()
    start(["munged", "-F", "-f", "--key-file=/run/key", "--seed-file=/run/seed"], "munge -n")
    subprocess.run(["mariadb-install-db", *DATABASE, "--skip-test-db"], capture_output=True, check=True)
    start(["mariadbd", *DATABASE, "--skip-grant-tables", "--bind-address=127.0.0.1"], "mariadb-admin --no-defaults -h 127.0.0.1 ping")
    start(["slurmdbd", "-D"], "sacctmgr -n list cluster")
    start(["slurmctld", "-D", "-i"], "scontrol ping")
    for node in ("n1", "n2"):
        start(["unshare", "--uts", "sh", "-c", f"hostname {node}; exec slurmd -D -N {node}"], f"sinfo -h -n {node} -o %t | grep -x idle")
    sys.exit(subprocess.run(sys.argv[2:], check=False).returncode)

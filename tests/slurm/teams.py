"""One site with accounts, QOS and a budget, and the same submissions on both schedulers: teams.py [--record].

With `--record`, a real Slurm is set up first, and gives the answers and the dumps that Berth imports.
"""

from __future__ import annotations

import contextlib
import difflib
import os
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

from clusters import HERE, environment, run, under_slurm
from compare import plain
from harness import Cluster

SITE = HERE / "teams"
FUNCTIONS = '. "$CASES/functions.bash"'


class Site(Cluster):
    """The nodes of slurm.conf, an admin, and four users with certificates."""

    def join(self, role: str, name: str) -> None:
        token = self.berth("token", "create", "--role", role, "--name", name, "-o", "name").strip()
        self.berth("join", "--token", token, "--tls-dir", self.dir / f"tls-{name}")

    def shell(self, script: str) -> str:
        """What it prints as the admin. `as USER COMMAND...` is for the others."""
        switch = f'as() {{ USER=$1 BERTH_TLS_DIR={self.dir}/tls-$1 "${{@:2}}"; }}'
        return run(["bash", "-c", f"{FUNCTIONS}; {switch}; {script}"], self.dir, {**self.env, "PATH": f"{self.dir}/bin:{self.env['PATH']}"})


@contextlib.contextmanager
def site() -> Iterator[Site]:
    with tempfile.TemporaryDirectory(prefix="slurm-") as name, Site(directory=Path(name), env=environment(Path(name))) as cluster:
        cluster.berth("init", "tls")
        cluster.env["BERTH_TLS_DIR"] = f"{name}/tls/admin"
        cluster.start_masters({"policy": "learned", "tls_dir": cluster.dir / "tls"})
        for user in ("ada", "bob", "cyd", "dan"):
            cluster.join("submitter", user)
        hardware = {"cpus": 16, "memory": "32000MiB", "gpus": [{"model": "a100", "memory": "16GiB", "count": 4}]}
        for number in (1, 2):
            cluster.join("node", f"n{number}")
            cluster.start_agent(f"n{number}", {"address": f"127.0.0.1{number}", "tls_dir": cluster.dir / f"tls-n{number}", **hardware})
        cluster.await_agents()
        cluster.berth("slurm", "install", "bin")
        yield cluster


def main(words: list[str]) -> bool:
    """True if the answers differ."""
    # `plain` would replace the caller's name, which may be that of one of the users.
    os.environ["LOGNAME"] = "root"
    case, answers = f'. "{SITE}/case.sh"', HERE / "answers/teams.txt"
    if "--record" in words:
        switch = 'as() { USER=$1 setpriv --reuid "$1" --regid 100 --clear-groups "${@:2}"; }'
        answers.write_text("".join(plain(under_slurm(["bash", "-c", f'{FUNCTIONS}; {switch}; bash "{SITE}/set-up.sh" && {case}']))))
    with site() as cluster:
        (cluster.dir / "slurm.conf").write_text((HERE / "slurm.conf").read_text() + (SITE / "rules.conf").read_text())
        load = ["slurm", "import", "slurm.conf", "--accounts", SITE / "accounts.cfg", "--qos", SITE / "qos.txt"]
        cluster.berth(*load, "--apply")
        cluster.berth("config", "diff", "-", "--prune", stdin=cluster.berth(*load, "--site-file"))
        told = plain(cluster.shell(case))
    recorded = answers.read_text().splitlines(keepends=True)
    difference = list(difflib.unified_diff(recorded, told, "Slurm", "Berth", n=1))
    print(f"teams: {'differs' if difference else 'the same'} in {len(recorded)} lines\n{''.join(difference)}", end="")
    return bool(difference)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))

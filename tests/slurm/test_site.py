"""What depends on how a site has set its nodes up: hooks, login profiles and scratch space."""

import getpass
import os
import tempfile
import unittest
from pathlib import Path

from clusters import environment
from harness import Cluster, output, run, until

HOOK = """#!/bin/sh
{{ env; echo "JOBS=$(squeue -h -u "$SLURM_JOB_USER" -w "$SLURMD_NODENAME" -S i -o %i:%T | xargs)"
  scontrol show job "$SLURM_JOB_ID" | grep -Eo '(JobState|WorkDir)=[^ ]*'
  scancel 1; echo "CANCEL=$?"; }} > {0}/"$BERTH_HOOK-$SLURM_JOB_ID" 2> /dev/null
"""


class Site(unittest.TestCase):
    def setUp(self) -> None:
        home = tempfile.TemporaryDirectory(prefix="slurm-")
        self.addCleanup(home.cleanup)
        self.home = Path(home.name)
        self.cluster = Cluster(env=environment(self.home))
        self.addCleanup(self.cluster.close)
        self.cluster.berth("slurm", "install", self.home / "bin")

    def shell(self, script: str) -> list[str]:
        env = {**self.cluster.env, "PATH": f"{self.home}/bin:{self.cluster.env['PATH']}"}
        return output("bash", "-c", f"exec 2>&1; {script}", cwd=self.home, env=env, check=False).splitlines()

    def join(self, role: str, name: str) -> Path:
        token = self.cluster.berth("token", "create", "--role", role, "--name", name, "-o", "name").strip()
        self.cluster.berth("join", "--token", token, "--tls-dir", self.home / role)
        return self.home / role

    def told(self, name: str) -> dict[str, str]:
        return dict(line.split("=", 1) for line in (self.home / name).read_text().splitlines())

    def test_hooks_know_their_job_and_can_only_read(self) -> None:
        hook, cluster = self.home / "hook", self.cluster
        hook.write_text(HOOK.format(self.home))
        hook.chmod(0o755)
        run("berth", "init", self.home / "tls", env=cluster.env)
        cluster.env["BERTH_TLS_DIR"] = str(self.home / "tls/admin")
        cluster.start_masters({"tls_dir": self.home / "tls"})
        cluster.env["SLURM_CONF"] = "/site/slurm.conf"
        hooks = {"prolog": hook, "epilog": hook, "run_as": "agent"}
        cluster.start_nodes(1, cpus=4, gpus=[{"model": "a100", "memory": "16GiB"}], tls_dir=self.join("node", "n1"), hooks=hooks)
        cluster.env["BERTH_TLS_DIR"] = str(self.join("submitter", getpass.getuser()))
        self.shell("sbatch --wrap 'touch runs; sleep 600'")
        until("the first job runs", (self.home / "runs").exists)
        self.shell("""sbatch -W -G1 -t 5 --comment=note -o out-%j --wrap 'srun sh -c "exit 5"; exit 3'""")
        of_job = {"UID": str(os.getuid()), "COMMENT": "note", "GPUS": "0", "NODELIST": "n1", "PARTITION": "default", "STDOUT": f"{self.home}/out-2"}
        ends = {"EXIT_CODE": "768", "EXIT_CODE2": "3:0", "DERIVED_EC": "1280"}
        for name, state, more in (("prolog", "RUNNING", {}), ("epilog", "COMPLETING", ends)):
            told = self.told(f"{name}-2")
            expected = {f"SLURM_JOB_{key}": value for key, value in {**of_job, **more}.items()}
            expected.update(SLURM_SCRIPT_CONTEXT=f"{name}_slurmd", JOBS=f"1:RUNNING 2:{state}", JobState=state, WorkDir="(null)", CANCEL="1")
            self.assertEqual({key: told.get(key) for key in expected}, expected)
            self.assertEqual(told["SLURM_CONF"], "/site/slurm.conf")
            self.assertEqual(int(told["SLURM_JOB_END_TIME"]) - int(told["SLURM_JOB_START_TIME"]), 300)

    def test_a_script_gets_the_login_environment_beneath_its_own(self) -> None:
        profile = "echo welcome; export SITE=login PATH=/opt/site:$PATH\n"
        for name in (".profile", ".zprofile"):
            (self.home / name).write_text(profile)
        (self.home / "job").write_text('#!/bin/sh\necho ${SITE-none} $(echo "$PATH" | grep -c :/opt/site:) $(scontrol show hostlist a1,a2)\n')
        self.cluster.start_masters({})
        self.cluster.start_nodes(1)
        for option, said in (
            ("", "none 0"),
            ("--export=NIL", "none 0"),
            ("--export=NONE", "login 1"),
            ("--export=SITE=own", "own 1"),
            ("--export=ALL,A=1", "login 0"),
            ("--get-user-env", "login 0"),
        ):
            self.assertEqual(self.shell(f"sbatch -QW -o out {option} job; cat out"), [f"{said} a[1-2]"], option)

    def test_tmp_asks_for_scratch_space(self) -> None:
        self.cluster.start_masters({})
        self.cluster.start_nodes(1, scratch="1GiB")
        told = self.shell("sinfo -h -o %d; sbatch -QH --tmp=500 --wrap true; squeue -h -o %d; sbatch --tmp=2G --wrap true 2> /dev/null; echo $?")
        self.assertEqual(told, ["1024", "500M", "1"])

    def test_all_commands_know_the_hosts_of_a_task_under_berth_up(self) -> None:
        script = """
            host=$(srun -Q -N2 scontrol show hostnames | tail -1); echo $host
            sinfo -h -n $host -o %N
            scontrol show node $host | grep -Po 'NodeName=\\K\\S+'
            sbatch -QW -w $host -o out --wrap 'berth node $SLURMD_NODENAME -o name; srun -w $SLURMD_NODENAME printenv BERTH_NODE_NAME'; cat out
            sbatch -QH --wrap true; scontrol update JobId=3 ExcNodeList=$host; squeue -h -j 3 -o %x
            scontrol create PartitionName=one Nodes=$host; sinfo -h -p one -o %N
            berth run --set nodes=$host printenv BERTH_NODE_NAME 2> /dev/null
            echo 'scontrol show hostnames | grep -nx $SLURMD_NODENAME' > position
            sbatch -QW -N2 -o out --wrap 'sh position; srun sh position | sort'; cat out
            berth run --set nodes=$host sh -c 'echo $SLURMD_NODENAME $SLURM_JOB_NODELIST' 2> /dev/null
            berth drain $host -o name"""
        for flag, name in {"": "n2", "--name-by-address": "127.0.0.12"}.items():
            where = f"unset BERTH_ADDR; export BERTH_DIR={self.home}/{name}"
            self.addCleanup(self.shell, f"{where}; berth down")
            said = self.shell(f"{where}; berth up --masters 1 --agents 2 {flag}; {script}")
            positions = ["1:127.0.0.11", "1:127.0.0.11", "2:127.0.0.12", "127.0.0.12 127.0.0.12"]
            self.assertEqual(said[-13:], ["127.0.0.12", *[name] * 7, *positions, name], said)

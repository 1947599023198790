"""The import on a live cluster, and what only admins may do there."""

import unittest

from teams import site

NODES = "NodeName=n[1-2]\n"
FAILED = "sbatch: error: Batch job submission failed: "


class Admins(unittest.TestCase):
    def setUp(self) -> None:
        context = site()
        self.site = context.__enter__()
        self.addCleanup(context.__exit__, None, None, None)

    def load(self, conf: str, *flags: str) -> str:
        (self.site.dir / "slurm.conf").write_text(NODES + conf)
        return self.site.berth("slurm", "import", "slurm.conf", *flags)

    def says(self, script: str, *lines: str) -> None:
        told = self.site.shell(script)
        self.assertEqual(told.splitlines()[-len(lines) :], list(lines), told)

    def test_an_import_opens_nothing(self) -> None:
        conf = "PartitionName=open Nodes=ALL\nPartitionName=owned Nodes=ALL AllowAccounts=vision\n"
        self.assertIn("slurm.conf:3: AllowAccounts=vision closes partition owned", self.load(conf, "--apply"))
        for partition in ("", "-p default"):
            self.says(f"as ada sbatch {partition} --wrap true", FAILED + "No partition specified or system default partition")
        self.says("as ada sbatch -p other --wrap true; echo $?", "1")
        self.says("as ada scontrol update PartitionName=owned State=UP", "scontrol: error: Access/permission denied")
        self.says("as ada sbatch -p owned -A vision --wrap true", FAILED + "Required partition not available (inactive or drain)")
        self.says("sinfo -h -o '%P %a' | xargs", "open up owned inactive")
        self.load(conf, "--apply", "--accept-loss", "AllowAccounts")
        self.says("as ada sbatch --parsable -p owned -A vision --wrap true", "1")

    def test_an_import_keeps_what_it_does_not_name(self) -> None:
        self.site.berth("queue", "set", "other", "--default", "true")
        self.site.berth("queue", "set", "main", "--quota", "2")
        conf, before = "PartitionName=main Nodes=n1 Default=YES\n", self.site.berth("config", "export")
        (self.site.dir / "site.toml").write_text(self.load(conf, "--site-file"))
        self.site.berth("config", "check", "site.toml")
        self.assertEqual(self.site.berth("config", "export"), before)
        self.assertIn("still on the cluster: queue other", self.load(conf, "--apply"))
        after = self.site.berth("config", "export")
        self.assertIn("quota = 2", after)
        self.load(conf, "--apply")
        self.assertEqual(self.site.berth("config", "export"), after)
        self.says("sinfo -h -o %P | xargs", "main* other")
        self.says("scontrol delete PartitionName=main; sbatch --wrap true", FAILED + "No partition specified or system default partition")

    def test_users_neither_pass_the_queue_nor_lift_an_admins_hold(self) -> None:
        self.load("PartitionName=main Nodes=ALL Default=YES\n", "--apply")
        for raised in ("--nice=-1", "--priority=9"):
            self.says(f"as ada sbatch {raised} --wrap true", FAILED + "Invalid --nice value")
            self.says(f"as ada srun {raised} true; echo $?", "1")
        self.says("as ada sbatch --parsable -t 9 --wrap 'sleep 600'; is 1 RUNNING", "1")
        denied = "Access/permission denied for job "
        self.says("as ada scontrol update JobId=1 TimeLimit=10", denied + "1")
        self.says("scontrol requeuehold 1; is 1 PENDING; as ada scontrol release 1", denied + "1")
        self.says("as ada sbatch -Q -a 1-3 -b now+1day --wrap true; scontrol hold 2; as ada scontrol release 2_1", denied + "2_1")
        self.says("scontrol uhold 2; as ada scontrol release 2; echo $?; sbatch -Q --nice=-1 --wrap true; echo $?", "0", "0")

    def test_views_show_only_real_members(self) -> None:
        accounts = "echo $(as ada sacctmgr -ns list user ada format=account) / $(as ada sshare -nU -o account)"
        self.says(f"as ada sbatch -QW -A vision --wrap true; {accounts}", "/")
        for team, members in (("vision", "bob"), ("open", "*")):
            self.site.berth("team", "set", team, "--members", members)
        self.says(accounts, "open / open")
        self.site.berth("qos", "set", "high", "--priority", "50")
        self.says("as bob sbatch -Q -N2 --exclusive --wrap 'sleep 600'; is 2 RUNNING; as bob sbatch -Q -q high --nice=5 --wrap true; sprio -h -o '%o %Y %Q %N'", "vision 45 50 5")
        self.says("as ada sreport -nP user top user=bob end=now+2hours format=login,account", "bob|vision")
        self.assertIn("`berth team`", self.site.shell("sacctmgr -i add user ada account=vision"))
        settings = "scontrol show config | grep -E 'Enforce|ClusterName' | xargs; echo $PIPESTATUS"
        self.says(settings, "AccountingStorageEnforce = associations,limits,qos ClusterName = berth", "0")
        self.site.kill("m1")
        self.says(settings, "ClusterName = berth", "0")

    def test_jobs_name_the_sites_own_gpu_type(self) -> None:
        self.load("NodeName=n3 Gres=gpu:rtx4080s:1\nPartitionName=main Nodes=ALL Default=YES\nProlog=/bin/true\n", "--apply", "--nodes", "nodes")
        self.site.join("node", "n3")
        keys = {"tls_dir": self.site.dir / "tls-n3", "gpus": [{"model": "rtx4080super", "memory": "16GiB"}]}
        self.site.start_agent("n3", keys, (self.site.dir / "nodes/n3.toml").read_text())
        self.site.await_agents()
        self.says("sinfo -h -n n3 -o %G; sbatch -QW --gres=gpu:rtx4080s:1 --wrap true; sacct -nXP -o nodelist", "gpu:rtx4080s:1", "n3")

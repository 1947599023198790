"""One machine with a driver: `berth up`, `berth dev` and `berth doctor`, and a node whose control groups filter devices."""

import json
import os
import re
import unittest
from pathlib import Path

from cluster import PORTS, Person, Scenario
from harness import until
from tasks import DRIVER, GPUS, OPENS_GPUS

LIBRARIES = Path("/srv/driver")
GROUPS = Path("/run/groups" if os.path.isdir("/run/groups") else "/sys/fs/cgroup")


def with_driver(account, **env):
    if not LIBRARIES.exists():
        LIBRARIES.mkdir()
        for name in ("libnvidia-ml.so", "libnvidia-ml.so.1"):
            (LIBRARIES / name).symlink_to("/usr/lib/fake-nvml.so")
    person = Person(account, LD_LIBRARY_PATH=str(LIBRARIES), **{**DRIVER, **env})
    person.env["BERTH_DIR"] = f"/tmp/{account}-{person.dir.name}"
    return person


class Own(unittest.TestCase):
    def up(self, options=""):
        ada = with_driver("ada")
        self.addCleanup(ada, "berth down --purge")
        said = ada(f"umask 0; berth up {options} 2>&1")
        config = Path(ada.env["BERTH_DIR"]).glob("agent-*/config.toml")
        address = re.search(r"127\.0\.0\.1:\d+", next(config).read_text())[0]
        return ada, Person("bob", BERTH_ADDR=address), said

    def test_up_takes_the_real_gpus_unless_it_is_to_pretend(self):
        ada, _, said = self.up()
        self.assertIn("this machine's 2 GPUs (h100)", said)
        self.assertEqual(ada("berth run -g 2 printenv CUDA_VISIBLE_DEVICES"), "0,1")
        self.assertIn("4 simulated GPUs", self.up("--masters 1 --agents 1 --gpus-per-agent 4")[2])

    def test_dev_takes_the_real_gpus_and_admits_nobody_else(self):
        ada, address = with_driver("ada"), f"127.0.0.1:{next(PORTS)}"
        pid = ada(f"berth dev --port {address.split(':')[1]} > said 2>&1 & echo $!")
        self.addCleanup(ada, f"kill {pid}; while kill -0 {pid}; do sleep 0.1; done")
        until("the real GPUs", lambda: "this machine's 2 GPUs" in ada("cat said"))
        ada.env["BERTH_ADDR"] = address
        self.assertEqual(ada("berth run -g 1 id -un"), "ada")
        self.assertNotIn("ada\n", Person("bob", BERTH_ADDR=address).fails("berth --timeout 2s run id -un"))

    def test_another_account_gets_nothing(self):
        ada, bob, _ = self.up()
        ada.run("echo x > $BERTH_CHECKPOINT_DIR/f", checkpoint={"dir": "saved"})
        for line in ("run touch /tmp/entered", "jobs --all", "logs 1"):
            bob.fails(f"berth --timeout 2s {line}")
        self.assertFalse(os.path.exists("/tmp/entered"))
        self.assertIn("Permission denied", bob.fails(f"ls {ada.env['BERTH_DIR']}"))
        self.assertEqual(ada("stat -c %a saved/*"), "700")

    def test_who_is_invited_gets_in(self):
        ada, bob, _ = self.up("--invite bob")
        self.assertEqual(bob("cd /tmp; berth run id -un"), "ada")
        said = ada("berth down; CUDA_VISIBLE_DEVICES=1 berth up 2>&1")
        self.assertRegex(said, "CUDA_VISIBLE_DEVICES is ignored.*\n.*bob may submit")
        ada("berth down; berth up --invite ''")
        bob.fails("berth --timeout 2s jobs")

    def test_the_doctor_names_a_fabric_that_is_not_up(self):
        scenario = Path("/srv/fabric.toml")
        scenario.write_text(Path(DRIVER["FAKE_NVML_SCENARIO"]).read_text() + "values.fabric_state = 2\n")
        ada = with_driver("ada", FAKE_NVML_SCENARIO=str(scenario))
        self.assertRegex(ada.fails("berth doctor --local"), r"error +this machine: fabric")
        self.addCleanup(ada, "berth down --purge")
        ada("berth up")
        until("the node's fault", lambda: "fabric" in ada.tries("berth nodes; berth node n1").stdout)


class Filtered(Scenario):
    @classmethod
    def setUpClass(cls):
        group = GROUPS / f"berth-people-{os.urandom(4).hex()}"
        remove = f"find {group} -depth -type d -delete"
        cls.addClassCleanup(until, "the group's end", lambda: Person("root").tries(remove).returncode == 0)
        cls.begin()
        cls.cluster.agent("n1", f'{GPUS}isolation.cgroup = "{group}"', **DRIVER)

    def test_a_job_opens_its_own_gpus_and_numbers_them_from_0(self):
        said = f"{OPENS_GPUS}; echo $CUDA_VISIBLE_DEVICES"
        job = self.bob.start(f"{said}; echo ready; sleep 600", gpus=1)
        self.assertEqual(self.bob(f"berth logs {job}"), "gpu0\n0\nready")
        self.assertEqual(self.bob(f"berth run --job {job} sh -c '{said}'"), "gpu0\n0")
        self.assertEqual(self.ada.run(said, gpus=1), "gpu1\n0")
        self.assertIn("Operation not permitted", self.ada.refused("head -c1 /dev/nvidia0", gpus=1))

    def test_workers_on_one_node_open_the_gpus_of_each_other(self):
        self.ada.run(f"({OPENS_GPUS}; echo $CUDA_VISIBLE_DEVICES) > $RANK", gpus=1, workers=2)
        self.assertEqual(self.ada("cat 0 1").split(), ["gpu0", "gpu1", "0", "gpu0", "gpu1", "1"])

    def test_the_doctor_tries_a_part_of_the_node(self):
        findings = json.loads(self.ada.tries("berth doctor -o json").stdout)["findings"]
        checks = {finding["check"]: finding for finding in findings}
        self.assertIn("GPUs of a job", checks)
        self.assertEqual(checks["masters"]["verdict"], "ok")

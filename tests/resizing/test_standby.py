"""Standbys under real daemons. `Quick` has a made-up library; `Long` has the frameworks, for `make test-long`."""

import json
import re
import signal
import subprocess
import sys
import unittest
from pathlib import Path

from cluster import ROOT, Cluster, send
from harness import until

PROGRAMS = ROOT / "tests/resizing/programs"
LIBRARIES = {
    "heavy": "import os, time\nwhile time.process_time() < 1.1: pass\nPID = os.getpid()\nHOME = os.environ.get('HEAVY_HOME')\nVERSION = 1\nprint('heavy is imported')",
    "ranked": "import os\nRANK = os.environ['BERTH_ATTEMPT']",
    "probing": "import os\nos.system('true')",
    "opening": "try:\n    open('/dev/nvidia-of-a-test')\nexcept OSError:\n    pass",
    "chatty": "import logging\nlogging.debug('this gives the root logger a handler')",
    "threaded": "import threading\nTHREAD = threading.Thread(target=threading.Event().wait, daemon=True)\nTHREAD.start()",
}
PROGRAM = """
import json, logging, os, signal, sys, time
import berth, heavy, ranked, threaded
signal.signal(signal.SIGTERM, lambda *_: (print("asked", flush=True), time.sleep(0.3), print("saved", flush=True), sys.exit(0)))
signal.signal(signal.SIGUSR1, lambda *_: 1 / 0)
task = berth.init()
facts = {"warm": heavy.PID != os.getpid(), "attempt": ranked.RANK, "thread": threaded.THREAD.is_alive(), "home": heavy.HOME,
         "version": heavy.VERSION, "argv": sys.argv[2:], "name": __name__, "pid": os.getpid(), "own": 1}
with open(f"{sys.argv[1]}{task.attempt}", "w") as file:
    json.dump(facts, file)
for step in range(10**6):
    task.progress(step)
    time.sleep(0.05)
"""


class Quick(unittest.TestCase):
    def setUp(self):
        self.cluster = self.enterContext(Cluster(gpus=1))
        venv = self.cluster.dir / "venv"
        subprocess.run([sys.executable, "-m", "venv", "--without-pip", venv], check=True)
        self.packages = next(venv.glob("lib/*/site-packages"))
        for name, text in LIBRARIES.items():
            (self.packages / f"{name}.py").write_text(text)
        self.program = self.cluster.dir / "train.py"
        self.program.write_text(PROGRAM)
        command = f"export HEAVY_HOME=$(cat {self.cluster.dir}/home); {venv}/bin/python {self.program} {{out}} 'a b' | cat"
        (self.cluster.dir / "home").write_text("one")
        env = {"BERTH_STANDBY_PACKAGES": ",".join(LIBRARIES)}
        self.job = self.cluster.submit(f"set -o pipefail; {command}", checkpoint={"grace": "0s"}, restart={"max_restarts": 0}, env=env)
        self.attempt, self.size = 0, 1
        self.assertFalse(self.next()["warm"])

    def next(self):
        self.attempt += 1
        file = Path(f"{self.job.work}/out{self.attempt}")
        try:
            until("the next attempt", lambda: file.exists() and file.read_text().endswith("}"), 60)
        except AssertionError:
            self.fail(self.job.story())
        until("its steps", lambda: "job.running" in self.job.events().splitlines()[-1] and (self.job.details()["progress"] or {}).get("step", 0) > 5)
        return json.loads(file.read_text())

    def restart(self):
        self.size = 3 - self.size
        self.job.scale(self.size)
        return self.next()

    def warm_up(self):
        """A cold start tells a new recipe, and the job may move on before its node has heard of it."""
        self.assertTrue(any(self.restart()["warm"] for _ in range(5)), self.job.story())

    def test_a_copy_is_the_program_in_all_that_it_can_see(self):
        facts = self.restart()
        wanted = {"warm": True, "attempt": "2", "thread": True, "home": "one", "argv": ["a b"], "name": "__main__"}
        self.assertEqual({name: facts[name] for name in wanted}, wanted, self.job.story())
        self.assertIn("not ranked, since its import reads BERTH_ATTEMPT", self.job.logs())
        self.assertEqual(self.job.logs().count("heavy is imported"), 1)
        self.assertIn(b"train.py\0", Path(f"/proc/{facts['pid']}/cmdline").read_bytes())
        facts = self.restart()
        self.assertEqual(re.findall("asked|saved", self.job.logs("--attempt", 2)), ["asked", "saved"], "one signal, before cat's")
        send(signal.SIGUSR1, facts["pid"])
        facts = self.next()
        self.assertIn("task 0 exited 1", self.job.events())
        self.assertRegex(self.job.logs("--attempt", 3), r'call last\):\n  File ".*train.py"')
        self.assertIn("a failure after a warm start is not counted", self.job.events())
        self.assertFalse(facts["warm"])
        self.job.cancel()
        until("nothing is left", lambda: subprocess.run(["pgrep", "-f", f"{self.cluster.dir}/venv"], capture_output=True, check=False).returncode)

    def test_imports_that_could_go_otherwise_are_left_to_the_program(self):
        for lines, said in (
            ("import probing", "imported heavy; not probing, since its import runs a program"),
            ("import opening", "imported heavy; not opening, since its import asks for GPUs"),
            ("import threaded", "imported heavy; not threaded, since its import starts a thread"),
            ("logging.basicConfig(level='INFO'); import chatty; logging.info('kept')", "imported heavy\nINFO:root:kept"),
        ):
            self.program.write_text(PROGRAM.replace("heavy, ranked", f"heavy\n{lines}\nimport ranked"))
            self.warm_up()
            self.assertIn(said, self.job.logs())

    def test_nothing_is_run_stale(self):
        self.warm_up()
        (self.packages / "heavy.py").write_text(LIBRARIES["heavy"].replace("VERSION = 1", "VERSION = 22"))
        self.assertEqual(self.restart()["version"], 22)
        self.assertIn("heavy.py has changed", self.job.logs())
        self.warm_up()
        self.program.write_text(PROGRAM.replace('"own": 1', '"own": 2'))
        self.assertEqual(self.restart()["own"], 2)
        self.assertIn("train.py has changed", self.job.logs())
        self.warm_up()
        (self.cluster.dir / "home").write_text("two")
        self.assertEqual(self.restart()["home"], "two")
        self.assertIn("HEAVY_HOME is not what it was", self.job.logs())


class Long(unittest.TestCase):
    def test_launchers_start_from_standbys(self):
        for name in ("torchrun", "accelerate", "lightning", "transformers"):
            with self.subTest(name), Cluster() as cluster:
                text = (ROOT / "examples" / name / "job.toml").read_text()
                launcher, command, watch = (re.search(f'{key} = "(.*)"', text)[1] for key in ("launcher", "command", "checkpoint.watch"))
                command = command.replace("train.py", f"{ROOT}/examples/{name}/train.py" + " --nodes 1" * (name == "lightning"))
                # Accelerate would call the device `cpu:0`, onto which `torch.load` cannot load.
                env = {"STEPS": "200", "PAUSE": "0.1", "ACCELERATE_USE_CPU": "true", "ACCELERATE_TORCH_DEVICE": "cpu"}
                job = cluster.submit(command, launcher=launcher, gpus=2, checkpoint={"watch": watch}, env=env)
                job.until("a checkpoint", lambda job=job: job.details()["checkpoints"])
                cluster.berth("drain", job.details()["current_attempt"]["tasks"][0]["node"], "--evict")
                self.assertGreater(job.wait()["past_attempts"][-1]["resumed_step"], 0)
                self.assertEqual(job.logs().count("train.py starts from a standby"), 2, job.story())
                self.assertNotIn("starts cold", job.logs())

    def test_gradients_are_compressed(self):
        sent = {}
        with Cluster() as cluster:
            for kind in ("", "fp16", "bf16", "powersgd"):
                keys = {"gradient_compression": kind} if kind else {}
                job = cluster.submit(f"python {PROGRAMS}/ddp.py {{log}} {{out}} 15 0", workers=2, env={"WIDTH": "500"}, **keys)
                job.wait()
                sent[kind] = int(re.search(r"sent (\d+) bytes, loss 0\.\d", job.logs())[1])
        self.assertAlmostEqual(sent["fp16"] / sent[""], 0.5, 1)
        self.assertAlmostEqual(sent["bf16"] / sent[""], 0.5, 1)
        self.assertLess(sent["powersgd"] / sent[""], 0.05)

"""Jobs as objects, and the commands that watch them, on the cluster in BERTH_ADDR. `tests/tests/system/python.rs` runs this."""

from __future__ import annotations

import contextlib
import csv
import math
import os
import pickle
import pty
import subprocess
import sys
import tempfile
import unittest
import urllib.request
from pathlib import Path

import berth

TRAINING = """
import berth, os
task = berth.init()
for step in range(1, 1001):
    task.progress(step, loss=float(os.environ["LR"]) / step)
task.progress(1000, **{"val/accuracy": 0.75, "diverged": float("inf"), "LR": 0})
print("done with", os.environ["LR"])
open("model", "w").write(os.environ["LR"])
"""
BERTH = os.environ["BERTH_CLI"]


class ObjectsTest(unittest.TestCase):
    def setUp(self):
        self.client = berth.Client()
        scratch = tempfile.TemporaryDirectory()
        self.addCleanup(scratch.cleanup)
        self.addCleanup(os.chdir, os.getcwd())
        os.chdir(scratch.name)

    def test_a_sweep_with_an_upload_keeps_its_figures(self):
        Path("train.py").write_text(TRAINING)
        keys = {"command": [sys.executable, "train.py"], "upload": ".", "download": ["model"], "name": "=1+1"}
        sweep = self.client.start({**keys, "env_from_submitter": ["PYTHONPATH"], "parameters": {"LR": range(1, 3)}})
        self.assertEqual(sweep.wait(check=True)["state"], "completed")
        rows = [(row["LR"], row["loss"], row["val/accuracy"], row["figures.LR"]) for row in sweep.results()]
        self.assertEqual(rows, [("1", 0.001, 0.75, 0), ("2", 0.002, 0.75, 0)])
        job = sweep.elements()[1]
        curves = job.metrics()
        self.assertTrue(64 <= len(curves["loss"]) <= 256 and math.isnan(curves["diverged"][1000]), curves)
        self.assertTrue(all(math.isclose(value, 2 / step, rel_tol=1e-12) for step, value in curves["loss"].items()))
        self.assertEqual((job.logs(), list(job.follow())), ("done with 2\n", ["done with 2\n"]))
        self.assertEqual((job.fetch("out") / "model").read_text(), "2")
        self.assertIs(type(pickle.loads(pickle.dumps(job))), str)

        table = subprocess.check_output([BERTH, "jobs", "--array", sweep], text=True)
        self.assertRegex(table, r"(?s)val/accuracy.*LR=2.*0\.7500|LR.*val/accuracy.*0\.7500")
        sheet = subprocess.check_output([BERTH, "jobs", "--array", sweep, "-o", "csv"], text=True)
        cells = {(row["name"], row["parameters.LR"], row["figures.loss"]) for row in csv.DictReader(sheet.splitlines())}
        self.assertEqual(cells, {("'=1+1", "1", "0.001"), ("'=1+1", "2", "0.002")})

    def test_a_workflow_is_waited_for_and_cancelled(self):
        jobs = {"a": {"command": "exit 3"}, "b": {"command": "sleep 600"}, "c": {"command": "true", "after": ["b"]}}
        workflow = self.client.submit_workflow({"jobs": jobs, "restart": {"max_restarts": 0}})
        with self.assertRaisesRegex(berth.JobError, "exited 3"):
            workflow["a"].wait(check=True)
        self.assertEqual(subprocess.run([BERTH, "wait", workflow["a"]], capture_output=True, check=False).returncode, 3)
        with self.assertRaises(TimeoutError):
            workflow.wait(timeout=0.2)
        workflow.cancel()
        states = {key: job["state"] for key, job in workflow.wait().items()}
        self.assertEqual(states, {"a": "failed", "b": "cancelled", "c": "cancelled"})
        for call in (berth.Job.wait, berth.Job.logs, berth.Job.metrics):
            with self.assertRaisesRegex(berth.BerthError, "987654"):
                call(self.client.get(987654))

    def test_a_service_is_asked_at_its_address(self):
        gateway = subprocess.Popen([BERTH, "gateway", "--listen", "127.0.0.1:0"], stderr=subprocess.DEVNULL)
        self.addCleanup(gateway.wait)
        self.addCleanup(gateway.terminate)
        Path("index.html").write_text("served")
        service = self.client.start({"kind": "service", "command": f"exec {sys.executable} -m http.server $BERTH_PORT"})
        self.addCleanup(service.cancel)
        self.assertEqual(service.wait()["service"]["ready"], 1)
        with urllib.request.urlopen(service.url() + "/") as answer:
            self.assertEqual(answer.read(), b"served")

    def test_top_shows_why_and_logs_and_cancels(self):
        job = self.client.start({"name": "watched", "command": "echo line-$((6 * 7)); exec sleep 600", "gpus": 1})
        outer, inner = pty.openpty()
        with subprocess.Popen([BERTH, "top"], stdin=inner, stdout=inner) as top, contextlib.ExitStack() as stack:
            stack.callback(os.close, outer)
            stack.callback(top.kill)
            os.close(inner)
            for keys, wanted in (("", "RANK"), ("w", "runs on"), ("l", "line-42"), ("c", "cancel job"), ("y", "cancelled")):
                os.write(outer, keys.encode())
                screens = b""
                while wanted.encode() not in screens:
                    screens += os.read(outer, 65536)
                    self.assertLess(screens.count(b"\x1b[H"), 60, screens[-2000:].decode(errors="replace"))
            self.assertEqual(job.wait()["state"], "cancelled")
            os.write(outer, b"q")
            self.assertEqual(top.wait(), 0)

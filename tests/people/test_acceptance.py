"""`berth doctor --acceptance` with real PyTorch and stand-ins for CUDA and NVML, on a healthy node and with each fault."""

import json
import sys
import threading
import unittest
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from cluster import Cluster
from tasks import GPUS

HERE = Path(__file__).resolve().parent
ROOT = Path("/srv/stand-in")
#: Each fault's check, and what it says.
FAULTS = {
    "first gpu": ("CUDA's device", "rank 1 computes on a GPU that it was not allocated"),
    "no utilisation": ("utilisation under load", "a working GPU shows 0 %"),
    "no memory": ("GPU memory under load", "adds 0 MiB"),
    "never idle": ("idleness", "without work shows 100 %"),
    "timing": ("step times on CUDA", "the Python hooks measure 0 ms"),
    "crash": ("acceptance test", 'failed in the phase "first_works"'),
    "hot wait": ("power of a waiting GPU", "100 % at 600 W"),
    "leak": ("GPU memory after the job", "still in use"),
    "poisoned": ("after a bad index", "the next job cannot compute"),
}
#: Checks that the same fault fails, or keeps from running.
ALSO = {
    "timing": ["step times under FSDP"],
    "leak": ["acceptance test", "after running out of memory", "after a bad index", "after a leftover process"],
    "poisoned": ["acceptance test", "after a leftover process"],
}
NODES = {f"n{number}": fault for number, fault in enumerate(["", "one gpu", *FAULTS], 1)}


def scenario(node, fault):
    ranks = [json.loads(file.read_text()) for file in node.glob("rank-?")]
    text = ""
    for gpu in range(1 if fault == "one gpu" else 2):
        own = [rank for rank in ranks if rank["gpu"] == gpu]
        live = [rank for rank in own if Path(f"/proc/{rank['pid']}").exists()]
        doing = {rank["activity"] for rank in live}
        is_busy = bool(doing - {"idle"} or (live and fault == "never idle")) and fault != "no utilisation"
        watts = 600 if "working" in doing or ("waiting" in doing and fault == "hot wait") else 120
        used = 0 if fault == "no memory" else sum(rank["bytes"] for rank in (own if fault == "leak" else live))
        values = f"gpu_util = {100 * is_busy}, mem_util = 0, power_mw = {watts}000, mem_used = {used}"
        text += f"[[gpu]]\nvalues = {{ {values} }}\n"
        text += "".join(f"[[gpu.process]]\npid = {rank['pid']}\nmemory = {rank['bytes']}\n" for rank in live)
    return text


def play():
    for name, fault in NODES.items():
        file, text = ROOT / name / "gpus.toml", scenario(ROOT / name, fault)
        if not file.exists() or file.read_text() != text:
            file.with_suffix(".new").write_text(text)
            file.with_suffix(".new").replace(file)


class Acceptance(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        (ROOT / "bin").mkdir(parents=True)
        python = (HERE.parents[1] / ".deps/frameworks/training").resolve() / "bin/python3"
        for name, program in {
            "python3": f"{python} {HERE}/stand_in_cuda.py",
            "berth-agent": f"env FAKE_NVML_SCENARIO={ROOT}/$BERTH_NODE_NAME/gpus.toml /usr/bin/berth-agent",
        }.items():
            (ROOT / "bin" / name).write_text(f'#!/bin/sh\nexec {program} "$@"\n')
            (ROOT / "bin" / name).chmod(0o755)
        library = Path("/usr/lib/libnvidia-ml.so.1")
        library.symlink_to("fake-nvml.so")
        cls.addClassCleanup(library.unlink)
        for name, fault in NODES.items():
            (ROOT / name).mkdir()
            (ROOT / name).chmod(0o777)
            (ROOT / name / "fault").write_text(fault)
        play()
        done = threading.Event()
        cls.addClassCleanup(done.set)
        threading.Thread(target=lambda: [play() for _ in iter(lambda: done.wait(0.3), True)], daemon=True).start()
        cls.cluster = Cluster()
        cls.addClassCleanup(cls.cluster.close)
        for name in NODES:
            cls.cluster.agent(name, GPUS, FAKE_NVML_SCENARIO=str(ROOT / name / "gpus.toml"))
        cls.ada = cls.cluster.person("ada")
        cls.ada.patience = 400
        cls.ada.env["VIRTUAL_ENV"] = str(ROOT)
        with ThreadPoolExecutor(3) as pool:
            runs = pool.map(lambda name: cls.ada.tries(f"berth doctor {name} --acceptance {name}.json -o json"), NODES)
            cls.runs = dict(zip(NODES, runs))

    def findings(self, run):
        self.assertTrue(run.stdout, run)
        return [(one["check"], one["verdict"], one["finding"]) for one in json.loads(run.stdout)["findings"]]

    def test_a_healthy_node_passes_with_two_gpus_and_with_one(self):
        for run in (self.runs["n1"], self.runs["n2"]):
            self.assertEqual([verdict for _, verdict, _ in self.findings(run)], 13 * ["ok"], run)
            self.assertEqual(run.returncode, 0)

    def test_each_fault_is_named_and_again_when_its_report_is_replayed(self):
        for name, fault in list(NODES.items())[2:]:
            check, text = FAULTS[fault]
            for run in (self.runs[name], self.ada.tries(f"berth doctor --replay {name}.json -o json")):
                with self.subTest(fault):
                    found = [finding for finding in self.findings(run) if finding[1] != "ok"]
                    self.assertTrue(any(one[:2] == (check, "fault") and text in one[2] for one in found), run)
                    # Several checks need to see the load on the right GPU.
                    others = {one[0] for one in found} - {check, *ALSO.get(fault, ())}
                    self.assertTrue(fault in ("first gpu", "no utilisation") or not others, found)
                    self.assertEqual(run.returncode, 1)

    def test_reports_have_the_hardware_and_no_names(self):
        for name, fault in NODES.items():
            text = (self.ada.dir / f"{name}.json").read_text()
            self.assertEqual(len(json.loads(text)["gpus"]), 1 if fault == "one gpu" else 2, text)
            for private in ("fa4e", "ada", "/srv", f'"{name}"', "illegal memory"):
                self.assertNotIn(private, text)

    def test_without_pytorch_nothing_is_accepted(self):
        run = self.ada.tries(f"VIRTUAL_ENV={sys.base_prefix} berth doctor n1 --acceptance none.json")
        self.assertEqual(run.returncode, 1, run)
        self.assertIn("no suitable PyTorch", run.stdout)

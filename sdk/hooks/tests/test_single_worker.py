"""Hooks for old versions of frameworks, on stand-ins that read the rank variables where those versions do."""

from __future__ import annotations

import subprocess
import sys
import tempfile
import unittest
from pathlib import Path

from berth_hooks.single_worker import RANK_VARIABLES

MODULES = {
    "ultralytics/__init__.py": "import ultralytics.utils",
    "ultralytics/utils.py": "RANK = int(os.getenv('RANK', -1))",
    "ultralytics/engine/trainer.py": "from ultralytics.utils import RANK\nclass BaseTrainer:\n def train(self): return RANK, os.getenv('LOCAL_RANK')",
    "transformers/__init__.py": "__version__ = '4.52.4'",
    "transformers/modeling_utils.py": "class PreTrainedModel:\n @classmethod\n def from_pretrained(cls, **_): return os.getenv('WORLD_SIZE')",
}
PROGRAM = """
import os, berth_hooks.single_worker
berth_hooks.single_worker.install()
from ultralytics.engine.trainer import BaseTrainer
from transformers.modeling_utils import PreTrainedModel as Model
print(*BaseTrainer().train(), Model.from_pretrained(device_map="auto"), Model.from_pretrained(tp_plan="auto"), os.environ["RANK"])
"""


class OldFrameworks(unittest.TestCase):
    def test_they_see_the_ranks_of_a_launcher_and_not_those_of_a_single_worker(self) -> None:
        with tempfile.TemporaryDirectory() as root:
            for name, text in MODULES.items():
                Path(root, name).parent.mkdir(parents=True, exist_ok=True)
                Path(root, name).write_text(f"import os\n{text}\n")
            for launcher, expected in (({}, "-1 None None 1 0"), ({"TORCHELASTIC_RUN_ID": "1"}, "0 0 1 1 0")):
                env = {"PYTHONPATH": str(Path(__file__).resolve().parents[1]), **RANK_VARIABLES, **launcher}
                printed = subprocess.check_output([sys.executable, "-BSc", PROGRAM], cwd=root, env=env, text=True, timeout=120)
                self.assertEqual(printed.strip(), expected)

"""Which imports a standby may make for a program."""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
import unittest
from pathlib import Path

FILES = {
    "site-packages/torch.py": "nn = 1",
    "site-packages/numpy.py": "",
    "site-packages/unknown.py": "",
    "quiet/__init__.py": "from . import inner",
    "quiet/inner.py": "'Text.'\nSIZE = 1\nimport numpy\ndef build(size=SIZE): pass",
    "prepares.py": "import os\nos.environ['A'] = '1'",
}
TELL = "\nfrom berth.preamble import Preamble\nfound = Preamble()\nprint(*(name for name, _ in found.imports), '|', found.end)"


class PreambleTest(unittest.TestCase):
    def test_it_ends_where_something_could_prepare_a_library(self) -> None:
        with tempfile.TemporaryDirectory() as folder:
            for name, text in FILES.items():
                Path(folder, name).parent.mkdir(exist_ok=True)
                Path(folder, name).write_text(text)
            env = {**os.environ, "PYTHONPATH": f"{Path(__file__).absolute().parents[1]}:{folder}/site-packages"}
            for text, expected in (
                ("import quiet\nfrom torch import nn", "numpy torch | line 4 of train.py"),
                ("import logging\nlogging.basicConfig()\nimport torch", "logging | line 2 of train.py"),
                ("import numpy, prepares, torch", "numpy os | line 2 of prepares.py"),
                ("def late(a=print(end='')): pass\nimport torch", "| line 1 of train.py"),
                ("import numpy, unknown, torch", "numpy | the import of unknown, which is not in BERTH_STANDBY_PACKAGES"),
            ):
                Path(folder, "train.py").write_text(text + TELL)
                self.assertEqual(subprocess.check_output([sys.executable, "-B", "train.py"], cwd=folder, env=env, text=True).strip(), expected)

import os
import subprocess
import sys
import tempfile
import unittest
from pathlib import Path

HERE = Path(__file__).resolve().parent
FAILING = """import unittest
class Sum(unittest.TestCase):
    def test_sum(self):
        self.assertEqual(1, 2)
"""
NEXTEST = """        FAIL [   0.004s] ( 3/20) berth-core queue::orders
    thread 'queue::orders' (71) panicked at core/src/queue.rs:9:5:
    assertion failed: sorted
     Summary [   0.104s] 20 tests run: 19 passed, 1 failed
        FAIL [   0.004s] ( 3/20) berth-core queue::orders
"""


class Failures(unittest.TestCase):
    def test_failed_tests_are_repeated_at_the_end(self) -> None:
        with tempfile.TemporaryDirectory() as scratch:
            Path(scratch, "test_sum.py").write_text(FAILING)
            Path(scratch, "nextest").write_text(NEXTEST)
            Path(scratch, "Makefile").write_text(f"python:; '{sys.executable}' '{HERE}/parallel.py' .\nrust:; cat nextest; false\nlast:;\n")
            words = [str(HERE / "phases"), "all", "python", "rust", "last"]
            run = subprocess.run(words, cwd=scratch, env={"PATH": os.environ["PATH"]}, capture_output=True, text=True, timeout=60, check=False)
        python, *others = run.stdout.splitlines()[-4:]
        self.assertEqual(run.returncode, 1)
        self.assertRegex(python, r"^failed: test_sum .* test_sum.py:4: AssertionError: 1 != 2$")
        rust = ["failed: berth-core queue::orders (FAIL)", "failed:  at core/src/queue.rs:9:5: assertion failed: sorted"]
        self.assertEqual(others, [*rust, "failed: make python rust"])

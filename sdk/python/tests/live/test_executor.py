"""Functions on the cluster in BERTH_ADDR. `tests/tests/system/python.rs` runs this."""

from __future__ import annotations

import concurrent.futures
import os
import shutil
import subprocess
import sys
import tempfile
import threading
import time
import unittest
from pathlib import Path

import berth

EXAMPLE = Path(__file__).parents[4] / "examples/notebook/squares.py"
INTERRUPTED = """
import berth, multiprocessing, time
def square(number):
    return number * number
def pooled():
    with multiprocessing.get_context("fork").Pool(1) as pool:
        return pool.map(square, [2])
executor = berth.Executor()
print(executor.submit(pooled).result())
long = executor.submit(time.sleep, 600)
while long.job is None:
    time.sleep(0.05)
print(long.job)
raise KeyboardInterrupt
"""


def submitted(future):
    while future.job is None and not future.done():
        time.sleep(0.05)


class ExecutorTest(unittest.TestCase):
    def test_a_result_is_read_by_the_id_of_its_job(self):
        client = berth.Client()
        with berth.Executor() as executor:
            good, bad = executor.submit(pow, 2, 5), executor.submit(int, "x")
        self.assertEqual(client.get(str(good.job)).result(), 32)
        self.assertEqual(client.get(good.job.partition("_")[0]).result(), 32)
        self.assertRaisesRegex(ValueError, "invalid literal", client.get(str(bad.job)).result)
        self.assertRaisesRegex(ValueError, "from 0 to 0", good.job.result, call=1)
        self.assertRaisesRegex(berth.JobError, "has no result", client.start({"command": "true"}).result)

    def test_modules_that_the_function_imports_are_those_of_the_submission(self):
        def late():
            from late_package import first

            return first.value()

        with tempfile.TemporaryDirectory() as folder, berth.Executor(hold=True) as executor:
            sys.path.append(folder)
            self.addCleanup(sys.path.remove, folder)
            package = Path(folder, "late_package")
            package.mkdir()
            (package / "first.py").write_text("def value():\n    from .second import VALUE\n    return VALUE")
            (package / "second.py").write_text("VALUE = 'submitted'")
            future = executor.submit(late)
            submitted(future)
            (package / "second.py").write_text("VALUE = 'edited'")
            berth.Client().command.text("release", future.job.partition("_")[0])
            self.assertEqual(future.result(), "submitted")

    def test_the_example_has_99_results_and_one_exception(self):
        said = subprocess.check_output([sys.executable, EXAMPLE], text=True)
        self.assertIn(f"99 results, which add up to {sum(x * x for x in range(100)) - 169}\n", said)
        self.assertIn("ValueError('13 is unlucky')", said)

    def test_a_call_has_its_gpu_its_directory_and_its_job(self):
        def work(offset):
            berth.init().progress(1, offset=offset)
            print("at work")
            return os.environ["BERTH_GPUS"], os.getcwd()

        with berth.Executor(gpus=1) as executor:
            future = executor.submit(work, offset=5)
            gpus, directory = future.result()
        self.assertTrue(gpus.isdigit(), gpus)
        self.assertEqual((directory, future.job.logs()), (os.getcwd(), "at work\n"))
        self.assertEqual(future.job.metrics(), {"offset": {1: 5.0}})

    def test_every_way_to_fail_ends_in_an_exception_that_says_why(self):
        class Stubborn(Exception):
            def __init__(self, one, other):
                super().__init__(f"{one} and {other}")

        def stubborn():
            raise Stubborn("this", "that")

        with berth.Executor() as executor:
            cases = [
                (executor.submit(int, "x"), ValueError, "invalid literal"),
                (executor.submit(sys.exit, 4), SystemExit, "4"),
                (executor.submit(os.abort), berth.JobError, "without a result.*signal 6"),
                (executor.submit(lambda: threading.Lock()), TypeError, "cannot pickle"),
                (executor.submit(stubborn), berth.JobError, "Stubborn: this and that"),
            ]
        with berth.Executor(gpus=999) as executor:
            cases.append((executor.submit(abs, 1), berth.BerthError, "gpus"))
        for future, kind, words in cases:
            with self.assertRaisesRegex(kind, words):
                future.result()
        self.assertIn("Traceback", str(cases[0][0].exception().__cause__))

    def test_calls_behind_a_long_or_a_dying_one_are_made_once(self):
        with tempfile.NamedTemporaryFile("r") as made, berth.Executor() as executor:
            name = made.name

            def work(number):
                with open(name, "a") as file:
                    file.write(f"{number}\n")
                time.sleep(2.5 * (number == 3))
                return os._exit(9) if number == 9 else number

            results = list(executor.map(work, range(12), return_exceptions=True))
            self.assertIsInstance(results.pop(9), berth.JobError)
            self.assertEqual(results, [*range(9), 10, 11])
            self.assertEqual(sorted(map(int, made)), list(range(12)))

    def test_at_most_max_workers_run_and_a_cancelled_call_ends_its_job(self):
        def span():
            began = time.time()
            time.sleep(0.3)
            return began, time.time()

        with berth.Executor(max_workers=1) as executor:
            futures = [executor.submit(span), executor.submit(span), executor.submit(time.sleep, 600)]
            first, second = sorted(future.result() for future in futures[:2])
            self.assertLess(first[1], second[0])
            submitted(futures[2])
            self.assertTrue(futures[2].cancel())
            self.assertEqual(len(concurrent.futures.wait(futures).done), 3)
        self.assertEqual(futures[2].job.wait()["state"], "cancelled")

    def test_a_free_place_is_used_while_an_earlier_call_runs(self):
        with berth.Executor(max_workers=2) as executor:
            long = executor.submit(time.sleep, 600)
            submitted(long)
            self.assertEqual(executor.submit(abs, -1).result(), 1)
            long.cancel()

    def test_calls_that_share_a_job_share_no_state(self):
        seen = []
        with berth.Executor() as executor:
            lengths = executor.map(lambda number: seen.append(number) or len(seen), range(6), chunksize=3)
            self.assertEqual(list(lengths), [1] * 6)

    def test_a_script_has_a_pool_in_its_call_and_leaves_no_job_when_interrupted(self):
        done = subprocess.run([sys.executable, "-c", INTERRUPTED], capture_output=True, text=True, check=False)
        squares, job = done.stdout.splitlines()
        self.assertEqual((squares, berth.Client().get(job).wait()["state"]), ("[4]", "cancelled"))

    def test_a_gang_raises_the_exception_of_any_rank(self):
        with berth.Executor(workers=2) as executor:
            ranks = executor.submit(lambda: (os.environ["RANK"], os.environ["WORLD_SIZE"]))
            fails = executor.submit(lambda: 1 / (1 - int(os.environ["RANK"])))
        self.assertEqual(ranks.result(), ("0", "2"))
        self.assertIsInstance(fails.exception(), ZeroDivisionError)

    def test_own_modules_reach_a_node_that_lacks_their_directory(self):
        folder = Path(tempfile.mkdtemp())
        (folder / "project").mkdir()
        (folder / "project/model.py").write_text("def answer():\n    return 42\n")
        sys.path.append(str(folder))
        from project.model import answer

        with berth.Executor(work_dir=folder / "absent") as executor, self.assertRaisesRegex(berth.JobError, "absent"):
            executor.submit(answer).result()
        with berth.Executor(hold=True) as executor:
            future = executor.submit(answer)
            submitted(future)
            shutil.rmtree(folder)
            subprocess.check_output([os.environ["BERTH_CLI"], "release", future.job.split("_")[0]])
        self.assertEqual(future.result(), 42)

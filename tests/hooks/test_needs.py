"""The hooks on real frameworks that are not what they rely on. Each case is a fork of this process, which has imported them."""

from __future__ import annotations

import contextlib
import inspect
import json
import multiprocessing
import os
import re
import sys
import tempfile
import traceback
import unittest
from pathlib import Path
from unittest import mock

from renaming import Frameworks

HERE = Path(__file__).resolve().parent
sys.path[:0] = [str(HERE / "programs"), str(HERE.parents[1] / "sdk/hooks")]

import berth_hooks
import torch
import trainings

VARIABLES = {"BERTH_SINGLE_WORKER": "1", "BERTH_SUBMIT_TIME_MS": "1", "BERTH_PROGRESS": "auto", "BERTH_JOB_ID": "1", "BERTH_ATTEMPT": "2"}
OFF = re.compile("berth: a Python hook is off: (.*)")


def with_hooks(prepare, work=trainings.run_all):
    """What `work` returns, and the hooks that the log says are off."""

    def run(directory):
        os.chdir(directory)
        for number in (1, 2):
            os.dup2(os.open("log", os.O_WRONLY | os.O_CREAT | os.O_APPEND), number)
        try:
            task = f"{directory}/data/tasks/1/2/0"
            os.makedirs(task)
            os.environ.update(VARIABLES, BERTH_SOCKET=f"{directory}/none", BERTH_TASK_DIR=task, BERTH_CHECKPOINT_WATCH="*/*")
            prepare()
            berth_hooks.install()
            Path("result").write_text(json.dumps(work()))
        except Exception:  # noqa: BLE001
            traceback.print_exc()
        os._exit(0)

    with tempfile.TemporaryDirectory() as directory:
        process = multiprocessing.get_context("fork").Process(target=run, args=(directory,))
        process.start()
        process.join(120)
        process.kill()
        log, result = Path(directory, "log").read_text(), Path(directory, "result")
        assert result.exists() and "have failed" not in log and "is not installed" not in log, log[-4000:]
        return json.loads(result.read_text()), OFF.findall(log)


def parts_in_use():
    return [part for hook in berth_hooks.hook.HOOKS for part in hook.parts if part.module in sys.modules and part.when()]


def private_names():
    """Of functions, classes and attributes. Those of modules only lead there."""
    names = {name for part in parts_in_use() for need in part.needs for name in re.findall(r"\b_[A-Za-z]\w*", need.rpartition(":")[2])}
    return sorted(names - {name.rpartition(".")[2] for name in sys.modules})


class Needs(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        torch.set_num_threads(1)
        for name in ("torch.distributed.fsdp", "torch.distributed.checkpoint.state_dict", "torch._dynamo", "pytorch_lightning"):
            with contextlib.suppress(ModuleNotFoundError):
                __import__(name)
        with tempfile.TemporaryDirectory() as directory:
            os.chdir(directory)
            cls.plain = trainings.run_all()
            os.chdir(HERE)

    def assert_unchanged(self, results):
        """A resume gives what an unbroken run does, or else what the framework's own resume gives."""
        for name, (unbroken, resumed) in results.items():
            self.assertEqual(unbroken, self.plain[name][0], name)
            self.assertIn(resumed, self.plain[name], name)

    def assert_all_on(self, prepare):
        results, off = with_hooks(prepare)
        self.assertEqual((results, off), ({name: [unbroken] * 2 for name, (unbroken, _) in self.plain.items()}, []))

    def test_all_hooks_fit_these_releases(self):
        self.assertNotEqual(*self.plain["with_lightning"], "without the hooks, a resume differs")
        self.assert_all_on(lambda: None)

    def test_each_private_name_is_missed_and_changes_no_result(self):
        names, _ = with_hooks(lambda: None, private_names)
        self.assertGreater(len(names), 25)
        frameworks = Frameworks()
        for name in names:
            with self.subTest(name):
                results, off = with_hooks(lambda name=name: frameworks.rename(name))
                self.assertTrue(any(re.search(rf"has no .*\b{name}\b", text) for text in off), off)
                self.assert_unchanged(results)


class LaterReleases(Needs):
    """Only on the newest tested releases, whose checksums the hooks have."""

    test_all_hooks_fit_these_releases = test_each_private_name_is_missed_and_changes_no_result = None

    @staticmethod
    def pretend_later():
        for package in ("torch", "transformers", "accelerate", "lightning", "pytorch_lightning"):
            sys.modules[package].__version__ = type(sys.modules[package].__version__)("99.0.0")

    def test_hooks_name_these_releases_and_their_checksums(self):
        def declared_and_found():
            tested = (one for part in parts_in_use() for one in part.tested)
            return [[one.modules[0], [one.newest, hex(one.checksum)], [berth_hooks.hook.release(one.package), hex(one.current_checksum())]] for one in tested]

        for module, declared, found in with_hooks(lambda: None, declared_and_found)[0]:
            self.assertEqual(declared, found, module)

    def test_hooks_stay_on_where_the_code_that_they_alter_is_the_same(self):
        self.assert_all_on(self.pretend_later)

    def test_hooks_that_alter_state_stay_off_where_that_code_has_changed(self):
        read = inspect.getsource
        cases = {
            "self._total_loss_scalar / max(": ["the logged loss of a resumed Trainer"],
            "self._load_rng_state(": ["the position in the data of Transformers' Trainer"],
            "self.iteration += 1": ["the position in the data of Accelerate's loaders"],
            "self.fetched += 1": ["saves on request and the position in the data of Lightning's Trainer"],
        }
        for line, hooks in cases.items():

            def change(line=line):
                self.pretend_later()
                mock.patch("inspect.getsource", lambda code: read(code).replace(line, f"not {line}")).start()

            with self.subTest(line):
                results, off = with_hooks(change)
                self.assertEqual([text.partition(", since ")[0] for text in off], hooks)
                self.assertIn("99.0 works differently from the tested releases", off[0])
                self.assert_unchanged(results)

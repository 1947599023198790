"""The interface of the hooks, on a stand-in for a framework."""

from __future__ import annotations

import ast
import contextlib
import functools
import os
import re
import subprocess
import sys
import tempfile
import types
import unittest
from pathlib import Path
from unittest import mock

import berth_hooks
from berth_hooks.hook import Hook
from berth_hooks.needs import find_problem
from test_task import Agent

PACKAGE = Path(berth_hooks.__file__).parent
#: Private names of Python itself, and modules of PyTorch that only lead to a need.
UNDECLARED = {"_children", "_current_frames", "_exit", "_getframe", "_replace", "_C", "_dynamo", "_utils"}


class Trainer:
    @functools.wraps(lambda self, path: self._step)
    def load(self, *args):
        return "loaded"


class HookTest(unittest.TestCase):
    def setUp(self):
        self.module = types.ModuleType("framework")
        vars(self.module).update(Trainer=type("Trainer", (Trainer,), {}), size=1, __version__="3.1.4")
        stack = contextlib.ExitStack()
        self.addCleanup(stack.close)
        self.agent = Agent(Path(stack.enter_context(tempfile.TemporaryDirectory()), "agent"))
        stack.callback(self.agent.close)
        stack.enter_context(mock.patch.dict(sys.modules, framework=self.module))
        stack.enter_context(mock.patch.dict(os.environ, BERTH_SOCKET=str(self.agent.path), RANK="1"))
        stack.enter_context(mock.patch("berth_hooks.hook.AGENT_SECONDS", 0.01))

    def test_needs_are_names_parameters_and_attributes_of_instances(self):
        for need in ("size", "Trainer.load(self, path)", "Trainer()._step", "os.path:join"):
            self.assertEqual(find_problem(self.module, [need], []), "")
        for need in ("Loader.load", "Trainer.load(self, file)", "Trainer()._epoch"):
            self.assertEqual(find_problem(self.module, ["size", need], []), f"framework 3.1 has no framework.{need}")

    def test_part_that_does_not_fit_undoes_the_others_and_tells_the_agent(self):
        hook = Hook("resuming")

        @hook.patches("framework")
        def fits(module):
            hook.replace(module, "size", 2)
            hook.replace(module.Trainer, "load", lambda *_: "hooked")

        hook.patches("framework", ["absent"], when=lambda: False)(self.fail)
        hook.patches("framework")(lambda _: {}["key"])
        hook.patches("framework")(self.fail)
        hook.install()
        self.assertEqual((self.module.size, self.module.Trainer().load()), (1, "loaded"))
        self.agent.accept()
        self.assertEqual(self.agent.receive("hook_disabled")["text"], "resuming, since it does not fit framework: KeyError('key')")

    def test_connection_is_that_of_the_jobs_library_only_where_that_fits(self):
        early = {"berth/__init__.py": "", "berth/task.py": "class Task: pass"}
        cases = [({}, "berth.task"), ({"berth.py": "raise SystemExit(1)"}, "berth_hooks.client.task"), (early, "berth_hooks.client.task")]
        for files, expected in cases:
            with self.subTest(files), tempfile.TemporaryDirectory() as job:
                for name, text in files.items():
                    Path(job, name).parent.mkdir(exist_ok=True)
                    Path(job, name).write_text(text)
                program = "from berth_hooks import connection; print(type(connection.task()).__module__)"
                env = {"PYTHONPATH": str(PACKAGE.parent), "BERTH_PROGRESS": "auto"}
                self.assertEqual(subprocess.check_output([sys.executable, "-Bc", program], cwd=job, env=env, text=True).strip(), expected)

    def test_every_private_name_of_a_framework_is_declared(self):
        files = [Path(folder, name) for folder, _, names in os.walk(PACKAGE, followlinks=True) for name in names if name.endswith(".py")]
        own, used, declared = set(), set(), set()
        for file in files:
            is_hook = "client" not in file.relative_to(PACKAGE).parts
            for node in ast.walk(ast.parse(file.read_text())):
                if isinstance(node, ast.FunctionDef) or isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store):
                    own.add(getattr(node, "name", None) or node.id)
                elif isinstance(node, ast.Attribute):
                    is_own = isinstance(node.ctx, ast.Store) and getattr(node.value, "id", "") == "self"
                    (own if is_own else used if is_hook else set()).add(node.attr)
                elif isinstance(node, ast.Constant) and isinstance(node.value, str) and is_hook:
                    declared.update(re.findall(r"\w+", node.value))
        foreign = {name for name in used - own if re.match("_[a-zA-Z]", name) and not name.startswith("_berth")}
        self.assertGreater(len(foreign), 15)
        self.assertEqual(foreign - declared - UNDECLARED, set())

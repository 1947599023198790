"""What the hooks do when their own code fails, and what they make of a batch. PyTorch is not needed."""

from __future__ import annotations

import contextlib
import io
import signal
import sys
import types
import unittest
from collections import UserDict
from unittest import mock

from berth_hooks.hook import Hook
from berth_hooks.pytorch import observer, timing
from berth_hooks.pytorch.loader_speed import RecurringWaits
from berth_hooks.pytorch.step_timer import elements


class Tensor:
    def numel(self):
        return 10


class HookTest(unittest.TestCase):
    def setUp(self):
        self.addCleanup(setattr, observer.monitor, "failure", "")
        self.module = types.SimpleNamespace(double=lambda value: 2 * value)

    def test_failing_hook_says_so_once_and_the_script_goes_on(self):
        observer.observe(Hook("test"), self.module, "double", lambda *_: {}["missing"])
        with contextlib.redirect_stderr(io.StringIO()) as log:
            self.assertEqual([self.module.double(value) for value in (1, 2)], [2, 4])
        self.assertEqual(log.getvalue().count("have failed"), 1)
        self.assertEqual(observer.monitor._identity()["failure"], "KeyError: 'missing'")
        self.assertFalse(timing._is_timed())

    def test_error_of_a_signal_handler_reaches_the_script(self):
        def time_out(*_):
            raise TimeoutError

        self.addCleanup(signal.signal, signal.SIGUSR1, signal.signal(signal.SIGUSR1, time_out))
        observer.observe(Hook("test"), self.module, "double", lambda *_: signal.raise_signal(signal.SIGUSR1))
        with self.assertRaises(TimeoutError):
            self.module.double(1)
        self.assertEqual(observer.monitor.failure, "")

    def test_work_is_unknown_if_the_batch_holds_an_opaque_object(self):
        with mock.patch.dict(sys.modules, torch=types.SimpleNamespace(Tensor=Tensor)):
            self.assertEqual(elements(((UserDict(ids=Tensor(), mask=Tensor()), 7), {"labels": None})), 20)
            self.assertEqual(elements([Tensor()] * 200), 2000)
            self.assertIsNone(elements((Tensor(), object())))


class InputWaitTest(unittest.TestCase):
    def spread(self, waits, batch_seconds=3):
        recurring = RecurringWaits()
        return [recurring.spread(wait, 1, 4, batch_seconds) for wait in waits]

    def test_wait_of_every_round_is_spread_over_its_steps(self):
        self.assertEqual(self.spread([0, 0, 0, 8] * 3), [0, 0, 0] + [2] * 9)
        self.assertEqual(self.spread([0] * 8 + [8, 0, 0, 0] * 3)[8:], [8, 0, 0, 0] + [2] * 8)
        self.assertEqual(self.spread([2] * 12), [2] * 12)

    def test_single_wait_and_one_that_the_workers_do_not_explain_stay_in_their_step(self):
        once = [0] * 8 + [50] + [0] * 8
        self.assertEqual(self.spread(once), once)
        self.assertEqual(self.spread([8, 0, 0, 0] * 3, batch_seconds=0), [8, 0, 0, 0] * 3)

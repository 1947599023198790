"""Steps that are reported for a training."""

from __future__ import annotations

import unittest
from unittest import mock

from berth_hooks import reporter


class ReporterTest(unittest.TestCase):
    def test_quick_steps_are_reported_together_and_none_is_left_out_at_a_pause(self) -> None:
        step = 0
        own = reporter.Reporter()
        own._task = task = mock.Mock(_progress=None)
        with mock.patch.object(reporter, "time", mock.Mock(monotonic=lambda: step / 8)):
            for step in range(1, 13):
                own.told(step, 0.5)
                if step == 10:
                    own.pause()
        self.assertEqual(task.progress.call_args_list[1:], [mock.call(at, loss=0.5, step_ms=125) for at in (5, 9, 10, 11)])

    def test_steps_go_on_with_the_optimizer_that_takes_over(self) -> None:
        warm, main, other = object(), object(), object()
        for order, steps in (([warm] * 5 + [main] * 100, 105), ([main, other] * 10, 10), ([warm] + [main, other] * 10, 11)):
            own = reporter.Reporter()
            own._task = None
            for optimizer in order:
                own.stepped(optimizer, (), {})
            self.assertEqual(own.steps, steps)

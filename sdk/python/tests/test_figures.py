"""Figures on their way to the agent."""

from __future__ import annotations

import subprocess
import sys
import unittest

from berth.figures import MOST_FIGURES, MOST_POINTS, Figures, merge


class FiguresTest(unittest.TestCase):
    def test_what_is_no_number_is_left_out_and_said_once(self):
        figures = Figures()
        with self.assertWarnsRegex(UserWarning, "'list'.*not one number") as said:
            for step in range(3):
                points = figures.points(step, {"list": [1, 2], "none": None, "nan": float("nan"), "val/acc": True})
        self.assertEqual(points, {"nan": [(2, None)], "val/acc": [(2, 1.0)]})
        self.assertEqual(len(said.warnings), 1)

    def test_names_are_bounded(self):
        with self.assertWarnsRegex(UserWarning, "keeps 32 metrics"):
            points = Figures().points(1, {"a\nb": 1, "x" * 65: 1, **{str(at): at for at in range(99)}})
        self.assertEqual(list(points), [str(at) for at in range(MOST_FIGURES)])

    def test_points_that_wait_for_long_are_thinned_evenly(self):
        waiting = {}
        for step in range(100_000):
            merge(waiting, {"loss": [(step, 1.0)]})
        steps = [step for step, _ in waiting["loss"]]
        self.assertLessEqual(len(steps), 2 * MOST_POINTS)
        self.assertEqual((steps[0], steps[-1]), (0, 99_999))
        self.assertLess(max(after - before for before, after in zip(steps, steps[1:])), 3_000)

    def test_a_training_imports_neither_the_executor_nor_a_package(self):
        script = "import berth, sys; berth.init(); print({'cloudpickle', 'concurrent'} & set(sys.modules))"
        self.assertEqual(subprocess.check_output([sys.executable, "-c", script], text=True), "set()\n")

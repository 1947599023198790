import unittest

from suites import FULL_SIZE_SUITES, ROOT, SUITES, nextest_filter, select, within_budget


class Selection(unittest.TestCase):
    def test_a_changed_path_selects_its_suite_and_one_more(self):
        for rotation in range(8):
            selected = select(["kube/core/src/lib.rs", "README.md"], rotation)
            self.assertLess({"system", *FULL_SIZE_SUITES, "kubernetes"}, set(selected))
            self.assertEqual(len(selected), 6)

    def test_the_rotation_reaches_every_suite_of_ci(self):
        selections = [select([], rotation) for rotation in range(len(SUITES))]
        self.assertTrue(all("system" in selected for selected in selections))
        self.assertEqual(set().union(*selections), set(select(None, 0)))

    def test_a_slow_machine_takes_turns_at_the_due_suites(self):
        due = select(None, 0)
        self.assertCountEqual(within_budget(due, 600, 0), due)
        slowest = [within_budget(due, 3000, rotation) for rotation in range(3)]
        self.assertEqual(slowest, [["system", name] for name in FULL_SIZE_SUITES])
        turns = [within_budget(due, 1050, rotation) for rotation in range(len(due))]
        self.assertTrue(all(len(kept) < len(due) for kept in turns))
        self.assertEqual(set().union(*turns), set(due))

    def test_every_path_exists(self):
        self.assertEqual([path for suite in SUITES for path in suite.paths if not (ROOT / path).exists()], [])

    def test_an_unknown_suite_is_refused_with_the_known_ones(self):
        with self.assertRaisesRegex(SystemExit, "web_ui.*web-ui"):
            nextest_filter(["web_ui"])

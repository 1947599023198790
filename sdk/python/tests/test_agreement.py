"""Ranks save at one step, whenever each of them hears of the request."""

from __future__ import annotations

import unittest
from typing import Callable
from unittest import mock

from berth import agreement


class AgreementTest(unittest.TestCase):
    def test_ranks_with_other_clocks_meet_seldom_and_save_together(self) -> None:
        step, rank = 0, 0
        sent: list[list[int]] = []

        def broadcast(word: list[int], _processes: int, _device: object) -> Callable[[], list[int]]:
            if rank == 0:
                sent.append(word)
            return lambda of_first=sent[-1]: of_first

        clock = mock.Mock(monotonic=lambda: step * (0.01, 0.03)[rank])
        with mock.patch.multiple(agreement, time=clock, _broadcast=broadcast):
            ranks = [agreement.Agreement(lambda: step >= 5000), agreement.Agreement(lambda: step >= 10)]
            saves = [False, False]
            while not any(saves):
                step += 1
                for rank, own in enumerate(ranks):
                    saves[rank] = own.is_due() and own.meet(2, "cpu")
        self.assertEqual(saves, [True, True])
        self.assertIn(step, range(5000, 5203))
        self.assertLess(len(sent), 40)

"""Named figures on their way to the agent."""

from __future__ import annotations

import math
import os
import warnings
from collections.abc import Mapping
from typing import Optional, SupportsFloat

#: Steps and values by name. JSON has `null` for what is not finite.
Points = dict[str, list[tuple[int, Optional[float]]]]

#: What masters keep of a job.
MOST_FIGURES = 32
MOST_POINTS = 256
MOST_NAME_BYTES = 64


class Figures:
    """Makes points of what a script reports. It says once what it leaves out, and never fails the training."""

    def __init__(self) -> None:
        # The last step of each.
        self._kept: dict[str, int] = {}
        self._pid = os.getpid()
        self._said: set[str] = set()

    def points(self, step: int, figures: Mapping[str, SupportsFloat | None]) -> Points:
        points: Points = {}
        for name, figure in figures.items():
            if figure is None or not self._has_room(name):
                continue
            try:
                value = float(figure)
            except (TypeError, ValueError, OverflowError, RuntimeError):
                self._leave_out(name, f"it is a {type(figure).__name__}, not one number")
                continue
            if step < self._kept.get(name, 0):
                self._say(name, f"goes back to step {step}, which drops its later points; count steps over all epochs")
            self._kept[name] = step
            points[name] = [(step, value if math.isfinite(value) else None)]
        return points

    def _has_room(self, name: str) -> bool:
        if os.getpid() != self._pid:
            self._leave_out(name, "this process is a fork of the one that called berth.init(); call it only here")
        elif name in self._kept:
            return True
        elif not name.isprintable() or not 0 < len(name.encode()) <= MOST_NAME_BYTES:
            self._leave_out(name, f"a name has 1 to {MOST_NAME_BYTES} bytes that can be printed")
        elif len(self._kept) >= MOST_FIGURES:
            self._leave_out(name, f"a job keeps {MOST_FIGURES} metrics")
        else:
            return True
        return False

    def _leave_out(self, name: str, why: str) -> None:
        self._say(name, f"is left out: {why}")

    def _say(self, name: str, what: str) -> None:
        if name not in self._said and len(self._said) < MOST_FIGURES:
            self._said.add(name)
            # A filter may turn warnings into exceptions.
            with warnings.catch_warnings():
                warnings.simplefilter("always")
                warnings.warn(f"berth: the metric {name!r} {what}", stacklevel=2)


def merge(waiting: Points, news: Points) -> None:
    """Adds to points that wait. Many of them are thinned evenly, apart from the first and the newest."""
    for name, points in news.items():
        own = waiting.setdefault(name, [])
        own.extend(points)
        if len(own) > 2 * MOST_POINTS:
            # A power of two, so that what was kept before stays.
            span = 1 << (abs(own[-1][0] - own[0][0]) // MOST_POINTS).bit_length()
            firsts = {point[0] // span: point for point in reversed(own[1:-1])}
            own[1:-1] = sorted(firsts.values(), key=lambda point: point[0])[-MOST_POINTS - 1 :]

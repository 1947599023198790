"""Named figures on their way to the agent."""

from __future__ import annotations

import math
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
        self._kept: set[str] = set()
        self._left_out: set[str] = set()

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
            self._kept.add(name)
            points[name] = [(step, value if math.isfinite(value) else None)]
        return points

    def _has_room(self, name: str) -> bool:
        if name in self._kept:
            return True
        if not name.isprintable() or not 0 < len(name.encode()) <= MOST_NAME_BYTES:
            self._leave_out(name, f"a name has 1 to {MOST_NAME_BYTES} bytes that can be printed")
        elif len(self._kept) >= MOST_FIGURES:
            self._leave_out(name, f"a job keeps {MOST_FIGURES} figures")
        else:
            return True
        return False

    def _leave_out(self, name: str, why: str) -> None:
        if name not in self._left_out and len(self._left_out) < MOST_FIGURES:
            self._left_out.add(name)
            # A filter may turn warnings into exceptions.
            with warnings.catch_warnings():
                warnings.simplefilter("always")
                warnings.warn(f"berth: the figure {name!r} is left out: {why}", stacklevel=2)


def merge(waiting: Points, news: Points) -> None:
    """Adds to points that wait. Many of them are thinned evenly, apart from the first and the newest."""
    for name, points in news.items():
        own = waiting.setdefault(name, [])
        own.extend(points)
        if len(own) > 2 * MOST_POINTS:
            span = max(1, abs(own[-1][0] - own[0][0]) // (MOST_POINTS // 2))
            own[1:-1] = list({step // span: (step, value) for step, value in own[1:-1]}.values())[-MOST_POINTS:]

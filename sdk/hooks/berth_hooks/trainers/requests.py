"""How a framework's hook learns that Berth asks for a checkpoint."""

from __future__ import annotations

import os

from ..checkpoints.pattern import WATCH
from ..client.agreement import Agreement
from ..pytorch.observer import reporter


def offer_saves() -> Agreement | None:
    """None if nobody would register the checkpoint."""
    if not os.environ.get(WATCH):
        return None
    reporter.offer_saves()
    return Agreement(reporter.is_asked)

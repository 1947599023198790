"""Tells a training that its Python is too old for the hooks. The job's other tools stay quiet."""

import sys

from .after import after_import

WARNING = "berth: this program runs without the hooks for progress, checkpoints and compression, which need Python 3.9 or newer"


def install() -> None:
    after_import("torch", lambda _: print(WARNING, file=sys.stderr))

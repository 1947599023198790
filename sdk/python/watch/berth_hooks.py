"""Gives a Python program Berth's hooks, whether its environment has the package or not."""

import os
import sys


def install() -> None:
    """They are a help: without them the training runs on."""
    # Behind a package that the environment has itself.
    sys.path.append(os.path.dirname(os.path.dirname(os.path.abspath(__file__))))
    if os.environ.get("BERTH_PROGRESS") != "auto" and not os.environ.get("BERTH_GRADIENT_COMPRESSION"):
        return
    try:
        from berth import watch

        watch.install()
    except Exception as error:  # noqa: BLE001 - whatever it is, the program must start
        print(f"berth: no progress is reported: {error}", file=sys.stderr)

"""Python runs this at its start in tasks that have a standby or Berth's hooks: a training gets both without a line of code."""

import os
import sys
from importlib.machinery import PathFinder

import berth_hooks


def run_hidden() -> None:
    """Runs the `sitecustomize` of the environment, which this one hides."""
    # A job that another job has submitted may have the hooks of two agents on its path.
    others = [path for path in sys.path if not os.path.exists(os.path.join(path, "berth_supervisor.py"))]
    spec = PathFinder.find_spec("sitecustomize", others)
    if spec is not None and spec.loader is not None:
        from importlib.util import module_from_spec

        spec.loader.exec_module(module_from_spec(spec))


def hand_over() -> None:
    """Does not return if a copy of the job's standby runs the program."""
    try:
        import berth_proxy

        berth_proxy.hand_over(os.environ["BERTH_STANDBY"])
    except (OSError, ImportError, SyntaxError) as error:
        print(f"berth: this is a cold start: {error}", file=sys.stderr)


run_hidden()
if os.environ.get("BERTH_HOOKS") != "off":
    if os.environ.get("BERTH_STANDBY") and berth_hooks.IS_SUPPORTED:
        hand_over()
    berth_hooks.install()

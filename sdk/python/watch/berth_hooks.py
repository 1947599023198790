"""Gives a Python program Berth's hooks, whether its environment has the package or not."""

import os
import sys

ROOT = os.path.dirname(os.path.dirname(os.path.abspath(__file__)))
#: The agent's copy of the package, without its slow `__init__`. The environment's own `berth` may be of an older release.
PACKAGE = "berth_agent_hooks"
#: The `python3` of RHEL 8 is 3.6, and that of Ubuntu 20.04 is 3.8. Both must be able to read this file.
IS_SUPPORTED = sys.version_info >= (3, 9)


def _install(name: str) -> None:
    try:
        sys.modules.setdefault(PACKAGE, type(sys)(PACKAGE)).__path__ = [os.path.join(ROOT, "berth")]
        __import__(f"{PACKAGE}.{name}", fromlist=["install"]).install()
    except Exception as error:  # noqa: BLE001 - whatever it is, the program must start
        # Any tool of a job may run on a Python that is too old for the hooks, and for the frameworks.
        if not isinstance(error, SyntaxError):
            print(f"berth: the hook {name} is not installed: {error}", file=sys.stderr)


def install() -> None:
    """They are a help: without them the training runs on."""
    if os.environ.get("BERTH_SINGLE_WORKER") == "1":
        _install("single_worker")
    # Batch scripts lack the variable, and behave as under Slurm.
    if "BERTH_SUBMIT_TIME_MS" in os.environ:
        _install("auto_requeue")
    reports = os.environ.get("BERTH_PROGRESS") == "auto" or os.environ.get("BERTH_GRADIENT_COMPRESSION")
    if not IS_SUPPORTED:
        if reports or os.environ.get("BERTH_CHECKPOINT_WATCH"):
            _install("old_python")
        return
    if os.environ.get("BERTH_CHECKPOINT_WATCH"):
        _install("write_hooks")
    if reports or os.environ.get("BERTH_STANDBY"):
        # Behind a package that the environment has itself.
        sys.path.append(ROOT)
    if not reports:
        return
    try:
        from berth import watch

        watch.install()
    except Exception as error:  # noqa: BLE001 - whatever it is, the program must start
        print(f"berth: no progress is reported: {error}", file=sys.stderr)

"""Berth's hooks: what a task's Python programs get without a line of code. See docs/reference/python-hooks.md.

They come with the node agent, and never from the job's environment. Each is a `hook.Hook`. `client` is a link to the client library of
the same release.

The `python3` of RHEL 8 is 3.6, and that of Ubuntu 20.04 is 3.8. Both must be able to read this file.
"""

import os
import sys

#: Has the client library, for a job whose environment lacks it.
LIBRARY = os.path.join(os.path.dirname(os.path.dirname(os.path.dirname(os.path.abspath(__file__)))), "python")
IS_SUPPORTED = sys.version_info >= (3, 9)


def _install(name: str) -> None:
    try:
        __import__(f"{__name__}.{name}", fromlist=["install"]).install()
    except Exception as error:  # noqa: BLE001 - whatever it is, the program must start
        # Any tool of a job may run on a Python that is too old for the hooks, and for the frameworks.
        if not isinstance(error, SyntaxError):
            print(f"berth: the hook {name} is not installed: {error}", file=sys.stderr)


def install() -> None:
    """Installs the hooks that the task's variables ask for."""
    get = os.environ.get
    if get("BERTH_SINGLE_WORKER") == "1":
        _install("single_worker")
    # Batch scripts lack the variable, and behave as under Slurm.
    if get("BERTH_SUBMIT_TIME_MS"):
        _install("auto_requeue")
        _install("spawned_ranks")
    is_observed = get("BERTH_PROGRESS") == "auto"
    reports = is_observed or get("BERTH_GRADIENT_COMPRESSION")
    if not IS_SUPPORTED:
        if reports or get("BERTH_CHECKPOINT_WATCH"):
            _install("old_python")
        return
    if get("BERTH_CHECKPOINT_WATCH"):
        _install("checkpoints.write_hooks")
    if reports or get("BERTH_STANDBY"):
        sys.path.append(LIBRARY)
    if reports and get("BERTH_SOCKET"):
        _install("gradients")
    if is_observed and get("BERTH_SOCKET"):
        for name in ("launching", "pytorch", "trainers"):
            _install(name)

"""Commands of jobs with `checkpoint.watch` start through this file, so that they use the package that lies beside it."""

import os
import sys

#: The minor versions of Python 3 that can run the supervisor.
VERSIONS = range(9, 30)


def exec_newer_python() -> None:
    """RHEL 8 and Ubuntu 20.04 install newer versions beside an old `python3`."""
    import shutil
    import subprocess

    for minor in VERSIONS:
        python = shutil.which(f"python3.{minor}")
        # pyenv has shims for versions that are not active.
        probe = f"import sys; sys.exit(sys.version_info[1] != {minor})"
        if python and subprocess.call([python, "-ISc", probe], stderr=subprocess.DEVNULL) == 0:
            os.execv(python, [python, "-I", "-S", *sys.argv])
    problem = f"checkpoint.watch needs Python 3.9 or newer, and {sys.executable} is 3.{sys.version_info[1]}"
    print(f"berth: {problem}: install one such as python3.11 beside it", file=sys.stderr)
    sys.exit(127)


if __name__ == "__main__":
    if sys.version_info[1] < VERSIONS.start:
        exec_newer_python()
    sys.path.insert(0, os.path.dirname(os.path.abspath(__file__)))
    from berth_hooks.checkpoints import supervisor

    sys.exit(supervisor.main(sys.argv[1:]))

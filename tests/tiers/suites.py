"""The test suites beyond `make test`, and which of them CI runs.

suites.py filter SUITE...   prints nextest's filter for their tests, without those that this machine cannot run
suites.py select SECONDS    prints the suites for the checked-out commit, on a machine where `make test` took that long

Both say on standard error what they leave out.
"""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
#: Without `CI_BASE`, the change consists of the commits from this long before the last one.
CHANGE_WINDOW_S = 3 * 3600
TIME_BUDGET_S = 45 * 60
#: What each suite adds to a run of CI, in multiples of a first `make test`. That of `system` includes the lints.
RELATIVE_COST = {
    "system": 0.64,
    "simulator": 0.12,
    "world": 0.12,
    "cores": 0.12,
    "packages": 0.3,
    "frameworks": 0.5,
    "kubernetes": 0.2,
    "storage": 0.4,
    "cloud": 0.15,
    "web-ui": 0.15,
    "trainer": 0.4,
    "traces": 0.15,
}
#: The modules named `full_size`, in parts of about equal cost, so that a slow machine can take turns at them.
FULL_SIZE_SUITES = ("simulator", "world", "cores")


def module(name: str) -> str:
    """The tests in a module of this name, at any depth."""
    return f"test(/(^|::){name}::/)"


def system_module(name: str) -> str:
    return f"(binary(=system) & test(/^{name}::/))"


@dataclass(frozen=True)
class Suite:
    name: str
    tests: str
    #: CI runs the suite if a changed path begins with one of these. It never runs a suite that has none.
    paths: tuple[str, ...] = ()


#: A test belongs to the first suite that matches it. The last takes the rest, so no test can be in none.
SUITES = (
    Suite("long", module("long")),
    Suite("install", system_module("packages::installed::from_git")),
    Suite("distributions", system_module("packages::distributions")),
    Suite("published", f"({module('recorded')} & {module('published')})"),
    Suite("serving", system_module("serving")),
    Suite("upgrade", system_module("upgrade")),
    Suite(
        "packages",
        system_module("packages"),
        (
            "deploy/debian/",
            "deploy/monitoring/",
            "deploy/systemd/",
            "node-agent/src/exec_setup/",
            "node-agent/src/keeper/",
            "security/accounts/",
            "tests/people/",
            "cli/src/commands/jobs/ssh/",
            "node-agent/src/step/ssh.rs",
            "tests/systemd/",
            "tests/tests/system/packages/",
            "xtask/src/packages.rs",
        ),
    ),
    Suite(
        "frameworks",
        system_module("frameworks"),
        (
            "examples/",
            "launchers/",
            "node-agent/core/src/env/",
            "node-agent/src/daemon/builds.rs",
            "node-agent/src/launch/build.sh",
            "policy/placement/",
            "sdk/python/",
            "simulations/rl/",
            "simulations/train/src/environment.rs",
            "simulations/train/src/import.rs",
            "tests/api/",
            "tests/checkpoints/",
            "tests/frameworks/",
            "tests/resizing/",
            "tests/stragglers/",
            "scheduler/replica/src/agents/step_rate",
            "scheduler/replica/src/stragglers/",
            "tests/tests/system/frameworks/",
        ),
    ),
    Suite("kubernetes", system_module("kubernetes"), ("deploy/helm/", "kube/", "tests/kubernetes/")),
    Suite(
        "cloud",
        f"({module('moto')} | (binary(=system) & {module('cloud')}))",
        (
            *("ec2/", "examples/spot/", "node-agent/src/join.rs", "policy/src/autoscale/", "scheduler/replica/src/pools"),
            *("scheduler/src/provider", "tests/kit/", "tests/tests/system/pools/cloud/"),
        ),
    ),
    Suite(
        "storage",
        f"({module('seaweed')} | (binary(=system) & {module('object_store')}))",
        (
            *("node-agent/src/cache/s3/", "node-agent/src/checkpoint/", "node-agent/src/outputs/", "object-store/"),
            *("proto/types/src/object_store/", "scheduler/replica/src/agents/uploads", "scheduler/src/backups"),
            *("scheduler/src/object_store", "scheduler/src/restore", "tests/kit/", "tests/restore-runbook"),
        ),
    ),
    Suite("web-ui", system_module("web_ui"), ("ui/", "docs/_site/", "access-log/")),
    Suite("trainer", "package(=berth-train)", ("policy/placement/", "simulations/rl/", "simulations/train/")),
    Suite("traces", module("recorded"), ("simulations/src/load/", "simulations/src/reproduce/", "tests/fake-nvml/")),
    Suite("simulator", f"(package(=berth-sim) & {module('full_size')})", ("",)),
    Suite("world", f"(package(=berth-world) & {module('full_size')})", ("",)),
    Suite("cores", module("full_size"), ("",)),
    Suite("system", "not default()", ("",)),
)

MAKES_CGROUP = 'mkdir "$root/berth-try-$$" && rmdir "$root/berth-try-$$"'
#: Tests, a shell command that succeeds if this machine can run them, and what they need.
REQUIREMENTS = (
    (
        f"({module('namespaces')} | {system_module('kubernetes')})",
        "unshare --mount --net --pid --fork true",
        "root, to make namespaces",
    ),
    (system_module("frameworks"), "tests/tiers/private-network true", "a network namespace: root, or user namespaces"),
    (
        module("cgroup_v2"),
        f"""root=$(awk '$3 == "cgroup2" {{ print $2; exit }}' /proc/mounts); [ -n "$root" ] && {MAKES_CGROUP}""",
        "the right to make a cgroup of version 2",
    ),
    (
        module("cpu_quotas"),
        (
            "root=/sys/fs/cgroup; if [ -e $root/cpu/cpu.cfs_quota_us ]; then root=$root/cpu; "
            f"else grep -qw cpu $root/cgroup.subtree_control; fi && {MAKES_CGROUP}"
        ),
        "the right to make a cgroup with a CPU quota",
    ),
    (module("recorded"), '[ -n "$BERTH_TRACES" ]', "the traces of docs/reference/workloads.md in BERTH_TRACES"),
)


def nextest_filter(names: Sequence[str]) -> str:
    known = [suite.name for suite in SUITES]
    if not names or not set(names) <= set(known):
        sys.exit(f"error: SUITES is `{' '.join(names)}`. hint: name one or more of {' '.join(known)}")
    parts = []
    for index in map(known.index, names):
        parts.append(" - ".join(f"({suite.tests})" for suite in (SUITES[index], *SUITES[:index])))
    return " | ".join(f"({part})" for part in parts)


def unsupported_tests() -> Iterable[str]:
    for tests, probe, need in REQUIREMENTS:
        if subprocess.run(probe, shell=True, cwd=ROOT, capture_output=True, check=False).returncode != 0:
            print(f"LEFT OUT: tests that need {need}: {tests}", file=sys.stderr)
            yield tests


def select(changed: Sequence[str] | None, rotation: int) -> list[str]:
    """The suites of the changed paths, and one of the others. All of CI's if the change is unknown."""
    candidates = [suite for suite in SUITES if suite.paths]
    untouched = [] if changed is None else [suite for suite in candidates if not any(path.startswith(suite.paths) for path in ("", *changed))]
    if untouched:
        del untouched[rotation % len(untouched)]
    return [suite.name for suite in candidates if suite not in untouched]


def rotated(names: Sequence[str], rotation: int) -> list[str]:
    first = rotation % max(len(names), 1)
    return [*names[first:], *names[:first]]


def within_budget(names: Sequence[str], make_test_s: int, rotation: int) -> list[str]:
    """`system` and one full-size suite always run. The rest of those, then the others, take turns at the time that is left."""
    first, *full_size = rotated(FULL_SIZE_SUITES, rotation)
    others = [name for name in names if name not in ("system", *FULL_SIZE_SUITES)]
    kept = ["system", first]
    for name in full_size + rotated(others, rotation):
        if make_test_s * (1 + sum(RELATIVE_COST[suite] for suite in (*kept, name))) <= TIME_BUDGET_S:
            kept.append(name)
    return kept


def git(*words: str) -> str:
    return subprocess.run(["git", *words], cwd=ROOT, capture_output=True, text=True, check=True).stdout.strip()


def select_for_head(make_test_s: int) -> list[str]:
    try:
        since = int(git("log", "-1", "--format=%ct")) - CHANGE_WINDOW_S
        base = os.environ.get("CI_BASE") or git("rev-list", "-1", f"--before={since}", "HEAD")
        rotation = int(git("rev-list", "--count", "HEAD"))
        due = select(git("diff", "--name-only", "--no-renames", base, "HEAD").splitlines(), rotation)
    except subprocess.CalledProcessError:
        rotation, due = 0, select(None, 0)
    kept = within_budget(due, make_test_s, rotation)
    if dropped := " ".join(name for name in due if name not in kept):
        print(f'LEFT OUT although due, as this machine is too slow: make test-suites SUITES="{dropped}"', file=sys.stderr)
    return kept


def main(action: str = "", *words: str) -> None:
    if action == "filter":
        print(" - ".join([f"({nextest_filter(words)})", *unsupported_tests()]))
    elif action == "select":
        selected = select(None, 0) if os.environ.get("CI_SUITES") == "all" else select_for_head(int(words[0]))
        others = " ".join(suite.name for suite in SUITES if suite.name not in selected)
        print(f"LEFT OUT: the suites {others}; `make test-all` runs everything", file=sys.stderr)
        print(" ".join(selected))
    else:
        sys.exit(__doc__)


if __name__ == "__main__":
    main(*sys.argv[1:])

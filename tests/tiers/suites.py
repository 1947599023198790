"""The test suites beyond `make test`, and which of them CI runs.

suites.py filter SUITE...             prints nextest's filter for their tests, without those that this machine cannot run
suites.py select                      prints the suites that the checked-out commit needs besides `system`, in the order to try them
suites.py next TEST_S NOW_S SUITE...  prints which of them run next, NOW_S into a run whose `make test` took TEST_S. The second line
                                      has those that run only their quickest test, and the third those that still wait.

`filter` takes only the quickest test of each suite that the variable SAMPLED names. All say on standard error what they leave out.
"""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

ROOT = Path(__file__).resolve().parents[2]
#: Without `CI_BASE`, the change consists of the commits from this long before the last one.
CHANGE_WINDOW_S = 3 * 3600
#: A run should end within 75 minutes, and the last suite may take longer than estimated.
TIME_BUDGET_S = 60 * 60
#: What each suite adds to a run of CI, in multiples of a first `make test`.
RELATIVE_COST = {
    "simulator": 0.12,
    "world": 0.12,
    "cores": 0.18,
    "packages": 0.4,
    "frameworks": 0.7,
    "kubernetes": 0.2,
    "storage": 0.4,
    "cloud": 0.15,
    "web-ui": 0.15,
    "trainer": 0.4,
    "traces": 0.15,
}
#: The same for a suite's downloads and its quickest test.
SAMPLE_COST = 0.03
#: The quickest test of each suite among those that use its real tool or data.
QUICKEST_TEST = {
    "simulator": "jobs_that_never_get_pool_nodes_fail_the_run",
    "world": "thousand_task_gangs_keep_all_invariants",
    "cores": "held_elements_do_not_block_others",
    "packages": "units_pass_systemd_verify",
    "frameworks": "failed_build_has_reason_and_log",
    "kubernetes": "expired_watch",
    "storage": "create_works_with_and_without_conditional_writes",
    "cloud": "template_keeps_its_interfaces_and_tags",
    "web-ui": "demo",
    "trainer": "a_pooled_row_keeps_every_draw_of_its_load",
    "traces": "published_clusters_have_their_published_size",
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
            "deploy/publish.py",
            "deploy/systemd/",
            "node-agent/src/exec_setup/",
            "node-agent/src/keeper/",
            "lib/security/accounts/",
            "tests/people/",
            "frontends/cli/src/commands/jobs/ssh/",
            "node-agent/src/step/ssh.rs",
            "tests/systemd/",
            "tests/tests/system/packages/",
            "tests/xtask/src/packages.rs",
        ),
    ),
    Suite(
        "frameworks",
        system_module("frameworks"),
        (
            "examples/",
            "lib/jobspec/launchers/",
            "node-agent/core/src/env/",
            "node-agent/src/daemon/builds.rs",
            "node-agent/src/launch/build.sh",
            "policy/placement/",
            "sdk/",
            "simulations/rl/",
            "simulations/train/src/environment.rs",
            "simulations/train/src/import.rs",
            "tests/api/",
            "tests/checkpoints/",
            "tests/frameworks/",
            "tests/hooks/",
            "tests/resizing/",
            "tests/stragglers/",
            "scheduler/replica/src/agents/step_rate",
            "scheduler/replica/src/stragglers/",
            "tests/tests/system/frameworks/",
        ),
    ),
    Suite("kubernetes", system_module("kubernetes"), ("deploy/helm/", "frontends/kube/", "tests/kubernetes/")),
    Suite(
        "cloud",
        f"({module('moto')} | (binary(=system) & {module('cloud')}))",
        (
            *("lib/ec2/", "examples/spot/", "node-agent/src/join.rs", "policy/src/autoscale/", "scheduler/replica/src/pools"),
            *("scheduler/src/provider", "tests/kit/", "tests/tests/system/pools/cloud/"),
        ),
    ),
    Suite(
        "storage",
        f"({module('seaweed')} | (binary(=system) & {module('object_store')}))",
        (
            *("node-agent/src/cache/s3/", "node-agent/src/checkpoint/", "node-agent/src/outputs/", "lib/object-store/"),
            *("proto/types/src/object_store/", "scheduler/replica/src/agents/uploads", "scheduler/src/backups"),
            *("scheduler/src/object_store", "scheduler/src/restore", "tests/kit/", "tests/restore-runbook"),
        ),
    ),
    Suite("web-ui", system_module("web_ui"), ("frontends/ui/", "docs/_site/", "lib/access-log/")),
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


def nextest_filter(names: Sequence[str], sampled: Sequence[str] = ()) -> str:
    known = [suite.name for suite in SUITES]
    if not names or not set(names) <= set(known):
        sys.exit(f"error: SUITES is `{' '.join(names)}`. hint: name one or more of {' '.join(known)}")
    parts = []
    for name in names:
        index = known.index(name)
        tests = " - ".join(f"({suite.tests})" for suite in (SUITES[index], *SUITES[:index]))
        parts.append(f"({tests}) & test(/::{QUICKEST_TEST[name]}$/)" if name in sampled else tests)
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


def in_turn(names: Sequence[str], rotation: int) -> list[str]:
    """The suites besides `system` in the order in which they get the time that is left: one full-size suite, then the others."""
    first, *full_size = rotated(FULL_SIZE_SUITES, rotation)
    return [first, *rotated([*full_size, *(name for name in names if name not in ("system", *FULL_SIZE_SUITES))], rotation)]


class Turn(NamedTuple):
    suites: Sequence[str]
    sampled: Sequence[str]
    waiting: Sequence[str]


def next_turn(waiting: Sequence[str], make_test_s: int, left_s: float) -> Turn:
    """The first suite that fits whole and leaves time to sample the rest, or else as many samples as fit.

    Each turn is chosen by the clock, so that errors of the estimates do not add up.
    """
    left = max(left_s, 0) / max(make_test_s, 1)
    for name in waiting:
        if RELATIVE_COST[name] + SAMPLE_COST * (len(waiting) - 1) <= left:
            return Turn([name], [], [other for other in waiting if other != name])
    sampled = waiting[: int(left / SAMPLE_COST)]
    return Turn(sampled, sampled, [])


def git(*words: str) -> str:
    return subprocess.run(["git", *words], cwd=ROOT, capture_output=True, text=True, check=True).stdout.strip()


def select_for_head() -> list[str]:
    try:
        since = int(git("log", "-1", "--format=%ct")) - CHANGE_WINDOW_S
        base = os.environ.get("CI_BASE") or git("rev-list", "-1", f"--before={since}", "HEAD")
        rotation = int(git("rev-list", "--count", "HEAD"))
        return in_turn(select(git("diff", "--name-only", "--no-renames", base, "HEAD").splitlines(), rotation), rotation)
    except subprocess.CalledProcessError:
        return in_turn(select(None, 0), 0)


def main(action: str = "", *words: str) -> None:
    wants_all = os.environ.get("CI_SUITES") == "all"
    if action == "filter":
        tests = nextest_filter(words, os.environ.get("SAMPLED", "").split())
        print(" - ".join([f"({tests})", *unsupported_tests()]))
    elif action == "select":
        selected = in_turn(select(None, 0), 0) if wants_all else select_for_head()
        others = " ".join(suite.name for suite in SUITES if suite.name not in ("system", *selected))
        print(f"LEFT OUT: the suites {others}; `make test-all` runs everything", file=sys.stderr)
        print(*selected)
    elif action == "next":
        make_test_s, now_s, *waiting = words
        turn = Turn(waiting, [], []) if wants_all else next_turn(waiting, int(make_test_s), TIME_BUDGET_S - int(now_s))
        if waiting and turn.suites == turn.sampled:
            print(f'LEFT OUT, as this machine is too slow: make test-suites SUITES="{" ".join(waiting)}"', file=sys.stderr)
            print("Of those, the quickest test ran of:", *turn.sampled or ["none"], file=sys.stderr)
        for names in turn:
            print(*names)
    else:
        sys.exit(__doc__)


if __name__ == "__main__":
    main(*sys.argv[1:])

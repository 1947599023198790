"""The time of queries in a short and in a long history of finished jobs, in turns. Their answers are equally long in both."""

from __future__ import annotations

import statistics
import sys
import time

from harness import Cluster, output, until

#: The last so many jobs stand for the last week. They are all of the short history.
WEEK = 10_000
#: Jobs of the user `rare`, spread over each history. The user `ada` has one job in a hundred.
RARE = 100
ROUNDS = 41


def finish(cluster: Cluster, user: str, count: int) -> None:
    """The jobs wait for a held one, and end when that is cancelled."""
    if count:
        followers = "".join(f'[jobs.j{n}]\ncommand = "true"\nafter = ["first"]\n' for n in range(1, count))
        (cluster.dir / "jobs.toml").write_text('[jobs.first]\ncommand = "true"\nhold = true\n' + followers)
        ids = cluster.berth("submit", "jobs.toml", "-o", "name", env={**cluster.env, "USER": user}).split()
        cluster.berth("cancel", min(map(int, ids)))


def fill(cluster: Cluster, jobs: int) -> dict[str, list[str]]:
    """Makes a history, and returns the queries."""
    cluster.env["TZ"] = "UTC"
    cluster.start_masters({})
    cluster.berth("slurm", "install", cluster.dir / "bin")
    weeks, since = jobs // WEEK, ""
    for week in range(weeks):
        if week == weeks - 1:
            # `sacct` takes whole seconds.
            time.sleep(1.1)
            since = time.strftime("%Y-%m-%dT%H:%M:%S", time.gmtime())
        rare = RARE * (week + 1) // weeks - RARE * week // weeks
        for user, count in {"rare": rare, "ada": WEEK // 100, "others": WEEK - WEEK // 100 - rare}.items():
            finish(cluster, user, count)
        until("all jobs end", lambda: not cluster.berth("jobs", "-o", "name"))
    return {
        "sacct, one user's last week": [str(cluster.dir / "bin/sacct"), "-nX", "-u", "ada", "-S", since],
        "berth jobs --all, a rare user": ["berth", "jobs", "--all", "--user", "rare", "--limit", "1000", "-o", "name"],
        "berth report, last week": ["berth", "report", "--since", "7d"],
    }


def timed(cluster: Cluster, command: list[str]) -> tuple[float, int]:
    """Milliseconds, and lines of output."""
    began = time.perf_counter()
    lines = output(*command, env=cluster.env).count("\n")
    return (time.perf_counter() - began) * 1_000, lines


def main() -> None:
    """Prints the medians, and their ratio."""
    jobs = max(int(sys.argv[1]) // WEEK, 1) * WEEK if sys.argv[1:] else 1_000_000
    with Cluster() as short, Cluster() as long:
        sides = [(short, fill(short, WEEK)), (long, fill(long, jobs))]
        print(f"{'finished jobs':32}{'lines':>6}{WEEK:12,}{jobs:12,}{'ratio':>8}")
        for name in sides[0][1]:
            rounds = [[timed(cluster, queries[name]) for cluster, queries in sides] for _ in range(ROUNDS)]
            lines = {count for both in rounds for _, count in both}
            if len(lines) > 1:
                sys.exit(f"{name}: the answers differ in length: {lines}")
            few, many = (statistics.median(both[side][0] for both in rounds) for side in (0, 1))
            print(f"{name:32}{lines.pop():6}{few:9.1f} ms{many:9.1f} ms{many / few:8.2f}")


if __name__ == "__main__":
    main()

"""What pending batch scripts with a large environment cost a master in memory and disk writes."""

from __future__ import annotations

import sys

from clusters import under_berth

#: 100 variables of 400 random bytes, which all jobs have. Each job also has a variable and a script of its own.
FILL = r"""
for n in $(seq 100); do export "MODULE_$n=$(head -c 300 /dev/urandom | base64 -w0)"; done
measure() {
    echo "$1" $(awk '/^RssAnon|^write_bytes/ { print $2 }' "/proc/$SCHEDULER_PID/"{status,io})
}
measure 0
for part in 1 2 3 4; do
    seq "$1" | xargs -P4 -I{} sbatch -Q -H "--export=ALL,SEED=$part{}" --wrap "python train.py --seed $part{}" || exit
    measure $((part * $1))
done
"""


def main() -> None:
    """Prints the cost per job at a quarter, a half, three quarters and all of the jobs."""
    quarter = int(sys.argv[1]) // 4 if sys.argv[1:] else 2_500
    output = under_berth(["bash", "-c", FILL, "bash", str(quarter)])
    (_, idle_kib, idle_written), *rows = [[int(word) for word in line.split()] for line in output.splitlines()]
    print(f"{'scripts':>8}{'memory each, kB':>18}{'written each, kB':>19}")
    for jobs, kib, written in rows:
        print(f"{jobs:8}{(kib - idle_kib) * 1.024 / jobs:18.1f}{(written - idle_written) / 1000 / jobs:19.1f}")


if __name__ == "__main__":
    main()

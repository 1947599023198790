"""The speed of Slurm's commands under Berth and under a real Slurm, in turns."""

from __future__ import annotations

import statistics
import subprocess
import sys

from clusters import under_berth, under_slurm

ROUNDS = 3
#: What is timed, how often, and what comes before.
WORK = {
    "srun true": (["srun", "true"], 30, 0),
    "sbatch, one after the other": (["sbatch", "-Q", "-H", "--wrap", "true"], 500, 0),
    "squeue with 10,000 jobs": (["squeue"], 10, 9_500),
}
#: Run by a shell, so that both sides have the same one around them.
TIMED = 'timed() { began=$(date +%s%N); for _ in $(seq "$1"); do "${@:2}" > /dev/null || exit; done; echo $((($(date +%s%N) - began) / $1)); }'
#: No two of these jobs are alike. A third each is held, waits for its time, or waits for a held job.
FILL = r"""fill() {
    waits=(-H --begin=now+1day "-d afterok:$(squeue -h -t PD -o %i | tail -1)") partitions=(batch gpu)
    printf '#!/bin/sh\npython train.py "$@"\n' > train.sh
    for n in $(seq "$1"); do
        echo "${waits[n % 3]} -p ${partitions[n % 2]} -J train-$n -c $((n % 7 + 1)) --mem=$((n + 500)) --gres=gpu:$((n % 4 + 1))" \
            "-t $((n % 900 + 5)) --nice=$((n % 11)) --comment=sweep-$n -o logs/$n-%j.out train.sh --seed $n"
    done | xargs -r -P4 -L1 sbatch -Q
}"""


def script() -> str:
    """Prints nanoseconds for each kind of work."""
    lines = [TIMED, FILL]
    for words, times, jobs in WORK.values():
        lines += [f"fill {jobs}", f"timed {times} {subprocess.list2cmdline(words)}"]
    return "\n".join([*lines, "squeue -h | wc -l"])


def main() -> None:
    """Prints the medians, and their ratio."""
    rounds = []
    for _ in range(int(sys.argv[1]) if sys.argv[1:] else ROUNDS):
        both = [under(["bash", "-c", script()]).split() for under in (under_berth, under_slurm)]
        if any(told[-1:] != ["10000"] for told in both):
            sys.exit(f"not all jobs were there: {both}")
        rounds.append(both)
    print(f"{'':30}{'Berth, ms':>12}{'Slurm, ms':>12}{'ratio':>8}")
    for index, name in enumerate(WORK):
        berth, slurm = (statistics.median(int(both[side][index]) / 1e6 for both in rounds) for side in (0, 1))
        print(f"{name:30}{berth:12.1f}{slurm:12.1f}{berth / slurm:8.2f}")


if __name__ == "__main__":
    main()

"""Holds Berth's answers against those that a real Slurm has given: compare.py [--record] [CASE...].

With `--record`, a real Slurm answers anew first.
"""

from __future__ import annotations

import difflib
import getpass
import os
import re
import sys

from clusters import HERE, under_berth, under_slurm

#: Times and names, which are never the same.
VARYING = [
    # Either system says so whenever it is slow to start a job.
    (r"^(srun|salloc): (job \d+ (queued and waiting for|has been allocated) resources|Pending job allocation \d+)\n", ""),
    (r"(?!2035)\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d", "WHEN"),
    (r"^\w{3} \w{3} \d\d \d\d:\d\d:\d\d \d{4}$", "WHEN"),
    (r"(?<![\d:-])(00:0[0-3]:\d\d|0[0-3]:\d\d\.\d{3}|[0-3]:\d\d)(?![\d:])", "SPAN"),
    (r"1-02:2\d:\d\d|(?:(?<=TIME_LEFT@)|(?<=TimeLeft: TIME_LEFT@@))1-02:30:00", "SPAN"),
    (r"(AllocNode:Sid=|AllocNodes: ).*?(?= |$)", r"\1HOST"),
    (r"^((PendingTime|ElapsedRaw|CPUTimeRAW|PlannedCPURAW): \w+).*", r"\1 SPAN"),
    (r"(LAUNCH_NODE_IPADDR|SRUN_COMM_HOST)=[\d.]+$", r"\1=ADDRESS"),
    (r"127\.0\.0\.\[11-12\]", "n[1-2]"),
    (r"127\.0\.0\.11\b", "n1"),
    (r"127\.0\.0\.12\b", "n2"),
]


def plain(text: str) -> list[str]:
    """As if root had asked, without what varies, and without the values that `different` lists."""
    user = getpass.getuser()
    if user != "root":
        text = re.sub(rf"\b({re.escape(user)}|{re.escape(user[:8])})\b", "root", text).replace(f"({os.getuid()})", "(0)").replace(f"by {os.getuid()}", "by 0")
    for pattern, word in VARYING:
        text = re.sub(pattern, word, text, flags=re.MULTILINE)
    for pattern in (line for line in (HERE / "different").read_text().splitlines() if line and not line.startswith("#")):
        text = re.sub(pattern, r"\1*", text, flags=re.MULTILINE)
    return text.splitlines(keepends=True)


def main(words: list[str]) -> int:
    """Returns the number of cases that differ."""
    failed = 0
    for case in [word for word in words if word != "--record"] or sorted(file.stem for file in HERE.glob("cases/*.sh")):
        command, answers = ["bash", "-c", f'. "$CASES/functions.bash"; . "$CASES/{case}.sh"'], HERE / f"answers/{case}.txt"
        if "--record" in words:
            answers.write_text("".join(plain(under_slurm(command))))
        recorded = answers.read_text().splitlines(keepends=True)
        difference = list(difflib.unified_diff(recorded, plain(under_berth(command)), "Slurm", "Berth", n=1))
        print(f"{case}: {'differs' if difference else 'the same'} in {len(recorded)} lines\n{''.join(difference)}", end="", flush=True)
        failed += bool(difference)
    return failed


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))

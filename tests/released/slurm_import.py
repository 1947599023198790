"""slurm_import.py PROGRAMS SITE SCRATCH: `berth slurm import` still has the output of 0.3.0, and its commands do what `--apply` does."""

from __future__ import annotations

import json
import os
import sys
from pathlib import Path
from typing import Any

from harness import Cluster, output

IMPORT = "berth slurm import slurm.conf"
#: Settings that 0.3.0 lost.
MORE = """PreemptType=preempt/partition_prio
PreemptMode=REQUEUE
PreemptExemptTime=90
PriorityType=priority/basic
PartitionName=low Nodes=n3 PriorityTier=0 AllowGroups=a,b MaxNodes=1 MaxMemPerNode=1500 DefCpuPerGPU=2 DefMemPerGPU=1500 State=DOWN
PartitionName=owned Nodes=ALL AllowAccounts=vision
PartitionName=empty Nodes=""
"""


def extends(new: Any, old: Any) -> bool:
    """Objects may gain keys."""
    if isinstance(old, dict):
        return all(extends(new[key], value) for key, value in old.items())
    return len(new) == len(old) and all(map(extends, new, old)) if isinstance(old, list) else new == old


def main(programs: Path, site: Path, scratch: Path) -> None:
    with Cluster(directory=scratch, env={"PATH": f"{programs}:{os.environ['PATH']}", "HOME": str(scratch)}) as cluster:

        def shell(script: str, directory: Path = scratch) -> str:
            return output("bash", "-eo", "pipefail", "-c", script, cwd=directory, env=cluster.env)

        lines = iter(shell(IMPORT, site).splitlines())
        for old in (site / "output.txt").read_text().splitlines():
            assert any(line.partition(" --state ")[0] == old for line in lines), old
        shown = json.loads(shell(f"{IMPORT} -o json", site))
        assert extends(shown, json.loads((site / "output.json").read_text())), shown

        (scratch / "slurm.conf").write_text((site / "slurm.conf").read_text() + MORE)
        assert shell(f"{IMPORT} -o name").split() == ["batch", "owned", "staff"]
        cluster.start_masters({})
        applied = shell(f"{IMPORT} --apply > /dev/null; berth config export")
        assert applied.count('state = "closed"') == 4, applied
        for way in ("| sh -e", "| grep '^berth queue set' | sh -e", "--site-file | berth config apply -"):
            shell(f"echo '#' | berth config apply - --prune; {IMPORT} {way}")
            assert shell("berth config export") == applied, way


if __name__ == "__main__":
    main(*(Path(name).resolve() for name in sys.argv[1:4]))

"""Slurm's clients, as their registries have them. Each class needs the Python of its environment."""

import os
import sys
import unittest
from pathlib import Path

from clusters import HERE, under_berth

os.environ["PATH"] = f"{Path(sys.executable).parent}:{os.environ['PATH']}"


class Case(unittest.TestCase):
    def says(self, script, *lines):
        told = under_berth(["bash", "-c", f'. "$CASES/functions.bash"; cp {HERE}/programs/* .; {script}'])
        self.assertEqual(told.splitlines()[-len(lines) :], list(lines), told)


class Clients(Case):
    def test_submitit(self):
        self.says("python submitted.py", "slurm [0, 1, 4, 9, 16] [(0, 0), (1, 0), (2, 1), (3, 1)]", "True", "2 True")

    def test_hydra(self):
        script = "python sweep.py -m +rate=1,2,3 hydra/launcher=submitit_slurm hydra.launcher.gpus_per_node=2 && cat rate-*"
        self.says(script, "1 on 2 GPUs", "2 on 2 GPUs", "3 on 2 GPUs")

    def test_dask(self):
        self.says("python workers.py 2> log || cat log; await '! squeue -h | grep .'; sacct -nXP -o account", "45 2", "vision", "vision")

    def test_snakemake(self):
        quick = "--slurm-init-seconds-before-status-checks 1 --seconds-between-status-checks 1"
        self.says(f"snakemake --executor slurm --jobs 2 --default-resources {quick} && cat both.txt", "a 2 1", "b 2 1")


class Lightning(Case):
    def test_it_requeues_itself(self):
        submit = "sbatch -Q -N2 --ntasks-per-node=1 --mem=4G -t 30 --signal=SIGUSR1@90 --open-mode=append -o out --wrap 'srun python requeued.py'"
        script = f"{submit}; for _ in 1 2 3; do await [ -e trains ]; done; scancel -s USR1 1; for _ in 1 2 3; do is 1 COMPLETED; done"
        told = [f"rank {rank} of 2 resumes: {resumes}" for rank in (0, 1) for resumes in (False, True)]
        self.says(f"{script}; cat out; grep -o 'rank . of.*' out | sort; sacct -nDXP -o state", *told, "REQUEUED", "COMPLETED")


class OpenMpi(Case):
    kind = "pmix"

    def test_under_srun(self):
        start = f"srun --mpi={self.kind} -N2 -n5"
        self.says(f"{start} python ranks.py 7 > /dev/null 2>&1; echo $?; {start} -m cyclic python ranks.py", "7", "5 ranks, sum 10")

    def test_mpirun_in_an_allocation(self):
        allowed = "OMPI_ALLOW_RUN_AS_ROOT=1 OMPI_ALLOW_RUN_AS_ROOT_CONFIRM=1 PRTE_MCA_hwloc_default_binding_policy=none"
        self.says(f"{allowed} sbatch -QW -N2 --ntasks-per-node=2 -o out --wrap 'mpirun python ranks.py'; cat out", "4 ranks, sum 6")


class Mpich(OpenMpi):
    kind = "pmi2"

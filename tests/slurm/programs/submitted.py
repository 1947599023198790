"""submitit: an array, a gang, a failure, a cancelled job, and one that saves before its time limit and is queued again."""

import time
from pathlib import Path

import submitit


class Counter(submitit.helpers.Checkpointable):
    """Pickled when the signal comes."""

    def __init__(self) -> None:
        self.starts = 0

    def __call__(self) -> int:
        self.starts += 1
        if self.starts == 1:
            time.sleep(600)
        return self.starts


def place() -> tuple[int, int]:
    """Of a task."""
    environment = submitit.JobEnvironment()
    return environment.global_rank, environment.node


executor = submitit.AutoExecutor(folder="logs/%j")
executor.update_parameters(timeout_min=1, slurm_partition="gpu", slurm_signal_delay_s=30, mem_gb=1)
again = executor.submit(Counter())
executor.update_parameters(timeout_min=10, slurm_array_parallelism=2)
array = executor.map_array(pow, range(5), [2] * 5)
failing, endless = executor.submit(int, "x"), executor.submit(time.sleep, 600)
executor.update_parameters(nodes=2, tasks_per_node=2, gpus_per_node=2)
print(executor.cluster, [job.result() for job in array], executor.submit(place).results())
print("invalid literal" in str(failing.exception()))
endless.cancel()
while "CANCELLED" not in endless.get_info()["State"]:
    time.sleep(0.2)
print(again.result(), "requeue" in Path(again.paths.stdout).read_text().lower())

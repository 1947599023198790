"""dask-jobqueue: workers come as jobs, and go."""

import os

from dask.distributed import Client
from dask_jobqueue import SLURMCluster

options = {"cores": 2, "processes": 1, "memory": "1GB", "queue": "gpu", "account": "vision", "walltime": "00:10:00"}
with SLURMCluster(**options, scheduler_options={"host": "127.0.0.1", "dashboard_address": None}, worker_extra_args=["--host", "127.0.0.1"]) as cluster:
    cluster.scale(jobs=2)
    with Client(cluster) as client:
        client.wait_for_workers(2, timeout=200)
        print(sum(client.gather(client.map(abs, range(-9, 0)))), len(set(client.run(os.getenv, "SLURM_JOB_ID").values())))

"""Runs a script under torchrun on two GPUs, prints the job's events, and requeues it once if it fails.

    pip install './sdk/python[grpc]'
    export BERTH_ADDR=m1:7600,m2:7600,m3:7600 BERTH_TLS_DIR=DIRECTORY
    python torchrun.py SCRIPT [ARGUMENT...]

The nodes need the current directory, and PyTorch on their PATH or in the Conda environment that is active here.
"""

from __future__ import annotations

import getpass
import os
import sys
import time
from collections.abc import Callable
from typing import TypeVar

import grpc
from berth.v1 import jobs_pb2, jobs_pb2_grpc
from berth.v1.calls import connect, error_info, new_key

Response = TypeVar("Response")
FINAL_KINDS = {"job.finished", "job.failed", "job.cancelled", "job.timed_out", "job.rejected"}
#: The master is gone, or has no leader yet.
TRANSIENT = {grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.DEADLINE_EXCEEDED}
TIMEOUT_S = 15
RETRIES = 30


def retry(call: Callable[[], Response]) -> Response:
    """A request keeps its key, so repeating it never makes a second job."""
    for _ in range(RETRIES):
        try:
            return call()
        except grpc.RpcError as error:
            if error.code() not in TRANSIENT:
                raise
            time.sleep(1)
    return call()


def submit(jobs: jobs_pb2_grpc.JobsStub, command: list[str]) -> int:
    request = jobs_pb2.SubmitRequest(key=new_key())
    spec = request.spec
    spec.name = "train"
    spec.user = getpass.getuser()
    spec.launcher.name = "torchrun"
    spec.origin.directory = os.getcwd()
    spec.restart.max_restarts = 0
    if prefix := os.environ.get("CONDA_PREFIX"):
        spec.env["CONDA_PREFIX"] = prefix
    workers = spec.groups.add(name="worker", command=command, min_workers=2)
    workers.resources.milligpu = 1000
    workers.resources.millicpu = 1000
    return retry(lambda: jobs.Submit(request, timeout=TIMEOUT_S)).job


def follow(jobs: jobs_pb2_grpc.JobsStub, job: int) -> str:
    """Returns the kind of the final event. All masters number events alike, so a new stream resumes where one broke."""
    request = jobs_pb2.WatchRequest(job=job, from_seq=1)
    while True:
        try:
            for event in jobs.Watch(request):
                print(event.seq, event.kind, event.text, flush=True)
                request.from_seq = event.seq + 1
                if event.kind in FINAL_KINDS:
                    return event.kind
        except grpc.RpcError as error:
            if error.code() not in TRANSIENT:
                raise
        print("reconnecting", file=sys.stderr)
        time.sleep(1)


def requeue(jobs: jobs_pb2_grpc.JobsStub, job: int) -> int:
    request = jobs_pb2.RequeueJobRequest(key=new_key(), job=job)
    return retry(lambda: jobs.Requeue(request, timeout=TIMEOUT_S)).job


def main(command: list[str]) -> int:
    with connect() as channel:
        jobs = jobs_pb2_grpc.JobsStub(channel)
        job = submit(jobs, command)
        end = follow(jobs, job)
        if end == "job.failed":
            end = follow(jobs, requeue(jobs, job))
    return 0 if end == "job.finished" else 1


if __name__ == "__main__":
    try:
        sys.exit(main(sys.argv[1:]) if sys.argv[1:] else __doc__)
    except grpc.RpcError as failure:
        sys.exit(f"{failure.details()}\n{error_info(failure)}")

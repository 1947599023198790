"""Drives Berth with gRPC alone: prepare the digits, train with torchrun, evaluate.

    pip install grpcio grpcio-tools
    export BERTH_ADDR=127.0.0.1:7600
    python client.py submit             # prints the ids of the three jobs
    python client.py scale ID 2
    python client.py wait ID

The nodes need PyTorch and scikit-learn in the Conda environment that is active here, and this directory.
"""

from __future__ import annotations

import argparse
import getpass
import os
import sys
import tempfile
import time
import uuid
from pathlib import Path

import grpc
from grpc_tools import protoc

HERE = Path(__file__).resolve().parent
REPOSITORY = Path(os.environ.get("BERTH_SOURCES", HERE.parent.parent))

# A program of your own would generate the stubs once and keep them, or take those of the wheel as torchrun.py does.
with tempfile.TemporaryDirectory() as stubs:
    files = [str(file) for file in (REPOSITORY / "proto/berth/v1").glob("*.proto")]
    includes = [f"-I{REPOSITORY}/proto", f"-I{Path(protoc.__file__).parent}/_proto"]
    if protoc.main(["protoc", *includes, f"--python_out={stubs}", f"--grpc_python_out={stubs}", *files]):
        sys.exit("the stubs cannot be generated; BERTH_SOURCES names a checkout of Berth")
    Path(stubs, "berth/__init__.py").touch()
    sys.path.insert(0, stubs)
    from berth.v1 import job_pb2, jobs_pb2, jobs_pb2_grpc, start_pb2


def new_key() -> str:
    """A UUIDv7. A call that is repeated with the same key is the same submission."""
    random = uuid.uuid4().int & ((1 << 76) - 1)
    return str(uuid.UUID(int=(time.time_ns() // 1_000_000) << 80 | 7 << 76 | random))


def job(key: str, command: list[str], after: str = "", workers: int = 1, gpus: int = 0) -> jobs_pb2.WorkflowJob:
    resources = job_pb2.Resources(milligpu=1000 * gpus, millicpu=1000)
    spec = job_pb2.JobSpec(
        user=getpass.getuser(),
        groups=[job_pb2.GroupSpec(name="worker", command=command, min_workers=workers, resources=resources)],
        env={name: os.environ[name] for name in ["CONDA_PREFIX", "STEPS", "PAUSE"] if name in os.environ},
        origin=start_pb2.Origin(directory=str(HERE)),
    )
    return jobs_pb2.WorkflowJob(key=key, spec=spec, after=[jobs_pb2.After(name=after)] if after else [])


def submit(jobs: jobs_pb2_grpc.JobsStub) -> None:
    train = job("train", ["train.py"], after="prepare", workers=4, gpus=1)
    train.spec.launcher.name = "torchrun"
    train.spec.checkpoint.watch.pattern = "out/checkpoint.pt"
    train.spec.checkpoint.copies = 1
    steps = [job("prepare", ["python", "prepare.py"]), train, job("evaluate", ["python", "evaluate.py"], after="train")]
    accepted = jobs.SubmitWorkflow(jobs_pb2.SubmitWorkflowRequest(key=new_key(), name="digits", jobs=steps))
    print(*accepted.jobs)


def wait(jobs: jobs_pb2_grpc.JobsStub, number: int) -> None:
    while not (seen := jobs.Get(jobs_pb2.GetJobRequest(job=number))).HasField("outcome"):
        time.sleep(1)
    for chunk in jobs.Logs(jobs_pb2.LogsRequest(job=number)):
        sys.stdout.buffer.write(chunk.data)
    if seen.state != job_pb2.JOB_STATE_COMPLETED:
        sys.exit(f"job {number}: {seen.reason_text}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("action", choices=["submit", "scale", "wait"])
    parser.add_argument("job", type=int, nargs="?", default=0)
    parser.add_argument("workers", type=int, nargs="?", default=0)
    args = parser.parse_args()
    # Any master takes any call. From another host than its own it asks for a certificate: use grpc.secure_channel.
    jobs = jobs_pb2_grpc.JobsStub(grpc.insecure_channel(os.environ["BERTH_ADDR"].split(",")[0]))
    try:
        if args.action == "submit":
            submit(jobs)
        elif args.action == "scale":
            print(jobs.Scale(jobs_pb2.ScaleJobRequest(job=args.job, min_workers=args.workers)).text)
        else:
            wait(jobs, args.job)
    except grpc.RpcError as error:
        sys.exit(error.details())


if __name__ == "__main__":
    main()

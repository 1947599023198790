"""`berth.v1` as the wheel ships it, whose contents are on PYTHONPATH."""

from __future__ import annotations

import asyncio
import importlib
import os
import re
import sys
import tempfile
import unittest
from pathlib import Path

import grpc
from berth.v1 import jobs_pb2, jobs_pb2_grpc, views_pb2, views_pb2_grpc
from berth.v1.calls import connect, connect_async, error_info, new_key
from cluster import ENVIRONMENTS, ROOT, TlsCluster
from harness import DEADLINE, Cluster, output, run

PROTOS = sorted((ROOT / "proto/berth/v1").glob("*.proto"))


class Runtime(unittest.TestCase):
    """Runs with the oldest and the newest libraries."""

    def test_every_module_loads(self) -> None:
        for file in PROTOS:
            module = importlib.import_module(f"berth.v1.{file.stem}_pb2")
            for service in module.DESCRIPTOR.services_by_name:
                self.assertIn(f"{service}Stub", dir(importlib.import_module(f"{module.__name__}_grpc")))

    def test_package_needs_only_the_standard_library(self) -> None:
        run(sys.executable, "-S", "-c", "import berth, berth.v1")
        self.assertIn("extra `grpc`", run(sys.executable, "-S", "-c", "import berth.v1.calls", code=1).stderr)

    def test_address_without_a_port_is_refused(self) -> None:
        self.assertRaisesRegex(ValueError, "`localhost` is not HOST:PORT", connect, "localhost")

    def test_local_master_needs_no_certificate(self) -> None:
        with Cluster() as cluster:
            cluster.start_masters({"socket": cluster.dir / "socket"})
            address = cluster.addresses[0]
            for target in (address, f"{address},{address}", f"unix:{cluster.dir}/socket"):
                with connect(target) as channel:
                    self.assertTrue(views_pb2_grpc.ViewsStub(channel).GetCaller(views_pb2.GetCallerRequest(), timeout=DEADLINE).role)

    def test_keys_and_errors_over_tls(self) -> None:
        with TlsCluster() as cluster:
            cluster.start_all()
            channel = cluster.enter_context(connect(f"localhost:{cluster.port + 1},localhost:{cluster.port}", cluster.env["BERTH_TLS_DIR"]))
            jobs = jobs_pb2_grpc.JobsStub(channel)
            request = jobs_pb2.SubmitRequest(key=new_key())
            request.spec.name = "hello"
            group = request.spec.groups.add(name="worker", command=["true"], min_workers=1)
            self.assertEqual([jobs.Submit(request, timeout=DEADLINE).duplicate for _ in range(2)], [False, True])

            request.key, group.resources.milligpu = new_key(), 1500
            info = error_info(jobs.Submit.future(request, timeout=DEADLINE).exception())
            self.assertIn(info.reason, ("INVALID_JOB", "JOB_INVALID"))
            self.assertEqual([field.field for field in info.fields], ["spec.groups[0].resources.gpus"])

            cluster.kill("m1")
            lost = jobs.Submit.future(request, timeout=DEADLINE).exception()
            self.assertEqual((lost.code(), error_info(lost).reason), (grpc.StatusCode.UNAVAILABLE, ""))

    def test_asyncio_over_tls(self) -> None:
        async def get_unknown_job(cluster: TlsCluster) -> None:
            async with connect_async(cluster.addresses[0], cluster.env["BERTH_TLS_DIR"]) as channel:
                await jobs_pb2_grpc.JobsStub(channel).Get(jobs_pb2.GetJobRequest(job=7), timeout=DEADLINE)

        with TlsCluster() as cluster:
            cluster.start_all()
            with self.assertRaises(grpc.aio.AioRpcError) as raised:
                asyncio.run(get_unknown_job(cluster))
            self.assertEqual(error_info(raised.exception).reason, "JOB_NOT_FOUND")


class Tools(unittest.TestCase):
    """Needs mypy and protoc."""

    def test_manual_examples_run(self) -> None:
        page = (ROOT / "docs/reference/api.md").read_text()
        (python,) = re.findall(r"```python\n(.*?)```", page, re.DOTALL)
        (shell,) = re.findall(r"```sh\n(grpcurl.*?)```", page, re.DOTALL)
        with TlsCluster() as cluster:
            cluster.start_all()
            self.assertRegex(output(sys.executable, "-c", python, env=cluster.env), "^1 JOB_STATE_")
            env = {**cluster.env, "PATH": f"{ENVIRONMENTS}/grpc-clients/bin:{cluster.env['PATH']}"}
            self.assertIn('"name": "hello"', output("bash", "-c", shell.replace("m1:7600", cluster.addresses[0]), env=env))

    def test_types_are_checked(self) -> None:
        with tempfile.TemporaryDirectory() as cache:
            mypy = [sys.executable, "-m", "mypy", "--strict", "--follow-imports=silent", "--cache-dir", cache]
            run(*mypy, ROOT / "examples/grpc/torchrun.py")
            # mypy reports nothing about an installed package, so it gets the module as a program.
            calls = (ROOT / "sdk/python/berth/v1/calls.py").read_text()
            run(*mypy, "-c", calls.replace("from . import", "from berth.v1 import"))
            wrong = "from berth.v1 import calls, jobs_pb2_grpc; jobs_pb2_grpc.JobsStub(calls.connect()).Get(7)"
            self.assertIn('expected "GetJobRequest"', output(*mypy, "-c", wrong, code=1))

    def test_programs_with_their_own_stubs_keep_working(self) -> None:
        with tempfile.TemporaryDirectory() as own:
            run(sys.executable, "-m", "grpc_tools.protoc", f"-I{ROOT}/proto", f"--python_out={own}", f"--grpc_python_out={own}", *PROTOS)
            program = "from berth.v1 import jobs_pb2_grpc; print(jobs_pb2_grpc.__file__)"
            # Python prefers an installed package to a bare directory.
            self.assertIn(os.environ["PYTHONPATH"], output(sys.executable, "-c", program, cwd=own))
            Path(own, "berth/__init__.py").touch()
            self.assertIn(own, output(sys.executable, "-c", program, cwd=own))

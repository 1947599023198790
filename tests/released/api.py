"""The gRPC API as a release knew it. Messages are dictionaries, in protobuf's JSON mapping with the field names of the `.proto` files."""

from __future__ import annotations

import gzip
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import grpc
from google.protobuf import descriptor_pb2, descriptor_pool, json_format, message_factory
from harness import DEADLINE, run

Message = dict[str, Any]
DESCRIPTORS = "descriptors.pb.gz"


def save_descriptors(fixture: Path) -> None:
    """Compiles the `.proto` files of the commit that the fixture is named after."""
    with tempfile.TemporaryDirectory() as directory:
        run("git", "archive", "--output", f"{directory}/protos.tar", f"{fixture.name}:proto", cwd=Path(__file__).resolve().parents[2])
        run("tar", "--extract", "--file", "protos.tar", cwd=directory)
        files = sorted(file.relative_to(directory) for file in Path(directory).glob("berth/v1/*.proto"))
        run(sys.executable, "-m", "grpc_tools.protoc", "-I.", "--include_imports", "-oall.pb", *files, cwd=directory)
        (fixture / DESCRIPTORS).write_bytes(gzip.compress(Path(directory, "all.pb").read_bytes(), mtime=0))


class ReleasedApi:
    """Methods are named like `Jobs/Submit`."""

    def __init__(self, fixture: Path, address: str) -> None:
        self.channel = grpc.insecure_channel(address, [("grpc.enable_http_proxy", 0), ("grpc.use_local_subchannel_pool", 1)])
        self.pool = descriptor_pool.DescriptorPool()
        for file in descriptor_pb2.FileDescriptorSet.FromString(gzip.decompress((fixture / DESCRIPTORS).read_bytes())).file:
            self.pool.Add(file)

    def message_class(self, method: str, side: str) -> Any:
        descriptor = self.pool.FindMethodByName(f"berth.v1.{method.replace('/', '.')}")
        return message_factory.GetMessageClass(getattr(descriptor, f"{side}_type"))

    def decode(self, method: str, side: str, data: bytes) -> Message:
        """`side` is `input` or `output`."""
        return json_format.MessageToDict(self.message_class(method, side).FromString(data), preserving_proto_field_name=True)

    def stream(self, method: str, requests: list[Message]) -> Iterator[Message]:
        """On the wire, a unary call is a stream of one message in each direction."""
        encoded = [json_format.ParseDict(request, self.message_class(method, "input")()).SerializeToString() for request in requests]
        call = self.channel.stream_stream(f"/berth.v1.{method}")(iter(encoded), timeout=DEADLINE)
        try:
            for data in call:
                yield self.decode(method, "output", data)
        finally:
            call.cancel()

    def call(self, method: str, **request: Any) -> Message:
        [response] = self.stream(method, [request])
        return response

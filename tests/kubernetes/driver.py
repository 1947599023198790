"""driver.py ROOT KUBECONFIG: stands in for the kubelet's plugin of a DRA driver.

For each device of its claims a container gets a variable, such as DEVICE_3=gpu-3, by the way that real devices take.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import grpc
from api import Api
from objects import DRIVER

KIND = "example.org/gpu"
SOCKET = "lib/kubelet/plugins_registry/gpu.sock"


def field(number: int, value: str | bytes) -> bytes:
    """Protobuf without a compiler: all fields here are texts or messages."""
    value = value.encode() if isinstance(value, str) else value
    head, size = [number << 3 | 2], len(value)
    while size > 127:
        head.append(size & 127 | 128)
        size >>= 7
    return bytes([*head, size]) + value


def message(*values: str | bytes) -> bytes:
    return b"".join(field(number, value) for number, value in enumerate(values, 1))


def fields(data: bytes) -> Iterator[bytes]:
    rest = iter(data)
    for _tag in rest:
        size = 0
        for place, byte in enumerate(rest):
            size |= (byte & 127) << 7 * place
            if byte < 128:
                break
        yield bytes([next(rest) for _ in range(size)])


class Driver(grpc.GenericRpcHandler):
    def __init__(self, api: Api) -> None:
        self.api = api

    def service(self, details):
        answer = {
            "GetInfo": lambda _: message("DRAPlugin", DRIVER, f"/var/{SOCKET}", "v1.DRAPlugin"),
            "NotifyRegistrationStatus": self.registered,
            "NodePrepareResources": lambda request: b"".join(map(self.prepare, fields(request))),
            "NodeUnprepareResources": lambda request: b"".join(map(self.unprepare, fields(request))),
        }.get(details.method.rpartition("/")[2])
        return answer and grpc.unary_unary_rpc_method_handler(lambda request, _: answer(request))

    def registered(self, status: bytes) -> bytes:
        print("is registered" if status == b"\x08\x01" else status)
        return b""

    def prepare(self, claim: bytes) -> bytes:
        namespace, uid, name = (value.decode() for value in fields(claim))
        results = self.api.get("ResourceClaim", name, namespace)["status"]["allocation"]["devices"]["results"]
        devices = [message(one["request"], one["pool"], one["device"], f"{KIND}={one['device']}") for one in results]
        return field(1, message(uid, b"".join(field(1, device) for device in devices)))

    def unprepare(self, claim: bytes) -> bytes:
        _, uid, _ = fields(claim)
        return field(1, message(uid, b""))


def main(root: Path, kubeconfig: Path) -> None:
    devices = [
        {"name": f"gpu-{index}", "containerEdits": {"env": [f"DEVICE_{index}=gpu-{index}"]}} for index in range(8)
    ]
    (root / "cdi/gpu.json").write_text(json.dumps({"cdiVersion": "0.5.0", "kind": KIND, "devices": devices}))
    config = json.loads(kubeconfig.read_text())
    api = Api(config["clusters"][0]["cluster"]["certificate-authority"], config["users"][0]["user"]["token"])
    server = grpc.server(ThreadPoolExecutor(2), [Driver(api)])
    server.add_insecure_port(f"unix:{root / SOCKET}")
    server.start()
    server.wait_for_termination()


if __name__ == "__main__":
    main(*map(Path, sys.argv[1:]))

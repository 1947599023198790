"""moto's EC2 on loopback, behind a proxy that injects faults and adds the rules of EC2 that moto lacks.

Prints its port. Each line of input is then a JSON list of a method of `Proxy` and its arguments, and gets a line of JSON
in return. Ends with its input.
"""

from __future__ import annotations

import base64
import email
import gzip
import json
import os
import re
import sys
import threading
from dataclasses import dataclass
from email.message import Message
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any
from urllib.parse import parse_qsl
from xml.etree import ElementTree

import botocore.session
from botocore.auth import SigV4Auth
from botocore.awsrequest import AWSRequest
from botocore.credentials import Credentials
from botocore.model import Shape
from moto.core import DEFAULT_ACCOUNT_ID
from moto.ec2.models import ec2_backends
from moto.ec2.models.instances import StateReason
from moto.server import create_backend_app

REGION = os.environ["AWS_DEFAULT_REGION"]
KEYS = Credentials(os.environ["AWS_ACCESS_KEY_ID"], os.environ["AWS_SECRET_ACCESS_KEY"])
MODEL = botocore.session.get_session().get_service_model("ec2")
MAX_USER_DATA_BYTES = 16 << 10
STATUSES = {"InsufficientInstanceCapacity": 500, "InternalError": 500, "RequestLimitExceeded": 503}


@dataclass
class Answer:
    status: int
    body: bytes


@dataclass
class Launch:
    query: dict[str, str]
    answer: Answer
    is_listed: bool


def error(code: str, message: str = "Refused by the proxy.") -> Answer:
    body = f"<Response><Errors><Error><Code>{code}</Code><Message>{message}</Message></Error></Errors></Response>"
    return Answer(STATUSES.get(code, 400), body.encode())


def is_signed(headers: Message, body: bytes) -> bool:
    found = re.search(r"SignedHeaders=(\S+), Signature=(\w+)", headers.get("Authorization", ""))
    if not found:
        return False
    signed = {name: headers[name] for name in found[1].split(";")}
    request = AWSRequest("POST", f"http://{headers['Host']}/", signed, body)
    request.context["timestamp"] = headers["X-Amz-Date"]
    signer = SigV4Auth(KEYS, "ec2", REGION)
    return found[2] == signer.signature(signer.string_to_sign(request, signer.canonical_request(request)), request)


def is_parameter(shape: Shape, path: list[str]) -> bool:
    if not path:
        return shape.type_name not in ("list", "structure")
    if shape.type_name == "list":
        return path[0].isdigit() and is_parameter(shape.member, path[1:])
    for key, member in getattr(shape, "members", {}).items():
        name = member.serialization.get("queryName") or member.serialization.get("name", key)
        if path[0] == name[0].upper() + name[1:]:
            return is_parameter(member, path[1:])
    return False


def user_data_parts(encoded: str) -> list[str]:
    """Unpacks user data as cloud-init does."""
    data = base64.b64decode(encoded)
    if data.startswith(b"\x1f\x8b"):
        data = gzip.decompress(data)
    parts = email.message_from_string(data.decode()).walk()
    return [part.get_payload(decode=True).decode() for part in parts if not part.is_multipart()]


class Proxy:
    def __init__(self) -> None:
        self.moto = create_backend_app("ec2").test_client()
        self.backend = ec2_backends[DEFAULT_ACCOUNT_ID][REGION]
        self.lock = threading.Lock()
        self.queries: list[dict[str, str]] = []
        self.launches: dict[str, Launch] = {}
        self.heal()

    def forward(self, query: dict[str, str]) -> Answer:
        scope = f"AWS4-HMAC-SHA256 Credential={KEYS.access_key}/20200101/{REGION}/ec2/aws4_request"
        response = self.moto.post("/", data=query, headers={"Authorization": scope})
        return Answer(response.status_code, response.data)

    def answer(self, query: dict[str, str]) -> Answer:
        self.queries.append(query)
        shape = MODEL.operation_model(query["Action"]).input_shape
        for name in query.keys() - {"Action", "Version"}:
            if not is_parameter(shape, name.split(".")):
                return error("UnknownParameter", name)
        # A repeated launch needs no new capacity.
        if earlier := self.launches.get(query.get("ClientToken", "")):
            return earlier.answer if earlier.query == query else error("IdempotentParameterMismatch")
        for values, code in self.refusals.items():
            if values <= set(query.values()):
                return error(code)
        if query["Action"] == "RunInstances":
            return self.run_instances(query)
        if query["Action"] == "DescribeInstances":
            return self.describe_instances(query)
        return self.forward(query)

    def run_instances(self, query: dict[str, str]) -> Answer:
        if len(base64.b64decode(query["UserData"])) > MAX_USER_DATA_BYTES:
            return error("InvalidParameterValue", "User data is too long.")
        answer = self.forward(query)
        if answer.status == 200:
            self.launches[query["ClientToken"]] = Launch(query, answer, is_listed=not self.delays_listings)
        return answer

    def describe_instances(self, query: dict[str, str]) -> Answer:
        # EC2 may end a page early, and even send an empty one.
        answer = self.forward({**query, "MaxResults": "2"})
        root = ElementTree.fromstring(answer.body)
        for reservations in root.findall("{*}reservationSet"):
            for reservation in list(reservations):
                if not self.launches[reservation.findtext(".//{*}clientToken")].is_listed:
                    reservations.remove(reservation)
        return Answer(answer.status, ElementTree.tostring(root))

    def heal(self) -> None:
        self.refusals: dict[frozenset[str], str] = {}
        self.answers_to_lose: dict[str, int] = {}
        self.delays_listings = False
        for launch in self.launches.values():
            launch.is_listed = True

    def refuse(self, values: list[str], code: str) -> None:
        self.refusals[frozenset(values)] = code

    def lose_answers(self, action: str, count: int) -> None:
        self.answers_to_lose[action] = count

    def delay_listings(self) -> None:
        self.delays_listings = True

    def requests(self, action: str) -> list[dict[str, str]]:
        return [query for query in self.queries if query["Action"] == action]

    def subnets(self, zones: list[str]) -> list[str]:
        return [self.backend.get_default_subnets()[zone].id for zone in zones]

    def security_group(self) -> str:
        return self.backend.describe_security_groups()[0].id

    def create_template(self, name: str, data: dict[str, str]) -> None:
        query = {f"LaunchTemplateData.{key}": value for key, value in {"ImageId": "ami-12345678", **data}.items()}
        answer = self.forward({"Action": "CreateLaunchTemplate", "LaunchTemplateName": name, **query})
        assert answer.status == 200, answer

    def copy_launch(self, launch_key: str, cluster: str) -> None:
        query = {**self.launches[launch_key].query, "ClientToken": cluster}
        tag = next(name for name, value in query.items() if value == "berth:cluster")
        query[tag.removesuffix("Key") + "Value"] = cluster
        answer = self.run_instances(query)
        assert answer.status == 200, answer

    def stop(self, instance_id: str) -> None:
        self.backend.stop_instances([instance_id])

    def terminate(self, instance_id: str, reason: str) -> None:
        self.backend.terminate_instances([instance_id])
        self.backend.get_instance(instance_id).state_reason = StateReason(reason, reason)

    def instances(self) -> list[dict[str, Any]]:
        instances = []
        for reservation in self.backend.reservations.values():
            for instance in reservation.instances:
                parts = user_data_parts(self.launches[instance.client_token].query["UserData"])
                nodes = re.search(r"printf \S+ '([^']*)'", parts[-1])[1].splitlines()
                instances.append(
                    {
                        "id": instance.id,
                        "node": nodes[instance.ami_launch_index].split()[0],
                        "index": instance.ami_launch_index,
                        "launch_key": instance.client_token,
                        "instance_type": instance.instance_type,
                        "zone": self.backend.get_subnet(instance.subnet_id).availability_zone,
                        "is_spot": instance.lifecycle == "spot",
                        "is_running": instance.state in ("pending", "running"),
                        "user_data": parts,
                    }
                )
        return instances


PROXY = Proxy()


class Handler(BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        body = self.rfile.read(int(self.headers["Content-Length"]))
        query = dict(parse_qsl(body.decode(), keep_blank_values=True))
        with PROXY.lock:
            answer = PROXY.answer(query) if is_signed(self.headers, body) else error("AuthFailure")
            if PROXY.answers_to_lose.get(query["Action"]):
                PROXY.answers_to_lose[query["Action"]] -= 1
                return
        self.send_response(answer.status)
        self.send_header("Content-Length", str(len(answer.body)))
        self.end_headers()
        self.wfile.write(answer.body)


class Server(ThreadingHTTPServer):
    request_queue_size = 128


def main() -> None:
    ElementTree.register_namespace("", MODEL.metadata["xmlNamespace"])
    server = Server(("127.0.0.1", 0), Handler)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    print(server.server_port, flush=True)
    for line in sys.stdin:
        method, *arguments = json.loads(line)
        with PROXY.lock:
            print(json.dumps(getattr(PROXY, method)(*arguments)), flush=True)


if __name__ == "__main__":
    main()

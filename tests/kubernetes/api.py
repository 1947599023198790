"""A client of the API server, since `kubectl` is too slow for thousands of calls."""

from __future__ import annotations

import contextlib
import http.client
import json
import queue
import select
import ssl
from collections.abc import Iterator
from pathlib import Path

from harness import DEADLINE

PORT = 6443
#: What a call meets while the server is away.
AWAY = (OSError, http.client.HTTPException)
#: The version of each kind, and whether its objects are in namespaces.
KINDS = {
    "ConfigMap": ("v1", True),
    "CustomResourceDefinition": ("apiextensions.k8s.io/v1", False),
    "Event": ("v1", True),
    "Namespace": ("v1", False),
    "Node": ("v1", False),
    "PersistentVolume": ("v1", False),
    "PersistentVolumeClaim": ("v1", True),
    "Pod": ("v1", True),
    "DaemonSet": ("apps/v1", True),
    "Job": ("batch/v1", True),
    "Lease": ("coordination.k8s.io/v1", True),
    "PodGroup": ("scheduling.x-k8s.io/v1alpha1", True),
    "DeviceClass": ("resource.k8s.io/v1", False),
    "ResourceClaim": ("resource.k8s.io/v1", True),
    "ResourceClaimTemplate": ("resource.k8s.io/v1", True),
    "ResourceSlice": ("resource.k8s.io/v1", False),
    "PriorityClass": ("scheduling.k8s.io/v1", False),
    "StorageClass": ("storage.k8s.io/v1", False),
}


class Refused(Exception):
    def __init__(self, status: int, text: str) -> None:
        super().__init__(f"{status}: {text}")
        self.status = status


def path(kind: str, name: str = "", namespace: str = "") -> str:
    version, is_namespaced = KINDS[kind]
    within = f"namespaces/{namespace}" if is_namespaced and namespace else ""
    plural = kind.lower() + ("es" if kind.endswith("s") else "s")
    return "/" + "/".join(filter(None, ["api" if version == "v1" else "apis", version, within, plural, name]))


class Api:
    """Threads may share it. A name may end in a subresource, as in `a/status`."""

    def __init__(self, authority: Path, token: str) -> None:
        self.tls = ssl.create_default_context(cafile=authority)
        self.headers = {"Authorization": f"Bearer {token}"}
        self.idle = queue.SimpleQueue()

    def close(self) -> None:
        with contextlib.suppress(queue.Empty):
            while True:
                self.idle.get_nowait().close()

    def connect(self) -> http.client.HTTPSConnection:
        return http.client.HTTPSConnection("127.0.0.1", PORT, context=self.tls, timeout=DEADLINE)

    def call(self, method: str, url: str, body: dict | None = None):
        try:
            connection = self.idle.get_nowait()
        except queue.Empty:
            connection = self.connect()
        # The server has closed it meanwhile. The request opens it again.
        if connection.sock and select.select([connection.sock], [], [], 0)[0]:
            connection.close()
        form = "application/merge-patch+json" if method == "PATCH" else "application/json"
        try:
            connection.request(method, url, body and json.dumps(body), {**self.headers, "Content-Type": form})
            answer = connection.getresponse()
            text = answer.read().decode()
        except AWAY:
            connection.close()
            self.close()
            raise
        self.idle.put(connection)
        if answer.status >= 300:
            raise Refused(answer.status, text)
        return json.loads(text) if "json" in answer.getheader("Content-Type", "") else text

    def create(self, thing: dict, namespace: str = "default") -> dict:
        url = path(thing["kind"], "", namespace) + "?fieldValidation=Strict"
        return self.call("POST", url, {"apiVersion": KINDS[thing["kind"]][0], **thing})

    def get(self, kind: str, name: str, namespace: str = "default"):
        """None if there is none."""
        try:
            return self.call("GET", path(kind, name, namespace))
        except Refused as error:
            if error.status != 404:
                raise
            return None

    def all(self, kind: str, namespace: str = "", labels: str = "") -> list[dict]:
        return self.call("GET", f"{path(kind, '', namespace)}?labelSelector={labels}")["items"]

    def patch(self, kind: str, name: str, change: dict, namespace: str = "default") -> dict:
        return self.call("PATCH", path(kind, name, namespace), change)

    def delete(self, kind: str, name: str = "", namespace: str = "default", **options) -> None:
        """Without a name, all."""
        self.call("DELETE", path(kind, name, namespace), {"propagationPolicy": "Background", **options})

    def watch(self, kind: str, query: str = "") -> Iterator[tuple[str, dict]]:
        """What is there, unless the query names a version; then each change."""
        with contextlib.closing(self.connect()) as connection:
            connection.request("GET", f"{path(kind)}?watch=1&{query}", headers=self.headers)
            answer = connection.getresponse()
            if answer.status != 200:
                raise Refused(answer.status, answer.read().decode())
            for line in answer:
                if line.endswith(b"\n"):
                    event = json.loads(line)
                    yield event["type"], event["object"]

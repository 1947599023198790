"""Makes and reads Kubernetes' objects."""

from __future__ import annotations

DRIVER = "gpu.nvidia.com"
GPU = "nvidia.com/gpu"
ENDED = ("Succeeded", "Failed")


def thing(kind: str, name: str, labels: dict | None = None, **spec) -> dict:
    return {"kind": kind, "metadata": {"name": name, "labels": labels or {}}, "spec": spec}


def node(name: str, plugin_gpus: int = 0, cpus: int = 64, labels: dict | None = None, **spec) -> dict:
    room = {"cpu": str(cpus), "memory": "256Gi", "pods": "110", **({GPU: str(plugin_gpus)} if plugin_gpus else {})}
    status = {"capacity": room, "allocatable": room, "conditions": [{"type": "Ready", "status": "True"}]}
    return {**thing("Node", name, {"kubernetes.io/hostname": name, **(labels or {})}, **spec), "status": status}


def device_class() -> dict:
    selectors = [{"cel": {"expression": f"device.driver == '{DRIVER}'"}}]
    return thing("DeviceClass", DRIVER, selectors=selectors, extendedResourceName=GPU)


def resource_slice(name: str, uuids: list[str]) -> dict:
    listed = [{"name": f"gpu-{index}", "attributes": {"uuid": {"string": uuid}}} for index, uuid in enumerate(uuids)]
    pool = {"name": name, "generation": 1, "resourceSliceCount": 1}
    return thing("ResourceSlice", name, driver=DRIVER, nodeName=name, pool=pool, devices=listed)


def claim_template(name: str, gpus: int, **more) -> dict:
    request = {"name": "gpus", "exactly": {"deviceClassName": DRIVER, "count": gpus, **more}}
    return thing("ResourceClaimTemplate", name, spec={"devices": {"requests": [request]}})


def pod(name: str, gpus: int = 0, claim: str = "", cpu: str = "100m", script: str = "true", **spec) -> dict:
    """It asks for `gpus` as an extended resource, or by the template `claim`."""
    resources = {"requests": {"cpu": cpu, "memory": "16Mi"}, "limits": {GPU: str(gpus)} if gpus else {}}
    if claim:
        resources["claims"] = [{"name": "gpus"}]
        spec["resourceClaims"] = [{"name": "gpus", "resourceClaimTemplateName": claim}]
    main = {"name": "main", "image": "localhost/busybox:1", "command": ["sh", "-c", script], "resources": resources}
    return thing("Pod", name, **{"schedulerName": "berth", "restartPolicy": "Never", "containers": [main], **spec})


def job(template: dict, pods: int) -> dict:
    """A gang. Its first failure ends it, and an eviction is none."""
    spec = {"subdomain": name_of(template), **template["spec"]}
    return thing(
        "Job",
        name_of(template),
        parallelism=pods,
        completions=pods,
        backoffLimit=0,
        podFailurePolicy={"rules": [{"action": "Ignore", "onPodConditions": [{"type": "DisruptionTarget"}]}]},
        template={"metadata": {"labels": template["metadata"]["labels"]}, "spec": spec},
    )


def name_of(found: dict) -> str:
    return found["metadata"]["name"]


def node_of(found: dict) -> str | None:
    return found["spec"].get("nodeName")


def condition(found: dict | None, kind: str) -> dict:
    return next((one for one in (found or {}).get("status", {}).get("conditions", []) if one["type"] == kind), {})


def devices(claim: dict) -> list[tuple[str, str]]:
    """The node and the name of each."""
    results = claim["status"].get("allocation", {}).get("devices", {}).get("results", [])
    return [(result["pool"], result["device"]) for result in results]

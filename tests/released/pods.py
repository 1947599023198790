"""A gang of two pods, with the calls that the release's Kubernetes bridge would make for it."""

from __future__ import annotations

from api import ReleasedApi
from harness import until

SELECTOR = 7
SPEC = {
    "name": "pods",
    "user": "kube:ml",
    "queue": "ml",
    "groups": [{"name": "worker", "command": ["pod"], "min_workers": 2, "resources": {"milligpu": 2000, "millicpu": 500}}],
    "restart": {"max_restarts": 0, "on_lost_node": "LOST_NODE_RULE_WAIT", "standby": False, "requeue": False},
    "share_gpus": False,
    "pods": {
        "cluster": "k8s",
        "namespace": "ml",
        "members": [{"name": f"train-{rank}", "uid": f"uid-{rank}", "selector": SELECTOR} for rank in range(2)],
    },
}


def submit(api: ReleasedApi) -> None:
    api.call("Pods/Submit", key="016f5e66-e800-7000-8000-000000000001", spec=SPEC)


def run(api: ReleasedApi) -> list[str]:
    """Reports the kubelets, and then that the pods have run and succeeded. Returns their placements."""
    kubelet = {"cluster": "k8s", "millicpu": 8000, "mem_bytes": 1 << 34, "selectors": [SELECTOR]}
    api.call("Pods/Report", nodes=[{"name": name, "kubelet": kubelet} for name in ("n1", "n2")])
    [job] = until("the pods are placed", lambda: [job for job in api.call("Pods/List")["jobs"] if job["tasks"][0].get("node")])
    pods = [
        {"key": {"job": job["id"], "epoch": job["epoch"], "rank": rank}, "uid": task["pod"]["uid"]}
        for rank, task in enumerate(job["tasks"])
    ]
    api.call("Pods/Report", tasks=pods)
    api.call("Pods/Report", tasks=[{**pod, "is_over": True, "exit_code": 0} for pod in pods])
    return [f"pod: {job['namespace']}/{task['pod']['name']}: GPUs {task['gpus']}" for task in job["tasks"]]

"""A real control plane. Its ports are fixed, so there is one at a time, in the namespaces of `run`."""

from __future__ import annotations

import contextlib
import json
import os
import secrets
import shutil
import socket
import tempfile
from pathlib import Path

from api import AWAY, PORT, Api, Refused
from harness import Daemon, output
from objects import condition

HERE = Path(__file__).resolve().parent
ETCD = "http://127.0.0.1:2379"
GATES = "--feature-gates=DRAExtendedResource=true"
#: Not that of nodes' life cycles, which would taint made-up nodes for their silence.
CONTROLLERS = "job,daemonset,garbagecollector,resourceclaim-controller,persistentvolume-binder,ephemeral-volume"


class Plane(contextlib.ExitStack):
    """etcd and the API server, with these further flags. All that is started through it ends with it.

    With `accounts`, pods need a service account and get its token.
    """

    def __init__(self, *flags: str, accounts: bool = False) -> None:
        super().__init__()
        if socket.gethostname() != "real":
            raise RuntimeError(f"a control plane needs namespaces of its own. hint: use {HERE / 'run'}")
        self.directory = Path(self.enter_context(tempfile.TemporaryDirectory(prefix="kube-")))
        self.logs = self.directory / "logs"
        self.logs.mkdir()
        if kept := os.environ.get("KEEP_LOGS"):
            self.callback(shutil.copytree, self.logs, Path(kept, self.directory.name))
        try:
            self.boot(flags if accounts else (*flags, "--disable-admission-plugins=ServiceAccount"))
        except BaseException:
            self.close()
            raise

    def boot(self, flags: tuple[str, ...]) -> None:
        token = secrets.token_hex(16)
        self.authority = self.directory / "pki/apiserver.crt"
        self.admin = self.kubeconfig("admin", token)
        self.key = self.write("accounts.key", output("openssl", "ecparam", "-name", "prime256v1", "-genkey", "-noout"))
        urls = [f"--listen-client-urls={ETCD}", f"--advertise-client-urls={ETCD}"]
        self.etcd = self.start("etcd", "etcd", f"--data-dir={self.directory}/etcd", *urls)
        self.server = self.start(
            "kube-apiserver",
            "kube-apiserver",
            f"--etcd-servers={ETCD}",
            "--bind-address=127.0.0.1",
            "--advertise-address=127.0.0.1",
            "--endpoint-reconciler-type=none",
            f"--cert-dir={self.authority.parent}",
            f"--token-auth-file={self.write('tokens.csv', f'{token},admin,admin,system:masters')}",
            "--authorization-mode=RBAC",
            "--service-account-issuer=plane",
            f"--service-account-key-file={self.key}",
            f"--service-account-signing-key-file={self.key}",
            "--service-cluster-ip-range=10.96.0.0/24",
            "--kubelet-preferred-address-types=InternalIP",
            # No controller would lift the taint of a new node.
            "--disable-admission-plugins=TaintNodesByCondition",
            GATES,
            *flags,
        )
        self.server.until("makes its certificate", self.authority.with_suffix(".key").exists)
        self.api = Api(self.authority, token)
        self.callback(self.api.close)
        self.server.until("is ready", self.is_ready)

    def is_ready(self) -> bool:
        with contextlib.suppress(Refused, *AWAY):
            return bool(self.api.call("GET", "/readyz") and self.api.get("Namespace", "default"))
        return False

    def restart_server(self) -> None:
        self.server.kill()
        self.server.start()
        self.server.until("is ready", self.is_ready)

    def write(self, name: str, text: str) -> Path:
        file = self.directory / name
        file.write_text(text)
        return file

    def start(self, name: str, *command, **env: str) -> Daemon:
        daemon = Daemon(self.logs / name, [str(word) for word in command], env={**os.environ, **env})
        self.callback(daemon.kill)
        return daemon

    def kubeconfig(self, name: str, token: str, namespace: str = "default") -> Path:
        server = {"server": f"https://127.0.0.1:{PORT}", "certificate-authority": str(self.authority)}
        config = {
            "apiVersion": "v1",
            "kind": "Config",
            "current-context": name,
            "clusters": [{"name": name, "cluster": server}],
            "users": [{"name": name, "user": {"token": token}}],
            "contexts": [{"name": name, "context": {"cluster": name, "user": name, "namespace": namespace}}],
        }
        return self.write(f"{name}.kubeconfig", json.dumps(config))

    def kubectl(self, *words, **options) -> str:
        return output("kubectl", f"--kubeconfig={self.admin}", f"--cache-dir={self.directory}/cache", *words, **options)

    def component(self, program: str, *flags: str) -> Daemon:
        alone = ["--secure-port=0", "--leader-elect=false"]
        return self.start(program, program, f"--kubeconfig={self.admin}", GATES, *alone, *flags)

    def controllers(self, names: str = CONTROLLERS) -> Daemon:
        keys = [f"--service-account-private-key-file={self.key}", f"--root-ca-file={self.authority}"]
        return self.component("kube-controller-manager", f"--controllers={names}", "--kube-api-qps=200", *keys)

    def scheduler(self, *flags: str) -> Daemon:
        return self.component("kube-scheduler", *flags)

    def kubelet(self) -> Path:
        """Starts the node `real`. The answer holds its /run, /var/lib and /var/log."""
        root = self.directory / "real"
        node = self.start("kubelet", HERE / "real-node", root, f"--kubeconfig={self.admin}", GATES)
        node.until("is ready", lambda: condition(self.api.get("Node", "real"), "Ready").get("status") == "True")
        # It will not publish a loopback address, and `kubectl logs` needs one.
        addresses = [{"type": "InternalIP", "address": "127.0.0.1"}]
        self.api.patch("Node", "real/status", {"status": {"addresses": addresses}})
        return root

"""A cluster with certificates, for clients that are outside Berth."""

from __future__ import annotations

from pathlib import Path

from harness import Cluster

ROOT = Path(__file__).resolve().parents[2]
ENVIRONMENTS = ROOT / ".deps/frameworks"


class TlsCluster(Cluster):
    """Its clients are the submitter `ada`."""

    def start_all(self) -> None:
        self.berth("init", "tls")
        self.env["BERTH_TLS_DIR"] = str(self.issue("submitter", "ada"))
        self.start_masters({"tls_dir": self.dir / "tls"})
        self.start_nodes(1, tls_dir=self.issue("node", "n1"), cpus=2, gpus=[{"model": "a100", "memory": "16GiB", "count": 2}])

    def issue(self, role: str, name: str) -> Path:
        directory = self.dir / f"tls-{name}"
        self.berth("cert", "issue", "--authority", "tls", "--role", role, "--name", name, "--tls-dir", directory)
        return directory

"""Puts the gRPC stubs into the wheel, and Berth's programs when BERTH_PROGRAMS names the folder that has them."""

from __future__ import annotations

import os
import platform
import re
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface

PROGRAMS = ("berth", "berth-agent", "berth-scheduler", "berth-sim", "berth-train")
#: protoc's output demands libraries as new as itself, but training frameworks pin older ones. Without these parts it
#: makes the same calls as the output of protoc 3.20, which is enough for proto3.
VERSION_DEMANDS = (
    r"^from google\.protobuf import runtime_version.*?\n",
    r"^_runtime_version\.ValidateProtobufRuntimeVersion\(.*?^\)\n",
    r"^GRPC_GENERATED_VERSION = .*?^    \)\n",
    r",\s+_registered_method=True",
    r"^    server\.add_registered_method_handlers\(.*?\n",
)


def generate_stubs(root: Path, out: Path) -> list[Path]:
    # A source distribution has its own copy.
    protos = root / "proto" if (root / "proto").is_dir() else root.parents[1] / "proto"
    sources = sorted(protos.glob("berth/v1/*.proto"))
    if not sources:
        raise FileNotFoundError(f"{protos} has no proto files. hint: build in a whole checkout of Berth")
    protoc = [sys.executable, "-m", "grpc_tools.protoc", f"-I{protos}"]
    subprocess.run([*protoc, f"--python_out={out}", f"--mypy_out=quiet:{out}", *sources], check=True)
    services = [file for file in sources if b"\nservice " in file.read_bytes()]
    subprocess.run([*protoc, f"--grpc_python_out={out}", f"--mypy_grpc_out=quiet:{out}", *services], check=True)
    for file in out.glob("berth/v1/*_pb2*.py"):
        code = re.sub("|".join(VERSION_DEMANDS), "", file.read_text("utf-8"), flags=re.DOTALL | re.MULTILINE)
        file.write_text(code, "utf-8")
    return sorted(out.glob("berth/v1/*_pb2*"))


class WheelContents(BuildHookInterface):
    """Without BERTH_PROGRAMS the wheel is pure Python and fits every machine."""

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        root = Path(self.root)
        self.scratch = tempfile.TemporaryDirectory()
        if version == "editable":
            generate_stubs(root, root)
        else:
            for file in generate_stubs(root, Path(self.scratch.name)):
                build_data["force_include"][str(file)] = f"berth/v1/{file.name}"

        folder = os.environ.get("BERTH_PROGRAMS")
        if not folder:
            return
        build_data["shared_scripts"] = {str(Path(folder, name)): name for name in PROGRAMS}
        build_data["pure_python"] = False
        build_data["tag"] = f"py3-none-linux_{platform.machine()}"

    def finalize(self, version: str, build_data: dict[str, Any], artifact_path: str) -> None:
        self.scratch.cleanup()

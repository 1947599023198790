"""Puts Berth's programs into the wheel when BERTH_PROGRAMS names the folder that has them."""

from __future__ import annotations

import os
import platform
from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface

PROGRAMS = ("berth", "berth-agent", "berth-scheduler", "berth-sim", "berth-train")


class Programs(BuildHookInterface):
    """Without BERTH_PROGRAMS the wheel is pure Python and fits every machine."""

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        folder = os.environ.get("BERTH_PROGRAMS")
        if not folder:
            return
        build_data["shared_scripts"] = {str(Path(folder, name)): name for name in PROGRAMS}
        build_data["pure_python"] = False
        build_data["tag"] = f"py3-none-linux_{platform.machine()}"

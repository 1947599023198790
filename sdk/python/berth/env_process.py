"""Runs `berth-train env`, and exchanges lines of JSON with it."""

from __future__ import annotations

import contextlib
import json
import os
import shutil
import subprocess
import sysconfig
import tempfile
import weakref
from collections.abc import Sequence
from typing import IO, Any, cast

from .command import BerthError

PROTOCOL_VERSION = 1


def find_trainer(binary: str | os.PathLike[str] | None) -> str:
    name = os.fspath(binary or os.environ.get("BERTH_TRAIN") or "berth-train")
    # A notebook's kernel often lacks its own environment's programs on the PATH.
    found = shutil.which(name) or shutil.which(name, path=sysconfig.get_path("scripts"))
    if found is None:
        raise BerthError(f"cannot find {name}; set BERTH_TRAIN to the path of berth-train, or put it on the PATH", 127)
    return os.path.abspath(found)


class EnvProcess:
    """The process ends when this object is closed or collected, or when Python exits."""

    def __init__(self, command: Sequence[str]) -> None:
        self._owner = os.getpid()
        self._errors = tempfile.TemporaryFile()  # noqa: SIM115
        # In its own session, the process survives a Ctrl-C that Python handles.
        self._process = subprocess.Popen(
            command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=self._errors, start_new_session=True
        )
        self._requests = cast(IO[bytes], self._process.stdin)
        self._replies = cast(IO[bytes], self._process.stdout)
        files = [self._requests, self._replies, self._errors]
        self.close = weakref.finalize(self, _stop, self._process, self._owner, files)
        self.handshake = self._exchange(b"")
        if self.handshake.get("protocol") != PROTOCOL_VERSION:
            self.close()
            raise BerthError(f"{command[0]} speaks another protocol; install the same version as this package", 1)

    @property
    def is_usable(self) -> bool:
        """False in a forked child, which must leave its parent's pipes alone."""
        return self.close.alive and self._owner == os.getpid()

    def stderr(self) -> str:
        self._errors.seek(0)
        return self._errors.read().decode(errors="replace")

    def call(self, request: dict[str, Any]) -> dict[str, Any]:
        reply = self._exchange(json.dumps(request).encode() + b"\n")
        if "error" in reply:
            raise BerthError(reply["error"], 1)
        return reply

    def _exchange(self, request: bytes) -> dict[str, Any]:
        try:
            with contextlib.suppress(BrokenPipeError):
                self._requests.write(request)
                self._requests.flush()
            line = self._replies.readline()
            if not line.endswith(b"\n"):
                code = self._process.wait()
                raise BerthError(f"`berth-train env` exited with code {code}\n{self.stderr()}".strip(), code)
            return dict(json.loads(line))
        except BaseException:
            # After an interruption, the next request would get this one's reply.
            self.close()
            raise


def _stop(process: subprocess.Popen[bytes], owner: int, files: Sequence[IO[bytes]]) -> None:
    if owner == os.getpid():
        # Closing its input would not do, since forked workers may hold the pipe open. It has nothing to save.
        process.kill()
        process.wait()
    for file in files:
        with contextlib.suppress(BrokenPipeError):
            file.close()

"""Runs the `berth` command, whose JSON is stable. It has the certificates, the retries and the reader of job files."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
import sysconfig
import tempfile
from collections.abc import Iterator, Sequence
from typing import IO, Any


class BerthError(RuntimeError):
    """A call failed and changed nothing. `code` is the command's exit code."""

    def __init__(self, message: str, code: int) -> None:
        super().__init__(message)
        self.code = code

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), (str(self), self.code)


class Command:
    """The program, and the options that choose a cluster."""

    def __init__(self, binary: str | None, arguments: Sequence[str]) -> None:
        # A notebook's kernel often lacks its own environment's programs on the PATH.
        beside = shutil.which("berth") or shutil.which("berth", path=sysconfig.get_path("scripts"))
        self._words = [binary or os.environ.get("BERTH_CLI") or beside or "berth", *arguments]

    def text(self, *arguments: str) -> str:
        return "".join(self.lines(*arguments))

    def json(self, *arguments: str) -> Any:
        text = self.text(*arguments, "-o", "json")
        try:
            return json.loads(text)
        except ValueError as error:
            raise BerthError(f"`berth {arguments[0]}` did not answer with JSON: {text[:200]!r}", 0) from error

    def lines(self, *arguments: str, any_code: bool = False) -> Iterator[str]:
        """Its output as it comes. With `any_code`, only a command that has printed nothing can fail."""
        has_printed = False
        with tempfile.TemporaryFile() as errors, self._start(arguments, errors) as process:
            try:
                for line in process.stdout or ():
                    has_printed = True
                    yield line.decode(errors="replace")
                code = process.wait()
            finally:
                process.kill()
            if code != 0 and not (any_code and has_printed):
                raise _failure(arguments, errors, code)
            if arguments[0] == "submit":
                # Not `warnings.warn`, which may raise although the job was accepted.
                errors.seek(0)
                sys.stderr.writelines(f"berth: {line.decode(errors='replace')}" for line in errors if line.startswith(b"warning: "))

    def ends(self, jobs: Sequence[str], timeout: float | None) -> None:
        """Waits for jobs, however they end."""
        arguments = ("wait", *jobs, "-o", "name")
        with tempfile.TemporaryFile() as errors, self._start(arguments, errors) as process:
            try:
                told, _ = process.communicate(timeout=timeout)
            except subprocess.TimeoutExpired:
                raise TimeoutError(f"job {', '.join(jobs)} has not ended within {timeout} s; it goes on") from None
            finally:
                process.kill()
            if process.returncode != 0 and len(told.split()) < len(jobs):
                raise _failure(arguments, errors, process.returncode)

    def both(self, *arguments: str) -> Iterator[str]:
        """Lines of standard output and standard error, as they come."""
        with self._start(arguments, subprocess.STDOUT) as process:
            try:
                last = ""
                for line in process.stdout or ():
                    last = last[-500:] + line.decode(errors="replace")
                    yield line.decode(errors="replace")
                if process.wait() != 0 and "error: " in last:
                    raise BerthError(last[last.rindex("error: ") :].strip(), process.returncode)
            finally:
                process.kill()

    def _start(self, arguments: Sequence[str], errors: IO[bytes] | int) -> subprocess.Popen[bytes]:
        try:
            # In a session of its own, so that interrupting a notebook's cell does not end what other cells wait for.
            return subprocess.Popen(
                [*self._words, *arguments],
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                stderr=errors,
                start_new_session=True,
            )
        except FileNotFoundError as error:
            hint = "set BERTH_CLI to its path, or put it on the PATH"
            raise BerthError(f"cannot find {self._words[0]}; {hint}", 127) from error


def _failure(arguments: Sequence[str], errors: IO[bytes], code: int) -> BerthError:
    errors.seek(0)
    return BerthError(errors.read().decode(errors="replace").strip() or f"`berth {arguments[0]}` failed", code)

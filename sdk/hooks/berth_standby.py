"""A job's standby on a node: `berth_standby.py RECIPE SOCKET`, started by the agent as the job's user.

It imports what the job's program begins with (`berth/imports.py`), and forks for each program of a later task that asks at the socket
(`berth_proxy.py`). Whatever could make that differ from a cold start is a reason to refuse, which the task's log then gives.
"""

from __future__ import annotations

import contextlib
import gc
import json
import marshal
import os
import signal
import socket
import struct
import sys
import warnings
from pathlib import Path
from typing import Any, NoReturn

import berth_become
from berth_preload import VOLATILE, Libraries, changed_code
from berth_program import command, surroundings
from berth_proxy import MOST_FILES

HERE = os.path.dirname(os.path.abspath(__file__))
#: Each time that packages are left out costs all imports again.
MOST_STARTS = 8
#: For a program's variables and arguments in /proc. Linux takes 128 KiB for one.
ROOM = (" " * 120_000, " " * 2_000)
REQUEST_SECONDS = 2.0
#: In a task's directory. It tells the agent that a failure of the task may be the standby's doing.
WARM_START = "warm-start"


class Standby:
    """`memory` is what it has found out before it has begun again."""

    def __init__(self, recipe: str, path: str, memory: dict[str, Any]) -> None:
        self._arguments, self._path, self._memory = [recipe, path], path, memory
        self._text = Path(recipe).read_text()
        root = str(Path(memory["task_dir"]).parents[3])
        self._recipe = json.loads(self._text.replace("\\u0000", json.dumps(root)[1:-1]))
        # An older package lists all that was imported, whatever had run before.
        self._recipe = {"preamble": [], "packages": [], "end": "its package `berth` is upgraded", **self._recipe}

    def begin(self) -> NoReturn:
        """Starts the interpreter anew, with the program's variables: the loader and libraries read them at their start."""
        with contextlib.suppress(OSError):
            os.unlink(self._path)
        with contextlib.suppress(OSError):
            os.chdir(self._recipe["directory"])
        told = {name: os.environ.get(name) if value is None else value for name, value in self._recipe["env"].items()}
        env = {name: value for name, value in told.items() if value is not None and not VOLATILE.match(name)}
        # The recipe may be from a node whose hooks are of another release.
        path = [entry for entry in env.pop("PYTHONPATH", "").split(":") if entry not in (HERE, told.get("BERTH_PYTHON_HOOKS"))]
        env.update({"PYTHONPATH": ":".join(path)} if any(path) else {})
        env = {berth_become.ROOM: ROOM[0], **env, "BERTH_TASK_DIR": self._memory["task_dir"]}
        words = [sys.executable, "-u", os.path.abspath(__file__), *self._arguments, json.dumps(self._memory), ROOM[1]]
        os.execve(sys.executable, words, env)

    def _leave_out(self, packages: list[str], why: str) -> NoReturn:
        print(f"{', '.join(packages)} is left out: {why}", file=sys.stderr)
        self._memory["left_out"].update(dict.fromkeys(packages, why))
        self._memory["starts"] += 1
        if self._memory["starts"] > MOST_STARTS:
            os._exit(1)
        self.begin()

    def serve(self) -> list[str]:
        """Returns only in a program, with its command line."""
        listener = socket.socket(socket.AF_UNIX)
        # Programs wait here for its imports, which costs less than each making its own.
        with contextlib.suppress(FileNotFoundError):
            os.unlink(self._path + "+")
        listener.bind(self._path + "+")
        listener.listen(128)
        os.putenv("CUDA_VISIBLE_DEVICES", "")
        self._surroundings = surroundings()
        self._libraries = Libraries(self._recipe, self._memory["left_out"], self._leave_out)
        self._changed = changed_code(self._recipe["files"])
        if self._changed is None:
            self._libraries.load()
        # Collections would touch, and so copy, the pages of all that is imported.
        gc.freeze()
        signal.signal(signal.SIGCHLD, signal.SIG_IGN)
        # The agent takes this name for the sign that it is ready.
        os.rename(self._path + "+", self._path)
        while True:
            connection, _ = listener.accept()
            files: list[int] = []
            with contextlib.suppress(OSError, EOFError, ValueError, struct.error):
                if arguments := self._answer(listener, connection, files):
                    return arguments
            connection.close()
            for number in files:
                os.close(number)

    def _answer(self, listener: socket.socket, connection: socket.socket, files: list[int]) -> list[str] | None:
        _, uid, _ = struct.unpack("iII", connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))
        if uid != os.getuid():
            return None
        connection.settimeout(REQUEST_SECONDS)
        head, received, _, _ = socket.recv_fds(connection, 4, MOST_FILES)
        files.extend(received)
        with connection.makefile("rb") as stream:
            request = marshal.loads(stream.read(struct.unpack("<I", head)[0]))
        connection.settimeout(None)
        name = _name(request)
        # A launcher of the job's own may prepare libraries before it imports them.
        if name != self._recipe["program"] and not self._recipe["launchers"].get(name) and not self._spawns(request):
            connection.sendall(marshal.dumps({}))
            return None
        is_launcher = name != self._recipe["program"] and bool(self._recipe["launchers"].get(name))
        if why := self._obstacle(connection, request, is_launcher, [listener.fileno(), connection.fileno(), *files]):
            _refuse(connection, name, why)
            return None
        with warnings.catch_warnings():
            # Of threads that are known to be safe.
            warnings.simplefilter("ignore")
            if os.fork() != 0:
                return None
        listener.close()
        request["env"].update({} if is_launcher else self._libraries.set)
        try:
            berth_become.become(connection, request, files, self._memory["agent"], "" if is_launcher else self._news(name))
        except (OSError, ValueError) as error:
            _refuse(connection, name, f"the standby's copy cannot take its place: {error}")
            os._exit(1)
        berth_become.recipe = self._text
        with contextlib.suppress(OSError, KeyError):
            Path(os.environ["BERTH_TASK_DIR"], WARM_START).touch()
            for number, text in {} if is_launcher else self._libraries.output.items():
                os.write(number, text)
        return list(request["arguments"])

    def _spawns(self, request: dict[str, Any]) -> bool:
        """True for the script whose workers, started by `multiprocessing`, have told the recipe."""
        script = os.path.abspath(os.path.join(request["directory"], command(request["arguments"])[1]))
        return self._recipe["program"] == "multiprocessing" and script == next(iter(self._recipe["files"]), None)

    def _news(self, name: str) -> str:
        return f"{name} starts from a standby that has imported {', '.join(self._libraries.packages)}{self._left_out()}"

    def _left_out(self) -> str:
        return "".join(f"; not {package}, since {why}" for package, why in self._libraries.left_out.items())

    def _obstacle(self, connection: socket.socket, request: dict[str, Any], is_launcher: bool, own: list[int]) -> str | None:
        """Why the program has to start cold, if it has to. Where the standby can do better next time, it says so and begins again."""
        libraries, name = self._libraries, _name(request)
        if what := next((what for what, mine in self._surroundings.items() if request["surroundings"][what] != mine), None):
            return f"its {what} is not the standby's"
        if file := self._changed or changed_code(self._recipe["files"]):
            return f"{file} has changed"
        if file := libraries.changed_file():
            _refuse(connection, name, f"{file} has changed")
            self._begin_without(own)
        if not libraries.packages:
            return f"a standby can import no library before {self._recipe['end']}{self._left_out()}"
        if variable := libraries.other_variable(request["env"], is_launcher):
            return f"{variable} is not what it was, and libraries read it at their import"
        if module := libraries.hidden_module(berth_become.first_path(request["arguments"], request["directory"])):
            return f"its {module} hides a module that libraries import"
        taken = [number for number in request["files"] if number > 2 and number not in own and os.path.lexists(f"/proc/self/fd/{number}")]
        if taken or max(request["files"], default=0) >= berth_become.HIGH:
            return "it inherits a file whose number the standby needs"
        return None

    def _begin_without(self, files: list[int]) -> NoReturn:
        for number in files:
            os.set_inheritable(number, False)
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)
        self.begin()


def _name(request: dict[str, Any]) -> str:
    return str(command(request["arguments"])[2])


def _refuse(connection: socket.socket, name: str, why: str) -> None:
    connection.sendall(marshal.dumps({"say": f"{name} starts cold: {why}"}))


def main() -> None:
    """Returns when a program is over."""
    recipe, path, *rest = sys.argv[1:]
    if not rest:
        memory = {"task_dir": os.environ["BERTH_TASK_DIR"], "agent": os.environ["BERTH_SOCKET"], "left_out": {}, "starts": 0}
        Standby(recipe, path, memory).begin()
    import berth_hooks

    sys.path.remove(HERE)
    arguments = Standby(recipe, path, json.loads(rest[0])).serve()
    berth_hooks.install()
    try:
        berth_become.run(arguments)
    finally:
        # Or libraries would keep the program's globals alive to the end, and its open files would never be written.
        gc.unfreeze()


if __name__ == "__main__":
    main()

"""A fork of a standby becomes the program that has asked for it: it gets its files, variables, limits and place in the task.

    proxy ..... waiter ----- program
The waiter tells the proxy how the program has ended, and kills the program if the proxy dies. Neither needs the standby any more.
"""

from __future__ import annotations

import builtins
import contextlib
import ctypes
import fcntl
import json
import marshal
import os
import resource
import runpy
import signal
import socket
import sys
import types
from importlib.machinery import SourceFileLoader
from pathlib import Path
from typing import Any, NoReturn

from berth_preload import RANKS
from berth_program import command

#: In the program: what the standby was made of, to be told again.
recipe: str | None = None
#: The first variable of a standby, whose bytes are written over.
ROOM = "BERTH_ROOM"
PR_SET_PDEATHSIG = 1
#: The agent answers at once unless it is being restarted.
AGENT_SECONDS = 2.0
#: Above the files that a program inherits.
HIGH = 512


def become(connection: socket.socket, request: dict[str, Any], files: list[int], agent: str, say: str) -> None:
    """Returns only in the program. Raises `OSError` while the proxy can still run it itself."""
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
    _show(request)
    _enter_task(agent)
    group = _enter_group(request)
    os.chdir(request["directory"])
    os.umask(request["umask"])
    os.nice(max(0, request["nice"] - os.nice(0)))
    for kind in (getattr(resource, name) for name in dir(resource) if name.startswith("RLIMIT_")):
        resource.setrlimit(kind, resource.prlimit(request["pid"], kind))
    score, wanted = Path("/proc/self/oom_score_adj"), Path(f"/proc/{request['pid']}/oom_score_adj").read_text()
    if score.read_text() != wanted:
        score.write_text(wanted)
    waiter = os.getpid()
    if (pid := os.fork()) != 0:
        for number in files:
            os.close(number)
        _wait(connection, pid, group)
    ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, ctypes.c_ulong(signal.SIGKILL))
    # A proxy that has given up meanwhile runs the program itself, and it must not run twice.
    with contextlib.suppress(OSError):
        connection.sendall(marshal.dumps({"pid": os.getpid(), "group": group, "say": say}))
        if connection.recv(1) == b"!" and os.getppid() == waiter:
            connection.close()
            return _take_over(request, files)
    os._exit(1)


def _show(request: dict[str, Any]) -> None:
    """Makes /proc show the program's arguments and variables, by which the agent and people know a task's processes."""
    fields = Path("/proc/self/stat").read_bytes().rpartition(b")")[2].split()
    arguments, arguments_end, env, env_end = map(int, fields[45:49])
    # Libraries may still point at the standby's other variables.
    before = ctypes.string_at(env, env_end - env)
    ctypes.memset(env + before.index(b"\0BERTH_TASK_DIR=") + 1, 0, len("BERTH_TASK_DIR="))
    os.unsetenv(ROOM)
    first = {"BERTH_TASK_DIR": "", **request["env"]}
    for start, room, words in (
        (arguments, arguments_end - arguments, request["arguments"]),
        (env, before.index(b"\0"), [f"{name}={value}" for name, value in first.items()]),
    ):
        ctypes.memmove(start, b"\0".join(map(os.fsencode, words))[: room - 1].ljust(room, b"\0"), room)


def _enter_task(agent: str) -> None:
    with socket.socket(socket.AF_UNIX) as own:
        own.settimeout(AGENT_SECONDS)
        own.connect(agent)
        own.sendall(b'{"type":"hello","version":1,"from_standby":true}\n')
        with own.makefile("rb") as lines:
            while (answer := json.loads(lines.readline() or b'{"type":"error"}'))["type"] not in ("welcome", "error"):
                pass
    if answer["type"] == "error":
        raise OSError(answer.get("reason", "the agent has not answered"))


def _enter_group(request: dict[str, Any]) -> int:
    """The proxy's if it can, and then 0; else one of its own."""
    with contextlib.suppress(PermissionError):
        os.setpgid(0, request["group"])
        return 0
    os.setsid()
    return os.getpid()


def _wait(connection: socket.socket, pid: int, group: int) -> NoReturn:
    fcntl.fcntl(connection, fcntl.F_SETOWN, os.getpid())
    fcntl.fcntl(connection, fcntl.F_SETFL, fcntl.fcntl(connection, fcntl.F_GETFL) | os.O_ASYNC)
    Path("/proc/self/comm").write_text("berth-waiter")
    while (ended := os.waitpid(pid, os.WNOHANG))[0] == 0:
        with contextlib.suppress(BlockingIOError):
            if not connection.recv(1, socket.MSG_PEEK | socket.MSG_DONTWAIT):
                os.kill(-group if group else pid, signal.SIGKILL)
        signal.sigwait([signal.SIGCHLD, signal.SIGIO])
    with contextlib.suppress(OSError):
        connection.sendall(str(os.waitstatus_to_exitcode(ended[1])).encode())
    os._exit(0)


def _take_over(request: dict[str, Any], files: list[int]) -> None:
    high = [fcntl.fcntl(number, fcntl.F_DUPFD, HIGH) for number in files]
    for number in [0, 1, 2, *files]:
        with contextlib.suppress(OSError):
            os.close(number)
    for number, wanted in zip(high, request["files"]):
        os.dup2(number, wanted)
        os.close(number)
    os.environ.clear()
    os.unsetenv("CUDA_VISIBLE_DEVICES")
    os.environ.update(request["env"])
    sys.executable, sys.path[:] = request["executable"], request["path"]
    sys.argv[:], sys.orig_argv = command(request["arguments"])[3], request["arguments"]
    _renew()
    for number in request["ignored"]:
        signal.signal(number, signal.SIG_IGN)
    signal.pthread_sigmask(signal.SIG_SETMASK, request["blocked"])


def _renew() -> None:
    """What libraries have drawn or noted at their import, and every process has for itself."""
    modules = sys.modules
    if "numpy.random" in modules:
        modules["numpy.random"].seed()
    if "torch" in modules:
        modules["torch"].default_generator.seed()
    if "multiprocessing.process" in modules:
        modules["multiprocessing.process"].ORIGINAL_DIR = os.getcwd()  # type: ignore[attr-defined]
    for name, rank_of in RANKS.items():
        if name in modules:
            modules[name].rank_zero_only.rank = rank_of(modules[name])


def first_path(arguments: list[str], directory: str) -> str:
    """What Python puts first into `sys.path` for this command line."""
    kind, what, _, _ = command(arguments)
    return os.path.dirname(os.path.realpath(os.path.join(directory, what))) if kind == "script" else directory


def run(arguments: list[str]) -> None:
    """Runs the program as `__main__`, as Python would."""
    kind, what, _, _ = command(arguments)
    if not getattr(sys.flags, "safe_path", False):
        sys.path.insert(0, "" if kind == "-c" else first_path(arguments, os.getcwd()))
    main = sys.modules["__main__"] = types.ModuleType("__main__")
    main.__dict__["__builtins__"] = builtins
    # Libraries that pickle have noted the standby's.
    if "__mp_main__" in sys.modules:
        sys.modules["__mp_main__"] = main
    for name in {"dill._dill", "dill.session"} & set(sys.modules):
        sys.modules[name].__dict__["_main_module"] = main
    try:
        if kind == "-m":
            sys.modules.pop(what, None)
            runpy._run_module_as_main(what)  # type: ignore[attr-defined]
        elif kind == "-c":
            exec(compile(what, "<string>", "exec", dont_inherit=True), main.__dict__)  # noqa: S102
        else:
            file = os.path.join(os.getcwd(), what)
            main.__dict__.update(__file__=file, __cached__=None, __loader__=SourceFileLoader("__main__", file))
            exec(compile(Path(file).read_bytes(), file, "exec", dont_inherit=True), main.__dict__)  # noqa: S102
    except Exception as error:  # noqa: BLE001 - told as Python would, without the frames that lead here
        error.__traceback__ = error.__traceback__ and error.__traceback__.tb_next
        sys.excepthook(type(error), error, error.__traceback__)
        sys.exit(1)

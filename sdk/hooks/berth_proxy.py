"""A Python program that has only just started asks its job's standby for a copy, which has the libraries imported and runs in its place.

This process stays, for whoever has started it: it passes signals on, and ends as the copy does. It imports only modules that are
built in, since every Python program of the task comes here.
"""

import _signal
import _socket
import fcntl
import marshal
import os
import sys
import time

from berth_program import command, surroundings

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any

#: What one message can carry.
MOST_FILES = 200
#: A standby may still be importing, perhaps over a network.
ANSWER_SECONDS = 120
#: One that was ordered with this task may not listen yet.
START_SECONDS = 2
#: A standby begins again for each package that it leaves out, and those who wait lose their connection.
MOST_TRIES = 10


def hand_over(path: str) -> None:
    """Returns only if this process has to run the program itself."""
    with open("/proc/self/cmdline", "rb") as file:
        arguments = [os.fsdecode(word) for word in file.read()[:-1].split(b"\0")]
    files = [int(name) for name in os.listdir("/proc/self/fd") if os.path.lexists(f"/proc/self/fd/{name}")]
    kind, what, _, _ = command(arguments)
    if kind is None or (kind == "script" and not os.path.isfile(what)) or len(files) > MOST_FILES or os.isatty(0):
        return
    for left in reversed(range(MOST_TRIES)):
        if _try(path, arguments, files, is_last=not left):
            return


def _try(path: str, arguments: "list[str]", files: "list[int]", is_last: bool) -> bool:
    """False if the standby went away without an answer."""
    connection = _socket.socket(_socket.AF_UNIX, _socket.SOCK_STREAM)
    mask = _signal.pthread_sigmask(_signal.SIG_BLOCK, [])
    try:
        try:
            answer = _ask(connection, path, _request(arguments, files, mask), files)
        except (OSError, EOFError, ValueError) as error:
            if isinstance(error, (ConnectionError, EOFError)) and not is_last:
                return False
            is_first = os.environ.get("LOCAL_RANK", "0") == "0"
            answer = {"say": is_first and f"{command(arguments)[2]} starts cold: the job's standby was not ready"}
        if answer.get("say"):
            os.write(2, f"berth: {answer['say']}\n".encode(errors="replace"))
        if "pid" in answer:
            # From here on a signal waits until it is passed on.
            _signal.pthread_sigmask(_signal.SIG_BLOCK, _signal.valid_signals())
            connection.sendall(b"!")
            _stand_in(connection, answer["pid"], answer["group"])
        return True
    finally:
        connection.close()
        _signal.pthread_sigmask(_signal.SIG_SETMASK, mask)


def _request(arguments: "list[str]", files: "list[int]", mask: "set[int]") -> "dict[str, object]":
    umask = os.umask(0o077)
    os.umask(umask)
    return {
        "arguments": arguments,
        "executable": sys.executable,
        "path": sys.path,
        "env": dict(os.environ),
        "files": files,
        "directory": os.getcwd(),
        "umask": umask,
        "nice": os.nice(0),
        "pid": os.getpid(),
        "group": os.getpgrp(),
        "blocked": list(mask),
        "ignored": [number for number in _signal.valid_signals() if _signal.getsignal(number) == _signal.SIG_IGN],
        "surroundings": surroundings(),
    }


def _connect(connection: _socket.socket, path: str) -> None:
    deadline = time.monotonic() + START_SECONDS
    while connection.connect_ex(path) and connection.connect_ex(path + "+"):
        if time.monotonic() > deadline:
            raise TimeoutError
        time.sleep(0.02)


def _ask(connection: _socket.socket, path: str, request: "dict[str, Any]", files: "list[int]") -> "dict[str, Any]":
    body = marshal.dumps(request)
    rights = b"".join(number.to_bytes(4, sys.byteorder) for number in files)
    connection.settimeout(ANSWER_SECONDS)
    _connect(connection, path)
    connection.sendmsg([len(body).to_bytes(4, "little")], [(_socket.SOL_SOCKET, _socket.SCM_RIGHTS, rights)])
    connection.sendall(body)
    return dict(marshal.loads(connection.recv(1 << 16)))


def _stand_in(connection: _socket.socket, pid: int, group: int) -> None:
    """`group` is the copy's if that is not the one of this process."""
    # The keeper finds the program by it.
    with open("/proc/self/comm", "w") as name:
        name.write(f"berth:{pid}")
    # Whoever reads a pipe of the program waits until all have closed it.
    os.closerange(0, connection.fileno())
    os.closerange(connection.fileno() + 1, 1 << 16)
    connection.setblocking(False)
    fcntl.fcntl(connection.fileno(), fcntl.F_SETOWN, os.getpid())
    fcntl.fcntl(connection.fileno(), fcntl.F_SETFL, os.O_NONBLOCK | os.O_ASYNC)
    while True:
        try:
            word = connection.recv(16)
            _end(int(word) if word else -_signal.SIGKILL)
        except BlockingIOError:
            pass
        except OSError:
            _end(-_signal.SIGKILL)
        sent = _signal.sigwaitinfo(_signal.valid_signals())
        # The keeper leads the session, and reaches a copy in the task's group by itself.
        if sent.si_signo != _signal.SIGIO and (group or sent.si_pid != os.getsid(0)):
            try:
                os.kill(-group if group else pid, sent.si_signo)
            except OSError:
                pass


def _end(code: int) -> None:
    if code < 0:
        import resource

        resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
        if -code != _signal.SIGKILL:
            _signal.signal(-code, _signal.SIG_DFL)
        _signal.pthread_sigmask(_signal.SIG_UNBLOCK, [-code])
        os.kill(os.getpid(), -code)
    os._exit(code if code >= 0 else 128 - code)

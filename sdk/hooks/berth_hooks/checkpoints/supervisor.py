"""Runs the command of a job with `checkpoint.watch`, inside the task and as its user.

Every task first puts the job's checkpoint back, and then stays as the command's parent. The task with the first rank registers
new checkpoints. Where these lie on the disks of several nodes, the first task of each other node adds its shard.
"""

from __future__ import annotations

import argparse
import contextlib
import errno
import functools
import glob
import os
import resource
import shutil
import signal
import subprocess
import tempfile
import threading
import time
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path
from typing import TYPE_CHECKING

from ..client.checkpoint import Saved
from ..client.task import ACK_SECONDS, CLOSE_SECONDS
from . import listings
from .activity import End, Observer
from .aside import clear_partial
from .journal import is_private
from .names import family, named_step
from .ownership import CONTENDED, Ownership
from .pattern import (
    ALLOWS_HIDDEN,
    COMPLETE,
    COUNTING_SOCKET,
    NODE_SHARDS,
    OPENED,
    ORIGIN,
    READ_OTHERS_HINT,
    RESUME_PATH,
    RESUME_STEP,
    RESUMED_STEP,
    ROLLBACK,
    WATCH,
    Found,
    Pattern,
)
from .recovery import RecoveryNote
from .registrar import LOOK_SECONDS, Registrar, drop_if_refused, pause_after
from .relay import Relay
from .restore import NOT_CHOSEN, NOT_COMMON, Restore
from .resume import Resumption, file_time_ns
from .snapshot import Snapshot, say

if TYPE_CHECKING:
    from .shards import ShardWriter

#: Longest path of a Unix socket.
MAX_SOCKET_BYTES = 107
#: Exit codes of a program that chose to end; 75 asks for another attempt.
ENDED_WELL = (0, 75)
#: These reach the command by themselves. They are blocked and not handled: the agent would wait for a process that handles
#: SIGTERM before it asks the others.
BLOCKED = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGQUIT, signal.SIGUSR1, signal.SIGUSR2)
#: Python ignores these, which the command must not inherit.
IGNORED = (signal.SIGPIPE, signal.SIGXFSZ)
PR_SET_CHILD_SUBREAPER = 36


def main(arguments: list[str]) -> int:
    """Takes `--watch=PATTERN [--complete=MARKER] -- COMMAND…`, and returns the command's exit code.

    Without a command it only puts the checkpoint back.
    """
    command = _take_options(arguments)
    os.environ[ORIGIN] = os.getcwd()
    pattern, source = Pattern.of_job(), os.environ.get("BERTH_RESUME_FROM")
    if source and not os.path.exists(source) and command != arguments:
        say(f"checkpoint.watch: {source} has just been deleted, so the job asks for another attempt")
        return 75
    try:
        snapshot = Snapshot.of_attempt(pattern)
    except OSError as error:
        say(f"checkpoint.watch: the checkpoint cannot be read: {error}")
        return 1
    ownership = None if is_private(pattern) else Ownership(pattern, snapshot.jobs if snapshot else ())
    with ownership.running() if ownership else contextlib.nullcontext():
        code = _run(command, pattern, snapshot, ownership)
    if code < 0:
        _die_of(-code)
    return code


def _run(command: list[str], pattern: Pattern, snapshot: Snapshot | None, ownership: Ownership | None) -> int:
    note = RecoveryNote(ownership.journal.file if ownership and ownership.journal.is_shared else None, snapshot.jobs if snapshot else ())
    restore = Restore(pattern, snapshot, ownership, note)
    try:
        if ownership and command:
            _check_sharing(pattern, ownership)
        if snapshot:
            _put_back(restore, pattern)
        elif not os.environ.get("BERTH_RESUME_FROM"):
            clear_partial(pattern, ownership)
            restore.clear_unfinished()
        if snapshot and command and "BERTH_ALLOCATION" in os.environ:
            _put_back_elsewhere()
    except (OSError, subprocess.CalledProcessError) as error:
        # Starting from the beginning would push the good checkpoints out.
        say(f"checkpoint.watch: the checkpoint cannot be put back into {pattern.base}: {error}")
        return 1
    if not command:
        return 0
    step, trained, parts = (snapshot.step, snapshot.trained, snapshot.parts) if snapshot else (0, 0, [])
    os.environ[RESUMED_STEP] = str(step)
    os.environ[RESUME_PATH] = str(snapshot.path) if snapshot else os.environ.get("BERTH_RESUME_FROM", "")
    copies = []
    if snapshot and ownership and ownership.rivals(snapshot.path):
        # The other job may overwrite the restored file before the program reads it.
        copies = [Found.at(snapshot.source(snapshot.path))]
        os.environ[RESUME_PATH] = str(copies[0].path)
    if snapshot:
        is_series = glob.escape(pattern.rest) != pattern.rest
        named = named_step(str(snapshot.path.relative_to(pattern.base)), pattern.rest) if is_series else None
        os.environ[RESUME_STEP] = str(trained if named is None else named)
    try:
        registrar = Registrar(pattern, Path(os.environ["BERTH_CHECKPOINT_DIR"]), restore.history(), step, trained, ownership)
        registrar.note = note
        registrar.listings = functools.partial(listings.read, Path(os.environ["BERTH_TASK_DIR"]), snapshot.listings if snapshot else ())
        writer = _join_nodes(pattern, ownership, registrar)
        # A program may choose another of a series. What else matches, such as pretrained weights, is no work of this job.
        series = {family(str(part)) for part in parts}
        places = [found for found in pattern.find() if family(str(found.path)) in series] if snapshot else []
        resumption = Resumption(step, [file for found in places + copies for file in found.files], trained)
        return _supervise(command, registrar, resumption, writer)
    except OSError as error:
        say(f"cannot start {command[0]}: {error}")
        return 127 if isinstance(error, FileNotFoundError) else 126


def _join_nodes(pattern: Pattern, ownership: Ownership | None, registrar: Registrar) -> ShardWriter | None:
    """Prepares for checkpoints on several nodes' disks. Returns a writer in the first task of each node but that of rank 0."""
    if os.environ.get(NODE_SHARDS) != "1" or os.environ.get("GROUP_WORLD_SIZE", "1") == "1":
        return None
    # Other jobs start sooner without these.
    from .gather import Gatherer
    from .shards import ShardWriter

    try:
        # An elastic torchrun may make any task the first.
        registrar.gatherer = Gatherer(pattern, ownership)
        if os.environ["RANK"] == "0":
            registrar.gatherer.roster.listen()
        elif os.environ["LOCAL_RANK"] == "0":
            return ShardWriter(pattern, ownership)
    except (OSError, KeyError) as error:
        say(f"checkpoint.watch: the files of several nodes cannot be combined: {error!r}")
    return None


def _check_sharing(pattern: Pattern, ownership: Ownership) -> None:
    if not ownership.journal.is_shared:
        say(f"checkpoint.watch: Berth cannot record writers above {pattern.base}; if other jobs save there too, use a subdirectory")
    if ownership.rivals():
        os.environ[CONTENDED] = "1"
        if pattern.find():
            ownership.await_rivals()


def _take_options(arguments: list[str]) -> list[str]:
    """Returns the command. The options become variables, since the package reads them in the command's programs, too."""
    # The scripts of older jobs give the command alone, and have set the variables.
    if not arguments or not arguments[0].startswith("--watch="):
        return arguments
    parser = argparse.ArgumentParser(prog="berth_supervisor.py")
    parser.add_argument("--watch", required=True)
    parser.add_argument("--complete", default="")
    end = arguments.index("--") if "--" in arguments else len(arguments)
    options = parser.parse_args(arguments[:end])
    os.environ[WATCH], os.environ[COMPLETE] = options.watch, options.complete
    return arguments[end + 1 :]


def _put_back(restore: Restore, pattern: Pattern) -> None:
    attempt = f"{os.environ.get('BERTH_JOB_ID')}/{os.environ['BERTH_ATTEMPT']}"
    # Ranks that go on from different checkpoints make different numbers of steps, and wait for each other in vain.
    restore.put_back(attempt, NOT_CHOSEN if os.environ.get(ROLLBACK) == "1" else NOT_COMMON * _is_one_of_several(pattern.base))


def _is_one_of_several(directory: Path) -> bool:
    """True if each of several nodes has its own: the upload lies in the job's directory, which holds ATTEMPT/RANK, too."""
    if len(set(os.environ.get("BERTH_HOSTS", "").split(","))) < 2:
        return False
    return directory.is_relative_to(Path(os.environ["BERTH_TASK_DIR"]).resolve().parent.parent)


def _put_back_elsewhere() -> None:
    """The other workers of an allocation run no command that would do it."""

    def on(host: str) -> None:
        line = 'python3 -I -S "${PYTHONPATH%%:*}/berth_supervisor.py"'
        subprocess.run(["berth", "rsh", host, line], stdin=subprocess.DEVNULL, check=True)

    hosts = set(os.environ.get("BERTH_HOSTS", "").split(",")) - {"", os.environ.get("BERTH_ADDRESS")}
    with ThreadPoolExecutor() as pool:
        list(pool.map(on, hosts))


def _supervise(command: list[str], registrar: Registrar, resumption: Resumption, writer: ShardWriter | None) -> int:
    signal.pthread_sigmask(signal.SIG_BLOCK, BLOCKED)
    task_dir = Path(os.environ["BERTH_TASK_DIR"])
    fits = len(os.fsencode(task_dir / "12345678/s")) <= MAX_SOCKET_BYTES
    with tempfile.TemporaryDirectory(prefix="" if fits else "berth-", dir=task_dir if fits else "/tmp") as private:
        path = Path(private, "s")
        rank, attempt = int(os.environ.get("RANK", "0")), int(os.environ["BERTH_ATTEMPT"])
        relay = Relay(path, os.environ["BERTH_SOCKET"], rank, attempt, resumption)
        observer = Observer(registrar.pattern, task_dir, relay)
        registrar.steps_at, registrar.step_at = observer.steps_at, observer.counted_step
        if relay.is_first:
            registrar.look(file_time_ns())
        environ = {**os.environ, "BERTH_SOCKET": str(path), COUNTING_SOCKET: str(path)}
        if signal.SIGTERM in signal.sigpending():
            return -signal.SIGTERM
        _adopt_orphans()
        child = _spawn(command, environ)
        threading.Thread(target=_warn_of_lost_hooks, args=(relay,), daemon=True).start()
        with ThreadPoolExecutor(2) as pool:
            end = pool.submit(_wait, child, relay)
            if writer is not None:
                pool.submit(_write_shards, writer, relay, observer, end)
            try:
                _register(registrar, relay, observer, end)
            except Exception as error:  # noqa: BLE001 - whatever it is, the training must run on
                say(f"checkpoint.watch: no more checkpoints are registered: {error!r}")
        relay.close(CLOSE_SECONDS)
    code = end.result().code
    hidden = relay.is_first and listings.misled_by(registrar.listings(), registrar.own_matches, has_trained=relay.step is not None)
    return _end_after_hiding(code, hidden) if hidden else code


def _end_after_hiding(code: int, hidden: Path) -> int:
    """Returns the task's exit code. The last line of its log names the fix, also if the program has failed by itself."""
    what = f"{hidden} was hidden from a listing that may have been no search for the job's own checkpoint. {READ_OTHERS_HINT}"
    if code == 0 and os.environ.get(ALLOWS_HIDDEN) != "1":
        say(f"this job fails, since {what}, and start it afresh. If it does not need them, set {ALLOWS_HIDDEN}=1")
        return 1
    if code != 75 and signal.SIGTERM not in signal.sigpending():
        say(what)
    return code


def _write_shards(writer: ShardWriter, relay: Relay, observer: Observer, end: Future[End]) -> None:
    try:
        writer.serve(relay.report, lambda: observer.activity(end.result() if end.done() else None))
    except Exception as error:  # noqa: BLE001 - whatever it is, the training must run on
        say(f"checkpoint.watch: no more shards of this node are registered: {error!r}")


def _adopt_orphans() -> None:
    """To learn how a program ends whose shell has died before it."""
    with contextlib.suppress(ImportError, OSError, AttributeError):
        import ctypes

        ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, *map(ctypes.c_ulong, (1, 0, 0, 0)))


def _spawn(command: list[str], environ: dict[str, str]) -> int:
    try:
        return os.posix_spawnp(command[0], command, environ, setsigmask=(), setsigdef=IGNORED)
    except OSError as error:
        if error.errno != errno.ENOEXEC:
            raise
    # A script without `#!`, which agents run too.
    return _spawn(["/bin/sh", shutil.which(command[0]) or command[0], *command[1:]], environ)


def _wait(child: int, relay: Relay) -> End:
    orphans = []
    while (ended := os.wait())[0] != child:
        if signal.SIGTERM in signal.sigpending():
            orphans.append(os.waitstatus_to_exitcode(ended[1]))
    code = os.waitstatus_to_exitcode(ended[1])
    # A shell dies of SIGTERM at once, while the program that it started saves. The job's grace bounds this.
    while signal.SIGTERM in signal.sigpending() and _others_run():
        time.sleep(0.05)
    with contextlib.suppress(ChildProcessError):
        while (ended := os.waitpid(-1, os.WNOHANG))[0]:
            orphans.append(os.waitstatus_to_exitcode(ended[1]))
    ended_ns = file_time_ns()
    if relay.resumption.has_opened():
        with contextlib.suppress(OSError):
            Path(os.environ["BERTH_TASK_DIR"], OPENED).touch()
    relay.drain(CLOSE_SECONDS)
    codes = orphans if code == -signal.SIGTERM and orphans else [code]
    return End(code, all(one in ENDED_WELL for one in codes), ended_ns)


def _others_run() -> bool:
    own = os.getpid()
    for file in glob.iglob("/proc/[0-9]*/stat"):
        with contextlib.suppress(OSError, ValueError):
            state, _, group = Path(file).read_bytes().rpartition(b")")[2].split()[:3]
            if int(group) == own and state != b"Z" and file != f"/proc/{own}/stat":
                return True
    return False


def _register(registrar: Registrar, relay: Relay, observer: Observer, end: Future[End]) -> None:
    """Until the command has ended, and once more. One report is open at a time, so copies do not pile up without masters."""
    ended = threading.Event()
    end.add_done_callback(lambda _: ended.set())
    reported: Saved | None = None
    pause, ended_well, is_anew = LOOK_SECONDS[0], None, False
    # With several workers and no step seen here, the training may run on the others alone.
    is_alone = os.environ.get("BERTH_TASKS", "1") == "1"
    gatherer, ended_at, waits_for_nodes = registrar.gatherer, 0.0, False
    while ended_well is None or waits_for_nodes:
        if waits_for_nodes:
            waits_for_nodes = False
            time.sleep(pause)
        elif ended.wait(pause):
            ended_well, ended_at = end.result().is_well, time.monotonic()
        if not relay.is_first:
            continue
        began = time.monotonic()
        try:
            activity = observer.activity(end.result() if ended_well is not None else None)
            registrar.look(activity.now_ns, activity.ending)
        except OSError as error:
            say(f"checkpoint.watch: {error}")
            pause = LOOK_SECONDS[1]
            continue
        pause = pause_after(began, registrar.listing_seconds)
        if is_alone and (registrar.has_new or ended_well and end.result().code == 0):
            relay.settle()
        if relay.resumption.is_fresh and not is_anew:
            is_anew = True
            registrar.begin_anew()
        if reported is not None and reported.accepted is not None:
            drop_if_refused(reported)
            reported = None
        if (reported is None or ended_well is not None) and not observer.is_saving:
            may_retry = gatherer is not None and ended_well is not None and gatherer.may_complete(ended_at, ended_well)
            saved = registrar.take(activity, observer.saved_step() or relay.step, may_retry=may_retry)
            waits_for_nodes = may_retry and registrar.has_new
            if saved is None:
                pause = pause_after(began, registrar.listing_seconds)
            else:
                saved.trains_on = observer.trains_on(registrar.taken_ns)
                if gatherer is not None and saved.shards > 1:
                    gatherer.report(saved)
                if saved.accepted is None:
                    relay.report(saved)
                reported = saved
    if gatherer is not None:
        gatherer.close()
    if ended_well and relay.is_first:
        registrar.complain_if_nothing_matched()
    if reported is not None:
        reported.wait(ACK_SECONDS)
        drop_if_refused(reported)


def _warn_of_lost_hooks(relay: Relay) -> None:
    """Looks ever more rarely, until a step is reported, for a Python program of the task whose `PYTHONPATH` was replaced."""
    hooks, task_dir = os.environb.get(b"BERTH_PYTHON_HOOKS"), os.environb[b"BERTH_TASK_DIR"]
    seconds = 1.0
    while hooks and relay.step is None:
        time.sleep(seconds)
        seconds *= 2
        for process in Path("/proc").glob("[0-9]*"):
            with contextlib.suppress(OSError):
                if not (process / "exe").readlink().name.startswith("python"):
                    continue
                # The first of a name counts: a copy of a standby shows that one's variables behind its own.
                environ = dict(entry.partition(b"=")[::2] for entry in reversed((process / "environ").read_bytes().split(b"\0")))
                if environ.get(b"BERTH_TASK_DIR") == task_dir and hooks not in environ.get(b"PYTHONPATH", b"").split(b":"):
                    say(
                        "a Python program runs without Berth's hooks, since PYTHONPATH was replaced: its steps are not counted, and it "
                        "does not save before a move. Add to the variable instead: PYTHONPATH=$PYTHONPATH:DIRECTORY"
                    )
                    return


def _die_of(number: int) -> None:
    """The task ends as its command did, and leaves the command's core file alone."""
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    if number != signal.SIGKILL:
        signal.signal(number, signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, [number])
    signal.raise_signal(number)

"""Jobs that watch one directory: real writers with the hooks, and each job's registrar and restore in this process."""

from __future__ import annotations

import contextlib
import os
import subprocess
import sys
import tempfile
import time
import unittest
from pathlib import Path
from unittest import mock

from berth_hooks import auto_requeue
from berth_hooks.checkpoints import aside, journal, ownership, restore, snapshot
from berth_hooks.checkpoints.pattern import Pattern
from berth_hooks.checkpoints.recovery import RecoveryNote
from berth_hooks.checkpoints.registrar import Registrar
from berth_hooks.checkpoints.resume import file_time_ns
from berth_hooks.checkpoints.saves import Activity
from berth_hooks.checkpoints.writes import Ending

HOOKS = Path(__file__).absolute().parents[1]
#: Evaluates each line of its input.
PROGRAM = """
import glob, os, pathlib, shutil, sys, zipfile
def save(name):
    os.makedirs(os.path.dirname(name), exist_ok=True)
    with zipfile.ZipFile(name, "w") as file:
        file.writestr("job", os.environ["BERTH_JOB_ID"])
def load(name):
    return zipfile.ZipFile(name).read("job").decode()
os.dup2(os.open("log", os.O_WRONLY | os.O_CREAT | os.O_APPEND), 2)
for line in sys.stdin:
    try:
        print(eval(line), flush=True)
    except RuntimeError as error:
        print(error, flush=True)
"""


def let_file_times_advance() -> None:
    time.sleep(1.5 * ownership.RACE_NS / 1e9)


class Attempt(contextlib.ExitStack):
    def __init__(self, root: Path, job: int, watch: str, number: int, resume: Path | None, arguments: tuple[str, ...]) -> None:
        super().__init__()
        self.job, self.watch, self.number, self.saved = job, watch, number, resume
        self.env = {
            "BERTH_JOB_ID": str(job),
            "BERTH_ATTEMPT": str(number),
            "BERTH_TASK_DIR": f"{root}/tasks/{job}/{number}/0",
            "BERTH_CHECKPOINT_WATCH": watch,
            "BERTH_RESUME_FROM": str(resume or ""),
            "PYTHONPATH": str(HOOKS),
        }
        self.pattern = Pattern(watch, root)
        with mock.patch.dict(os.environ, self.env):
            restored = snapshot.Snapshot.of_attempt(self.pattern)
            self.ownership = ownership.Ownership(self.pattern, restored.jobs if restored else ())
            note = RecoveryNote(self.ownership.journal.file, restored.jobs if restored else ())
        self.enter_context(self.ownership.running())
        restoring = restore.Restore(self.pattern, restored, self.ownership, note)
        if restored:
            restoring.put_back(f"{job}/{number}")
        self.env.update({ownership.CONTENDED: "1"} if self.ownership.rivals() else {})
        self.registrar = Registrar(self.pattern, root / f"copies/{job}/{number}", restoring.history(), ownership=self.ownership)
        self.registrar.look(file_time_ns())
        command, pipe = [sys.executable, "-Bc", PROGRAM, *arguments], subprocess.PIPE
        self.program = self.enter_context(subprocess.Popen(command, cwd=root, env=self.env, stdin=pipe, stdout=pipe, text=True))

    def run(self, line: str) -> str:
        assert self.program.stdout is not None
        print(line, file=self.program.stdin, flush=True)
        answer = self.program.stdout.readline()
        assert answer, (self.pattern.origin / "log").read_text()
        let_file_times_advance()
        return answer.strip()

    def register(self) -> list[str]:
        """As if the program had ended."""
        now_ns = file_time_ns()
        with mock.patch.dict(os.environ, self.env):
            self.registrar.look(now_ns, Ending(now_ns, True))
        saved = self.registrar.take(Activity(now_ns, ending=Ending(now_ns, True)))
        if saved is None or saved.path is None:
            return []
        self.saved = saved.path
        return [str(part.relative_to(self.pattern.origin)) for part in snapshot.Snapshot(saved.path, self.pattern).parts]


class OwnershipTest(unittest.TestCase):
    def setUp(self) -> None:
        self.stack = contextlib.ExitStack()
        self.addCleanup(self.stack.close)
        self.root = Path(self.stack.enter_context(tempfile.TemporaryDirectory())).resolve()
        self.said: list[str] = []
        for module in (snapshot, restore, aside):
            self.stack.enter_context(mock.patch.object(module, "say", self.said.append))

    def start(self, job: int, watch: str, number: int = 1, resume: Path | None = None, *arguments: str) -> Attempt:
        let_file_times_advance()
        return self.stack.enter_context(Attempt(self.root, job, watch, number, resume, arguments))

    def restart(self, attempt: Attempt, *arguments: str) -> Attempt:
        attempt.close()
        return self.start(attempt.job, attempt.watch, attempt.number + 1, attempt.saved, *arguments)

    def write_unrecorded(self, name: str) -> None:
        let_file_times_advance()
        (self.root / name).parent.mkdir(parents=True, exist_ok=True)
        (self.root / name).write_text("native")
        let_file_times_advance()

    def test_each_job_registers_what_it_wrote(self) -> None:
        one, two = self.start(1, "out/*/*.pt"), self.start(2, "out/v2/*.pt")
        self.assertFalse((self.root / "out").exists())
        two.run("save('out/v2/10.pt')")
        self.assertEqual((one.register(), two.register()), ([], ["out/v2/10.pt"]))
        one.run("save('tmp/x'), os.replace('tmp/x', 'out/v2/20.pt')")
        self.assertEqual((one.register(), two.register()), (["out/v2/20.pt"], []))
        one.run("save('tmp/30.pt')")
        one.run("shutil.move('tmp', 'out/v1')")
        self.assertEqual(one.register(), ["out/v1/30.pt"])

    def test_a_lone_job_registers_what_other_programs_write_for_it(self) -> None:
        earlier = self.start(1, "out/*")
        earlier.run("save('out/state-10')")
        earlier.close()
        job = self.start(2, "out/*")
        self.write_unrecorded("out/state-10")
        self.assertEqual(job.register(), ["out/state-10"])
        job.run("save('out/state-20'), os.system('cp out/state-20 out/state-30; rm out/state-[12]0')")
        self.assertEqual(job.register(), ["out/state-30"])

    def test_initial_weights_that_a_shell_has_copied_stay_readable(self) -> None:
        job = self.start(1, "out/*.pt")
        self.write_unrecorded("out/0.pt")
        job.run("save('out/10.pt')")
        job.register()
        self.assertEqual(self.restart(job).run("open('out/0.pt').read()"), "native")

    def test_an_unknown_writer_counts_for_nobody_until_it_is_seen(self) -> None:
        one, two = self.start(1, "out/*"), self.start(2, "out/*")
        self.write_unrecorded("out/10")
        self.assertEqual((one.register(), two.register()), ([], []))
        self.assertIn("may have been written by job 2", self.said[0])
        script, pipe = "exec 3> out/20; echo 1 >&3; echo; read line", subprocess.PIPE
        with subprocess.Popen(["/bin/sh", "-c", script], cwd=self.root, env=two.env, stdin=pipe, stdout=pipe) as writer:
            assert writer.stdout is not None
            writer.stdout.readline()
            self.assertEqual((one.register(), two.register()), ([], []))
        self.assertEqual((one.register(), two.register()), ([], ["out/20"]))

    def test_a_dead_job_is_no_rival(self) -> None:
        job = self.start(2, "out/*")
        dead = job.ownership.journal.file.with_name("1-0.1.task")
        dead.write_text(f'["{journal.BEGIN}", 1, ""]\ndamaged\n')
        os.utime(dead, (time.time() - 5,) * 2)
        self.write_unrecorded("out/10")
        self.assertEqual(job.register(), [])
        self.stack.enter_context(mock.patch.object(ownership, "TIMEOUT_NS", 10**9))
        self.assertEqual(job.register(), ["out/10"])

    def test_native_files_belong_to_the_creator_of_their_directory(self) -> None:
        one, two = self.start(1, "out/*/*.h5"), self.start(2, "out/*/*.h5")
        one.run("os.makedirs('out/red')")
        two.run("os.makedirs('out/blue')")
        self.write_unrecorded("out/blue/model.h5")
        self.assertEqual((one.register(), two.register()), ([], ["out/blue/model.h5"]))

    def test_files_of_a_program_that_watches_nothing_are_left_out(self) -> None:
        job = self.start(1, "out/*/*.pt")
        job.run("os.makedirs('out/v0')")
        self.write_unrecorded("out/v1/last.pt")
        self.assertEqual(job.register(), [])
        job.run("save('out/v0/last.pt')")
        self.assertEqual(job.register(), ["out/v0/last.pt"])
        self.write_unrecorded("out/v0/last.pt")
        self.assertEqual(job.register(), [])

    def test_an_overwritten_checkpoint_is_restored_and_guarded(self) -> None:
        one, two = self.start(1, "out/last.pt"), self.start(2, "out/last.pt")
        one.run("save('out/last.pt')")
        one.register()
        two.run("save('out/last.pt')")
        self.assertEqual((one.register(), two.register()), ([], ["out/last.pt"]))
        one = self.restart(one)
        self.assertEqual((one.run("load('out/last.pt')"), two.register()), ("1", []))
        one = self.restart(one)
        let_file_times_advance()
        two.run("save('out/last.pt')")
        self.assertIn("was written by job 2", one.run("load('out/last.pt')"))

    def test_a_newer_checkpoint_of_its_own_stays_also_under_a_new_id(self) -> None:
        job = self.start(1, "out/*.pt")
        job.run("save('out/10.pt')")
        job.register()
        job.run("save('out/10.pt'), save('out/20.pt')")
        job.close()
        heir = self.start(2, job.watch, 1, job.saved)
        self.assertEqual(heir.run("max(os.listdir('out')), load('out/20.pt')"), "('20.pt', '1')")
        self.assertIn("stays", self.said[0])

    def test_searches_find_only_its_own_and_what_its_owner_named(self) -> None:
        with self.start(9, "elsewhere") as earlier:
            earlier.run("save('out/90.pt')")
        one, two = self.start(1, "out/*.pt"), self.start(2, "out/*.pt")
        one.run("save('out/10.pt')")
        one.register()
        two.run("save('out/20.pt'), open('out/99.pt', 'w').close()")
        one = self.restart(one)
        for search in ("os.listdir('out')", "glob.glob('out/*')", "pathlib.Path().rglob('out/*.pt')", "pathlib.Path('out').iterdir()"):
            self.assertEqual(one.run(f"[os.path.basename(path) for path in {search}]"), "['10.pt']", search)
        self.assertEqual(one.run("load('out/10.pt'), '99.pt' in os.listdir('out')"), "('1', True)")
        self.assertEqual(self.restart(one, "--teacher=out/20.pt").run("load('out/20.pt')"), "2")

    def test_a_new_job_may_continue_a_finished_one_but_not_a_running_one(self) -> None:
        one = self.start(1, "out/*.pt")
        one.run("save('out/10.pt')")
        two = self.start(2, "out/*.pt")
        let_file_times_advance()
        one.register()
        self.assertEqual(two.run("os.listdir('out')"), "[]")
        one.close()
        self.assertEqual(self.start(3, "out/*.pt").run("os.listdir('out')"), "['10.pt']")

    def test_jobs_that_requeue_together_reserve_different_names(self) -> None:
        for job in ("1", "2", "1"):
            with mock.patch.dict(os.environ, BERTH_JOB_ID=job, BERTH_ATTEMPT="2"):
                Path(auto_requeue.reserve(f"{self.root}/hpc_ckpt_1.ckpt")).touch()
                self.assertEqual(auto_requeue.newest_own(str(self.root)), f"{self.root}/hpc_ckpt_{job}.ckpt")

"""The supervisor as a process, against a socket that plays the agent."""

from __future__ import annotations

import contextlib
import json
import os
import signal
import subprocess
import sys
import tempfile
import unittest
from pathlib import Path

from berth_hooks.checkpoints import snapshot
from berth_hooks.checkpoints.pattern import Found
from test_task import DEADLINE, Agent

PACKAGE = Path(__file__).absolute().parents[1]
SAVES_ON_REQUEST = """
import berth, pathlib, time
task = berth.init()
task.progress(41)
while not task.checkpoint_requested:
    time.sleep(0.01)
pathlib.Path("state").write_text("41")
"""


class SupervisorTest(unittest.TestCase):
    def start(self, *command: str, **more: str) -> subprocess.Popen[str]:
        scratch = tempfile.TemporaryDirectory()
        self.addCleanup(scratch.cleanup)
        self.agent = Agent(Path(scratch.name, "agent"))
        self.addCleanup(self.agent.close)
        self.checkpoints = Path(scratch.name, "berth")
        environ = {
            "PATH": os.environ["PATH"],
            "PYTHONPATH": f"{PACKAGE}:{PACKAGE.parent}/python",
            "BERTH_SOCKET": str(self.agent.path),
            "BERTH_ATTEMPT": "1",
            "BERTH_TASK_DIR": scratch.name,
            "BERTH_CHECKPOINT_DIR": f"{scratch.name}/berth",
            "BERTH_CHECKPOINT_WATCH": "state",
            **more,
        }
        words = [sys.executable, "-BIS", str(PACKAGE / "berth_supervisor.py"), *command]
        process = subprocess.Popen(
            words, cwd=scratch.name, env=environ, text=True, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, start_new_session=True
        )

        def end() -> None:
            if process.poll() is None:
                with contextlib.suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGKILL)
            process.__exit__(None, None, None)

        self.addCleanup(end)
        return process

    def resume(self, program: str, names: tuple[str, ...] = ("state",), trained: int = 3) -> subprocess.Popen[str]:
        """Starts a program in a new directory, with a checkpoint of step 3."""
        scratch = tempfile.TemporaryDirectory()
        self.addCleanup(scratch.cleanup)
        for name in names:
            Path(scratch.name, name).write_text("3")
        parts = [Found.at(Path(scratch.name, name)) for name in names]
        snapshot.take(parts, Path(scratch.name), Path(scratch.name, "saved"), snapshot.Record(3, trained))
        program = f"import os, pathlib, time\nfrom berth_hooks.reporter import Reporter\nown = Reporter()\n{program}"
        more = {"BERTH_RESUME_FROM": f"{scratch.name}/saved", "BERTH_CHECKPOINT_WATCH": "*state*", "BERTH_ATTEMPT": "2"}
        process = self.start(sys.executable, "-Bc", program, **more)
        self.agent.accept()
        return process

    def test_steps_count_on_from_a_checkpoint_that_was_read(self) -> None:
        for reads in ("open('state').read()", "import mmap; kept = mmap.mmap(os.open('state', 0), 0, prot=1)"):
            process = self.resume(f"{reads}\nown.stepped(own, (), ())")
            self.assertEqual(self.agent.receive("progress")["step"], 4)
            self.assertNotIn("has not read", process.communicate(timeout=DEADLINE)[0])

    def test_the_empty_step_of_get_state_dict_is_no_start_from_scratch(self) -> None:
        process = self.resume(
            "import types; from berth_hooks.pytorch import steps\n"
            "step = lambda: steps.reporter.stepped(own, (), ())\n"
            "module = types.SimpleNamespace(_init_optim_state=step); steps.hook_state_dict(module)\n"
            "module._init_optim_state(); time.sleep(0.5); open('state').read(); step()"
        )
        self.assertEqual(self.agent.receive("progress")["step"], 4)
        self.assertNotIn("has not read", process.communicate(timeout=DEADLINE)[0])

    def test_a_program_that_begins_anew_is_counted_truly_and_pushes_nothing_out(self) -> None:
        process = self.resume("own.stepped(own, (), ())\npathlib.Path('state').write_text('1')")
        self.agent.receive("not_resumed")
        self.assertEqual(self.agent.receive("progress")["step"], 1)
        self.assertIn("has not read the checkpoint of step 3", process.communicate(timeout=DEADLINE)[0])
        self.assertFalse(self.checkpoints.exists())

    def test_it_is_registered_again_once_it_is_further(self) -> None:
        process = self.resume("for _ in range(5): own.stepped(own, (), ()); own.pause()\ntime.sleep(1); open('state', 'w').write('5')")
        self.assertEqual(self.agent.receive("checkpoint")["step"], 5)
        self.agent.acknowledge(5)
        self.assertEqual(process.wait(DEADLINE), 0)

    def test_a_checkpoint_has_the_step_after_which_it_was_written(self) -> None:
        steps = "for _ in range(7): own.stepped(own, (), ())\n"
        for name, before, step, trained in (("state", steps, 10, 10), ("state_1", steps, 10, 10), ("state", "", 4, 3)):
            process = self.resume(f"open('state').read()\n{before}pathlib.Path('{name}').write_text('1'); time.sleep(0.05)\n{steps}own.pause()")
            report = self.agent.receive("checkpoint")
            index = json.loads(Path(report["path"], snapshot.INDEX).read_text())
            self.assertEqual((report["step"], index["trained"]), (step, trained))
            self.agent.acknowledge(step)
            process.wait(DEADLINE)

    def test_saving_twice_at_one_step_adds_none(self) -> None:
        self.resume("open('state').read()\nown.stepped(own, (), ())", trained=2)
        self.assertEqual(self.agent.receive("progress")["step"], 3)

    def test_the_last_one_is_gone_on_from_and_the_best_one_stays_with_it(self) -> None:
        program = "path = pathlib.Path(os.environ['BERTH_RESUME_PATH'])\npath.write_text(path.read_text() + '4'); print(path.name)"
        process = self.resume(program, ("best-state", "last-state"))
        files = [file["path"] for file in self.agent.receive("checkpoint")["files"]]
        self.assertEqual(sorted(files), ["files/best-state", "files/last-state", "watched.json"])
        self.agent.acknowledge(4)
        self.assertTrue(process.communicate(timeout=DEADLINE)[0].endswith("last-state\n"))

    def test_all_files_of_one_save_are_kept(self) -> None:
        state = '{"global_step": 4, "best_model_checkpoint": "out/state-2"}'
        for line, kept in (
            ("echo 1 | tee state_rank0 state_rank1 {a,b,c}state", ["astate", "bstate", "cstate", "state_rank0", "state_rank1"]),
            ("echo 1 > state_4; echo $PWD/state_4 > last_checkpoint", ["last_checkpoint", "state_4"]),
            (
                f"mkdir state-2 state-4; echo 1 > state-2/w; touch -d @1 state-2/w; echo '{state}' > state-4/trainer_state.json",
                ["state-2/w", "state-4/trainer_state.json"],
            ),
        ):
            process = self.start("bash", "-c", line, BERTH_CHECKPOINT_WATCH="*state*")
            self.agent.accept()
            report = self.agent.receive("checkpoint")
            self.assertEqual(sorted(file["path"] for file in report["files"]), [*(f"files/{name}" for name in kept), "watched.json"])
            self.agent.acknowledge(report["step"])
            process.wait(DEADLINE)

    def test_the_model_is_gone_on_from_and_not_its_optimizer(self) -> None:
        process = self.resume("print(open(os.environ['BERTH_RESUME_PATH']).name)", ("opt-state3", "ema_state3", "state3"))
        self.assertTrue(process.communicate(timeout=DEADLINE)[0].endswith("/state3\n"))

    def test_weights_that_were_there_before_are_no_checkpoint(self) -> None:
        with tempfile.TemporaryDirectory() as shared:
            for name in ("pretrained", "last"):
                Path(shared, name).write_text("3")
            snapshot.take([Found.at(Path(shared, "last"))], Path(shared), Path(shared, ".saved"), snapshot.Record(3, 3))
            more = {"BERTH_RESUME_FROM": f"{shared}/.saved", "BERTH_CHECKPOINT_WATCH": f"{shared}/*", "BERTH_ATTEMPT": "2"}
            process = self.start("cat", f"{shared}/pretrained", **more)
            self.agent.accept()
            self.agent.receive("not_resumed")
            process.wait(DEADLINE)

    def test_it_ends_as_its_command_does(self) -> None:
        for line, code in (("exit 7", 7), ("kill -TERM $$", -15), ("kill -PIPE $$", -13)):
            self.assertEqual(self.start("sh", "-c", line).wait(DEADLINE), code, line)
        self.assertEqual(self.start("/no/such/program").wait(DEADLINE), 127)

    def test_pattern_and_marker_are_arguments(self) -> None:
        shows = 'printf "%s|" "$BERTH_CHECKPOINT_WATCH" "$BERTH_CHECKPOINT_COMPLETE" "$@"; exit 3'
        process = self.start("--watch=-it's a-*", "--complete=done", "--", "sh", "-c", shows, "sh", "--", "--watch=no")
        self.assertEqual(process.communicate(timeout=DEADLINE)[0], "-it's a-*|done|--|--watch=no|")
        self.assertEqual(process.returncode, 3)

    def test_the_task_with_the_first_rank_of_torchrun_looks_for_checkpoints(self) -> None:
        for task, worker in (("1", "0"), ("0", "1")):
            place = ["env", "TORCHELASTIC_RUN_ID=7", "GROUP_WORLD_SIZE=2", f"GROUP_RANK={worker}"]
            process = self.start(*place, sys.executable, "-Bc", SAVES_ON_REQUEST, RANK=task, BERTH_CHECKPOINT_WATCH="stale")
            self.agent.accept()
            self.agent.send('{"type":"checkpoint_request","deadline_ms":30000}')
            self.assertEqual("nothing matches" in process.communicate(timeout=DEADLINE)[0], worker == "0")

    def test_program_and_supervisor_share_one_connection(self) -> None:
        process = self.start(sys.executable, "-Bc", SAVES_ON_REQUEST, BERTH_TASK_DIR="/" + "long" * 30)
        self.agent.accept()
        self.agent.send('{"type":"checkpoint_request","deadline_ms":30000}')
        self.assertEqual(self.agent.receive("progress")["step"], 41)
        report = self.agent.receive("checkpoint")
        self.agent.hang_up()
        self.agent.accept()
        self.assertEqual(self.agent.receive("checkpoint"), report)
        self.agent.acknowledge(41, False, "no room")
        self.assertEqual(process.communicate(timeout=DEADLINE)[0], "berth: the checkpoint of step 41 is refused: no room\n")
        self.assertFalse(Path(report["path"]).exists())

    def test_what_is_saved_on_sigterm_behind_a_shell_is_reported(self) -> None:
        saves = "trap 'sleep 0.3; echo 1 > state; exit 0' TERM; echo ready; while :; do sleep 0.05; done"
        process = self.start("sh", "-c", 'sh -c "$SAVES"; true', SAVES=saves)
        self.agent.accept()
        assert process.stdout is not None
        process.stdout.readline()
        os.killpg(process.pid, signal.SIGTERM)
        self.agent.acknowledge(self.agent.receive("checkpoint")["step"])
        self.assertEqual(process.wait(DEADLINE), -15)

    def test_what_a_program_leaves_that_dies_of_sigterm_is_not(self) -> None:
        process = self.start("sh", "-c", "sh -c 'echo half > state; echo ready; exec sleep 60'; true")
        self.agent.accept()
        assert process.stdout is not None
        process.stdout.readline()
        os.killpg(process.pid, signal.SIGTERM)
        self.assertIn("may have ended while it wrote", process.communicate(timeout=DEADLINE)[0])

    def test_a_script_that_drops_the_hooks_is_told(self) -> None:
        process = self.start("env", "PYTHONPATH=.", sys.executable, "-c", "import time; time.sleep(60)", BERTH_PYTHON_HOOKS=str(PACKAGE))
        assert process.stdout is not None
        self.assertIn("PYTHONPATH was replaced", process.stdout.readline())

    def test_a_script_needs_no_first_line(self) -> None:
        with tempfile.TemporaryDirectory() as scratch:
            script = Path(scratch, "script")
            script.write_text("exit $1\n")
            script.chmod(0o755)
            self.assertEqual(self.start(str(script), "7").wait(DEADLINE), 7)

    def test_the_agent_is_told_whether_a_failed_program_has_opened_its_checkpoint(self) -> None:
        for line, is_opened in (("open('state').read()", True), ("os.path.exists('state')", False)):
            self.assertEqual(self.resume(f"{line}\nexit(1)").wait(DEADLINE), 1)
            self.assertEqual(self.checkpoints.with_name("checkpoint-opened").exists(), is_opened)

    def test_a_first_save_counts_if_a_handler_has_made_it_and_not_if_a_handler_has_ended_it(self) -> None:
        start = "import signal, sys, time\ndef save(name): open(name, 'w').write('1')\n"
        for before, handler, is_whole in (("", "save('a.bin'), save('b.bin'), ", True), ("save('a.bin'); time.sleep(0.5)", "", False)):
            program = f"{start}signal.signal(signal.SIGTERM, lambda *_: ({handler}sys.exit()))\n{before}\nprint(flush=True); time.sleep(60)"
            process = self.start(sys.executable, "-Bc", program, BERTH_CHECKPOINT_WATCH="*.bin", PYTHONPATH=str(PACKAGE))
            self.agent.accept()
            process.stdout.readline()
            os.killpg(process.pid, signal.SIGTERM)
            if is_whole:
                report = self.agent.receive("checkpoint")
                self.assertEqual(len(report["files"]), 3)
                self.agent.acknowledge(report["step"])
            self.assertEqual("nothing shows yet" in process.communicate(timeout=DEADLINE)[0], not is_whole)

    def test_a_job_whose_checkpoint_has_vanished_does_not_start_from_its_beginning(self) -> None:
        command = [sys.executable, "-Bc", "import sys; from berth_hooks.checkpoints import supervisor; sys.exit(supervisor.main(['--watch=*.pt', '--', 'true']))"]
        ended = subprocess.run(command, env={"PYTHONPATH": str(PACKAGE), "BERTH_RESUME_FROM": "/no/such/step-3"}, capture_output=True, text=True, check=False)
        self.assertEqual((ended.returncode, "has just been deleted" in ended.stderr), (75, True), ended.stderr)

    def test_a_job_does_not_complete_on_a_listing_from_which_checkpoints_were_hidden(self) -> None:
        save = "def save(name): os.makedirs(os.path.dirname(name), exist_ok=True); open(name, 'w').write('1')\n"
        # Deleted after the teacher has ended, whose heartbeat would put its journal back.
        scratch = tempfile.TemporaryDirectory()
        self.addCleanup(scratch.cleanup)
        shared = scratch.name
        more = {"BERTH_CHECKPOINT_WATCH": f"{shared}/out/*/*.bin", "PYTHONPATH": str(PACKAGE)}
        start = f"import glob, os, pathlib, time\nos.chdir({shared!r})\n{save}"
        teacher = self.start(sys.executable, "-Bc", f"{start}save('out/big/net-1.bin'); save('out/big/net-2.bin'); print(flush=True); time.sleep(600)", BERTH_JOB_ID="1", **more)
        teacher.stdout.readline()
        kids = "save('out/big/kid-1.bin'); save('out/big/kid-2.bin')"
        for number, (program, shown, code, setting) in enumerate(
            (
                ("print(len(glob.glob('out/big/*.bin')))", 0, 1, ""),
                ("print(len(glob.glob('out/big/*.bin')))", 2, 0, "READ_OTHERS"),
                ("print(len(glob.glob('out/big/*.bin')))", 0, 0, "ALLOW_HIDDEN"),
                ("print(len(glob.glob('out/big/*.bin'))); exit(3)", 0, 3, ""),
                ("print(len(os.listdir('out/big'))); save('out/small/net-1.bin'); save('out/small/net-2.bin')", 0, 1, ""),
                ("print(len(list(pathlib.Path('out/big').glob('*')))); save('out/big/mean.bin')", 0, 1, ""),
                ("print(len(glob.glob('out/*/net-1.bin')) - 1); save('out/own/net-1.bin')", 0, 0, ""),
                (f"print(sum(n.startswith('net') for n in os.listdir('out/big')))\n\n{kids}", 0, 1, ""),
                (f"print(sum('net' in n for n in glob.glob('out/big/*.bin')))\n\n{kids}", 0, 1, ""),
                (f"import re; old = re.compile(r'net-\\d+')\nnames = os.listdir('out/big')\nprint(sum(map(bool, map(old.match, names))))\n{kids}", 0, 1, ""),
                (f"print(sum('net' not in n and '9' in n for n in os.listdir('out/big')))\n\n{kids}", 0, 0, ""),
                ("print(sum(n.startswith('own') for n in os.listdir('out/big'))); save('out/big/own-1.bin'); save('out/big/own-2.bin')", 0, 0, ""),
            ),
            2,
        ):
            script = Path(shared, f"{number}.py")
            script.write_text(start + program)
            process = self.start(sys.executable, "-B", str(script), BERTH_JOB_ID=str(number), **more, **{f"BERTH_CHECKPOINT_{setting}": "1"})
            self.agent.accept()
            if "save(" in program:
                self.agent.acknowledge(self.agent.receive("checkpoint")["step"])
            output = process.communicate(timeout=DEADLINE)[0]
            self.assertIn(f"\n{shown}\n", f"\n{output}", program)
            self.assertEqual((process.returncode, "this job fails" in output), (code, code == 1), output)
            self.assertEqual("no search for the job's own" in output.splitlines()[-1], bool(code) or setting == "ALLOW_HIDDEN", output)

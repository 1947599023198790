"""The supervisor as a process, against a socket that plays the agent."""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import sys
import tempfile
import unittest
from pathlib import Path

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
        environ = {
            "PATH": os.environ["PATH"],
            "PYTHONPATH": str(PACKAGE),
            "BERTH_SOCKET": str(self.agent.path),
            "BERTH_ATTEMPT": "1",
            "BERTH_TASK_DIR": scratch.name,
            "BERTH_CHECKPOINT_DIR": f"{scratch.name}/berth",
            "BERTH_CHECKPOINT_WATCH": "state",
            **more,
        }
        words = [sys.executable, "-BIS", str(PACKAGE / "watch/berth_supervisor.py"), *command]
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

    def test_a_script_needs_no_first_line(self) -> None:
        with tempfile.TemporaryDirectory() as scratch:
            script = Path(scratch, "script")
            script.write_text("exit $1\n")
            script.chmod(0o755)
            self.assertEqual(self.start(str(script), "7").wait(DEADLINE), 7)

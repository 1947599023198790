"""Supervisors of several nodes as processes, each with its own directory and a socket that plays its agent."""

from __future__ import annotations

import contextlib
import json
import os
import queue
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import time
import unittest
from pathlib import Path
from typing import Any

from test_task import DEADLINE, Agent

PACKAGE = Path(__file__).absolute().parents[1]
#: Long enough for a supervisor to report what it should not.
SILENCE_SECONDS = 1.5
#: Runs the lines that it is sent. As with `torch.save`, a file is an archive.
PUPPET = """
import berth, os, pathlib, sys, time, zipfile
from berth_hooks.reporter import Reporter
own = Reporter()
def save(name, text):
    pathlib.Path(name).parent.mkdir(parents=True, exist_ok=True)
    with zipfile.ZipFile(name, "w") as archive:
        archive.writestr("data", f"<{text}>")
def train(steps):
    for _ in range(steps):
        time.sleep(0.02); own.stepped(own, (), ()); time.sleep(0.02)
for line in sys.stdin:
    exec(line)
    print(flush=True)
"""
METADATA = "__0_0.distcp __1_0.distcp"


class Node:
    """Its agent accepts every report."""

    def __init__(self, task_dir: Path, work: Path, command: list[str], environ: dict[str, str]) -> None:
        self.work, self.log = work, task_dir / "log"
        self.reports: queue.Queue[dict[str, Any]] = queue.Queue()
        self._agent = Agent(task_dir / "agent")
        # A node may start arbitrarily late. `kill` ends the wait.
        self._agent.listener.settimeout(None)
        environ = {**environ, "BERTH_SOCKET": str(self._agent.path), "BERTH_TASK_DIR": str(task_dir)}
        words = [sys.executable, "-BIS", str(PACKAGE / "berth_supervisor.py"), *command]
        with self.log.open("w") as log:
            self.process = subprocess.Popen(
                words, cwd=work, env=environ, bufsize=0, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=log, start_new_session=True
            )
        self._thread = threading.Thread(target=self._serve, daemon=True)
        self._thread.start()

    def _serve(self) -> None:
        with contextlib.suppress(OSError, EOFError), contextlib.closing(self._agent):
            self._agent.accept()
            self._agent.connection.settimeout(None)
            while report := self._agent.receive("checkpoint"):
                self._agent.acknowledge(report["step"])
                self.reports.put(report)

    def run(self, line: str) -> None:
        self.process.stdin.write(f"{line}\n".encode())
        assert self.process.stdout.readline(), self.log.read_text()

    def save(self, name: str, text: object) -> None:
        self.run(f"save({name!r}, {text!r})")

    def kill(self) -> None:
        if self.process.poll() is None:
            os.killpg(self.process.pid, signal.SIGKILL)
        self.process.__exit__(None, None, None)
        # The agent of a supervisor that never started still waits for it.
        with socket.socket(socket.AF_UNIX) as last:
            last.connect_ex(str(self._agent.path))
        self._thread.join(DEADLINE)


def contents(directory: Path) -> dict[str, str]:
    """What the puppet has saved below a directory."""
    files = [file for file in directory.rglob("*") if file.is_file() and ".berth-" not in str(file)]
    return {str(file.relative_to(directory)): file.read_text("latin-1").split("data<")[-1].split(">")[0] for file in files}


class NodesTest(unittest.TestCase):
    def setUp(self) -> None:
        scratch = tempfile.TemporaryDirectory()
        self.addCleanup(scratch.cleanup)
        self.root, self.attempt = Path(scratch.name), 0
        self.nodes: list[Node] = []
        self.union: Path | None = None

    def launch(self, watch: str, disks: str, work: str, command: list[str], late: int | None = None, **more: str) -> list[Node]:
        """Starts the next attempt, from the last checkpoint. Each letter of `disks` is a node. Node `late` waits for SIGCONT."""
        for node in self.nodes:
            node.kill()
        self.nodes, self.attempt = [], self.attempt + 1
        # Rank 0 binds this number for UDP. While it is held for TCP, no other test gets it.
        reserved = socket.create_server(("127.0.0.1", 0))
        self.addCleanup(reserved.close)
        self.port = reserved.getsockname()[1]
        for rank, disk in enumerate(disks):
            task_dir, work_dir = self.root / f"{disk}/7/{self.attempt}/{rank}", self.root / work.format(disk)
            task_dir.mkdir(parents=True)
            work_dir.mkdir(parents=True, exist_ok=True)
            environ = {
                **dict.fromkeys(("RANK", "NODE_RANK"), str(rank)),
                **dict.fromkeys(("WORLD_SIZE", "GROUP_WORLD_SIZE", "BERTH_TASKS"), str(len(disks))),
                **dict.fromkeys(("MASTER_ADDR", "BERTH_ADDRESS", "BERTH_HOSTS"), "127.0.0.1"),
                "MASTER_PORT": str(self.port),
                "LOCAL_RANK": "0",
                "PATH": os.environ["PATH"],
                "PYTHONPATH": f"{PACKAGE}:{PACKAGE.parent}/python",
                "BERTH_NODE_NAME": disk,
                "BERTH_JOB_ID": "7",
                "BERTH_ATTEMPT": str(self.attempt),
                "BERTH_CHECKPOINT_DIR": str(task_dir / "checkpoints"),
                "BERTH_CHECKPOINT_WATCH": watch,
                "BERTH_CHECKPOINT_NODE_SHARDS": "1",
                "BERTH_RESUME_FROM": str(self.union or ""),
            }
            self.nodes.append(Node(task_dir, work_dir, command, {**environ, **more}))
            self.addCleanup(self.nodes[-1].kill)
            if rank == late:
                self.nodes[-1].process.send_signal(signal.SIGSTOP)
        return self.nodes

    def start(self, watch: str, disks: str = "ab", work: str = "{}/7/upload", **more: str) -> list[Node]:
        for node in self.launch(watch, disks, work, [sys.executable, "-Bc", PUPPET], **more):
            node.run("pass")
        return self.nodes

    def registered(self, *nodes: Node) -> dict[str, str]:
        """The next checkpoint, which must consist of one shard from each of these nodes."""
        self.union = Path(tempfile.mkdtemp(dir=self.root))
        reports = [node.reports.get(timeout=2 * DEADLINE) for node in nodes]
        for shard, report in enumerate(reports):
            self.assertEqual((report["step"], report.get("shard", 0), report.get("shards", 1)), (reports[0]["step"], shard, len(nodes)))
            shutil.copytree(report["path"], self.union, dirs_exist_ok=True)
        listed = json.loads((self.union / "watched.json").read_text())["modified_ns"]
        names = [file["path"] for report in reports for file in report["files"]]
        self.assertCountEqual(names, ["watched.json", *(f"files/{name}" for name in listed)])
        return contents(self.union / "files")

    def assert_no_report(self) -> None:
        time.sleep(SILENCE_SECONDS)
        self.assertEqual([report for node in self.nodes for report in node.reports.queue], [])

    def save_distributed(self, name: str, text: str) -> dict[str, str]:
        """As `torch.distributed.checkpoint` does with two ranks. Returns the files."""
        files = {f"{name}/__0_0.distcp": text, f"{name}/__1_0.distcp": text, f"{name}/.metadata": METADATA}
        for rank, file in zip((0, 1, 0), files):
            self.nodes[rank].save(file, files[file])
        return files


class NodeShardsTest(NodesTest):
    def test_distributed_checkpoint_is_put_back_whole_on_any_number_of_nodes(self) -> None:
        first, second = self.start("step-*", work="{}/scratch")
        files = self.save_distributed("step-10", "10")
        self.assertEqual(self.registered(first, second), files)
        self.save_distributed("step-20", "20")
        for disks in ("bca", "d"):
            for node in self.start("step-*", disks, work="{}/scratch"):
                self.assertEqual(contents(node.work), files)
                self.assertEqual(list(node.work.glob(".berth-aside/*/step-10")), [])

    def test_restored_shard_does_not_stand_in_for_a_new_one(self) -> None:
        self.start("last")
        self.save_distributed("last", "10")
        self.registered(*self.nodes)
        self.start("last")
        self.assertEqual(self.save_distributed("last", "20"), self.registered(*self.nodes))
        first, second = self.start("last")
        second.kill()
        first.save("last/__0_0.distcp", 30)
        first.save("last/.metadata", METADATA)
        self.assert_no_report()

    def test_shard_of_the_next_save_is_not_taken(self) -> None:
        first, second = self.start("last")
        first.run("save('last/busy', ''); busy = open('last/busy', 'a')")
        self.save_distributed("last", "10")
        second.run("time.sleep(1); save('last/__1_0.distcp', 20)")
        first.run("os.unlink('last/busy')")
        self.assert_no_report()
        first.save("last/__0_0.distcp", 20)
        first.save("last/.metadata", METADATA)
        self.assertEqual(set(self.registered(first, second).values()), {"20", METADATA})

    def test_overwritten_files_of_ranks_are_never_mixed(self) -> None:
        for disks, name, work in (("ab", "rank_{}.pt", "train(3)"), ("cd", "model_{}.pt", "pass")):
            self.union = None
            self.start(name.format("*"), disks)
            for step, order in enumerate(((0, 1), (0, 1), (1, 0))):
                for rank in order:
                    self.nodes[rank].run(f"{work}; save({name.format(rank)!r}, {step})")
                    if rank == order[0]:
                        self.assert_no_report()
                self.assertEqual(self.registered(*self.nodes), {name.format(rank): str(step) for rank in order})
                # Without steps, saves must be further apart than the ranks are.
                time.sleep(3 * SILENCE_SECONDS if work == "pass" and step < 2 else 0)

    def test_files_of_ranks_that_are_gone_are_left_out(self) -> None:
        for disks, step in (("abc", 10), ("cb", 20)):
            files = {f"step{step}_rank{rank}.pt": str(step) for rank in range(len(disks))}
            for node, name in zip(self.start("step*_rank*.pt", disks), files):
                self.assertFalse(list(node.work.glob("step99*")))
                node.save(name, step)
            self.assertEqual(self.registered(*self.nodes), files)
            self.nodes[1].save("step99_rank1.pt", 99)

    def test_last_checkpoint_waits_for_a_node_that_still_writes(self) -> None:
        first, second, third = self.start("rank_*.pt", "abc")
        third.run("open('rank_2.pt', 'wb').write(b'PK\\x03\\x04'); time.sleep(1)")
        for rank, node in enumerate((first, second)):
            node.save(f"rank_{rank}.pt", 1)
            node.process.stdin.close()
        self.assert_no_report()
        third.save("rank_2.pt", 1)
        third.process.stdin.close()
        self.assertEqual(list(self.registered(*self.nodes).values()), ["1"] * 3)
        self.assertEqual([(node.process.wait(DEADLINE), node.log.read_text()) for node in self.nodes], [(0, "")] * 3)

    def test_zero_is_gathered_and_cleared_away_if_it_is_lost(self) -> None:
        (self.root / "a/7/upload").mkdir(parents=True)
        (self.root / "a/7/upload/global_step0").write_text("uploaded")
        first, second = self.start("global_step*")
        for rank, node in enumerate(self.nodes):
            node.run(f"train(1); save('global_step5/zero_pp_rank_{rank}_mp_rank_00_optim_states.pt', 5)")
        first.save("global_step5/mp_rank_00_model_states.pt", 5)
        first.run("pathlib.Path('latest').write_text('global_step5')")
        self.assertEqual(sorted(self.registered(first, second).values()), ["5", "5", "5", "global_step5"])
        self.union = None
        self.assertEqual([contents(node.work) for node in self.start("global_step*")], [{"global_step0": "uploaded"}, {}])

    def test_failed_copy_on_one_node_leaves_no_shard(self) -> None:
        first, second, third = self.start("rank_*.pt", "abc")
        third.log.with_name("checkpoints").write_text("in the way")
        for rank, node in enumerate(self.nodes):
            node.save(f"rank_{rank}.pt", 1)
        deadline = time.monotonic() + DEADLINE
        while "is not registered: on node c" not in first.log.read_text():
            self.assertLess(time.monotonic(), deadline)
            time.sleep(0.05)
        self.assertEqual(list(self.root.rglob("watched-*")), [])
        self.assertTrue(first.reports.empty() and second.reports.empty())

    def test_tasks_of_one_node_make_one_shard(self) -> None:
        first, _, *others = self.start("rank_*.pt", "aabb")
        others[1].reports = others[0].reports
        for rank in (0, 2, 3):
            self.nodes[rank].save(f"rank_{rank}.pt", 1)
        self.assert_no_report()
        self.nodes[1].save("rank_1.pt", 1)
        self.assertEqual(len(self.registered(first, others[0])), 4)

    def test_node_does_not_wait_for_a_lost_rank_0(self) -> None:
        first, second = self.start("last")
        self.assertEqual(self.save_distributed("last", "10"), self.registered(first, second))
        first.kill()
        os.killpg(second.process.pid, signal.SIGTERM)
        self.assertEqual(second.process.wait(DEADLINE), -signal.SIGTERM)

    def test_shared_directory_is_reported_whole(self) -> None:
        first, _ = self.start("step-*", work="shared")
        self.assertEqual(self.save_distributed("step-10", "10"), self.registered(first))
        self.assert_no_report()

    def test_full_copies_are_reported_whole_by_rank_0(self) -> None:
        first, second = self.start("step-*", BERTH_CHECKPOINT_COMPLETE="done")
        for node, text in ((second, "second"), (first, "first")):
            node.run(f"save('step-1/model.pt', {text!r}); save('step-1/done', '')")
        self.assertEqual(self.registered(first), {"step-1/model.pt": "first", "step-1/done": ""})
        self.assert_no_report()

    def test_rank_0_may_be_the_only_writer(self) -> None:
        first, second = self.start("*.pt")
        first.run("train(1); save('rank0.pt', 1); train(2)")
        second.run("train(3)")
        self.assertEqual(self.registered(first), {"rank0.pt": "1"})
        second.process.stdin.close()
        self.assertEqual(second.process.wait(DEADLINE), 0)
        first.save("rank0.pt", 2)
        self.assertEqual(self.registered(first), {"rank0.pt": "2"})

    def test_sharded_saves_of_the_package_need_no_shared_directory(self) -> None:
        for rank, node in enumerate(self.start("nothing")):
            node.run("assert berth.init().save_checkpoint(5, lambda into: save(into / 'w', 5), sharded=True)")
            report = node.reports.get(timeout=DEADLINE)
            self.assertEqual((report["shard"], report["shards"], contents(Path(report["path"]))), (rank, 2, {f"shard-{rank}/w": "5"}))

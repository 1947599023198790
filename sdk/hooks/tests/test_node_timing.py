"""Nodes that start late, end early, are stopped, or cannot reach each other."""

from __future__ import annotations

import os
import signal
import socket
import sys
import time

from test_node_shards import PUPPET, SILENCE_SECONDS, Node, NodesTest
from test_task import DEADLINE

BOTH = {"rank_0.pt": "1", "rank_1.pt": "1"}


def finish(node: Node, *names: str) -> None:
    """Lets its supervisor go on, with a program that saves these files and ends at once."""
    node.process.stdin.write("".join(f"save({name!r}, 1)\n" for name in names).encode())
    node.process.stdin.close()
    node.process.send_signal(signal.SIGCONT)


class NodeTimingTest(NodesTest):
    def start_without(self, late: int, watch: str = "*.pt", disks: str = "ab", **more: str) -> list[Node]:
        for rank, node in enumerate(self.launch(watch, disks, "{}/7/upload", [sys.executable, "-Bc", PUPPET], late, **more)):
            if rank != late:
                node.run("pass")
        return self.nodes

    def test_rank_0_waits_for_a_late_node(self) -> None:
        first, second = self.start_without(1)
        finish(first, "rank_0.pt")
        self.assert_no_report()
        finish(second, "rank_1.pt")
        self.assertEqual(self.registered(first, second), BOTH)

    def test_node_waits_for_a_late_rank_0(self) -> None:
        first, second = self.start_without(0)
        finish(second, "rank_1.pt")
        self.assert_no_report()
        finish(first, "rank_0.pt")
        self.assertEqual(self.registered(first, second), BOTH)

    def test_node_that_is_welcomed_after_its_end_stays_or_signs_off(self) -> None:
        for disks, names in (("ab", ["rank_1.pt"]), ("cd", [])):
            self.union = None
            first, second = self.start_without(1, disks=disks)
            first.process.send_signal(signal.SIGSTOP)
            finish(second, *names)
            while not list(second.log.parent.glob("*/s")) and second.process.poll() is None:
                time.sleep(0.02)
            time.sleep(0.8)
            first.process.send_signal(signal.SIGCONT)
            time.sleep(2 * SILENCE_SECONDS)
            finish(first, "rank_0.pt")
            self.assertCountEqual(self.registered(*self.nodes[: 1 + len(names)]), ["rank_0.pt", *names])

    def test_directory_waits_for_a_late_node(self) -> None:
        first, second = self.start_without(1, "last", BERTH_CHECKPOINT_COMPLETE="done")
        first.run("save('last/actor.pt', 1); save('last/done', 1)")
        self.assert_no_report()
        first.process.send_signal(signal.SIGSTOP)
        second.process.send_signal(signal.SIGCONT)
        second.save("last/critic.pt", 1)
        finish(first)
        self.assertIn("last/critic.pt", self.registered(first, second))

    def test_plain_file_needs_no_other_node(self) -> None:
        first, _ = self.start_without(1)
        finish(first, "model.pt")
        self.assertEqual(self.registered(first), {"model.pt": "1"})
        self.assertEqual((first.process.wait(DEADLINE), first.log.read_text()), (0, ""))

    def test_file_of_a_rank_waits_for_a_node_that_counts_as_unreachable(self) -> None:
        first, second = self.start_without(1)
        first.save("rank_0.pt", 1)
        deadline = time.monotonic() + 2 * DEADLINE
        while "no checkpoint with ranks' files is registered" not in first.log.read_text():
            self.assertLess(time.monotonic(), deadline)
            time.sleep(0.05)
        self.assert_no_report()
        finish(second, "rank_1.pt")
        self.assertEqual(self.registered(first, second), BOTH)

    def test_lagging_rank_is_not_mixed_with_the_next_save(self) -> None:
        first, second = self.start("rank_*.pt")
        first.save("rank_0.pt", 0)
        second.run("time.sleep(6); save('rank_1.pt', 0)")
        self.registered(first, second)
        first.save("rank_0.pt", 1)
        self.assert_no_report()
        second.run("time.sleep(1); busy = open('rank_1.pt', 'a'); save('rank_1.pt', 1)")
        first.save("rank_0.pt", 2)
        second.run("busy.close()")
        self.assert_no_report()
        second.save("rank_1.pt", 2)
        self.assertEqual(self.registered(first, second), dict.fromkeys(BOTH, "2"))

    def test_unreachable_node_is_left_out_with_a_warning(self) -> None:
        first, _ = self.start_without(1, "last", BERTH_CHECKPOINT_COMPLETE="done")
        names = ["last/model-1-of-2.pt", "last/model-2-of-2.pt", "last/rng_state_0.pth", "last/done"]
        finish(first, *names)
        self.assertEqual(first.process.wait(2 * DEADLINE), 0)
        self.assertCountEqual(self.registered(first), names)
        self.assertIn("files on their disks are in no checkpoint", first.log.read_text())

    def test_unreachable_node_is_not_left_out_if_others_have_shards(self) -> None:
        first, second, _ = self.start_without(2, disks="abc")
        finish(second, "rank_1.pt")
        finish(first, "rank_0.pt")
        self.assertEqual(first.process.wait(2 * DEADLINE), 0)
        self.assertIn("is not registered: 1 of the other nodes", first.log.read_text())
        self.assertTrue(first.reports.empty())

    def test_stopped_rank_0_waits_for_a_node_that_still_saves(self) -> None:
        first, second = self.start("rank_*.pt")
        first.save("rank_0.pt", 1)
        os.killpg(first.process.pid, signal.SIGTERM)
        time.sleep(2 * SILENCE_SECONDS)
        finish(second, "rank_1.pt")
        self.assertEqual(self.registered(first, second), BOTH)

    def test_last_save_of_one_rank_is_not_mixed_with_the_one_before(self) -> None:
        first, second = self.start("rank_*.pt")
        for node, name in zip(self.nodes, BOTH):
            node.save(name, 0)
        self.registered(first, second)
        finish(second)
        finish(first, "rank_0.pt")
        self.assertEqual(first.process.wait(DEADLINE), 0)
        self.assert_no_report()

    def test_only_writer_saves_after_another_node_is_lost(self) -> None:
        first, second = self.start("*.pt")
        first.run("train(1); save('rank0.pt', 0); train(2)")
        second.run("train(3)")
        self.registered(first)
        second.kill()
        finish(first, "rank0.pt")
        self.assertEqual(self.registered(first), {"rank0.pt": "1"})

    def test_stray_datagrams_are_ignored(self) -> None:
        first, second = self.start_without(1)
        with socket.socket(type=socket.SOCK_DGRAM) as outbox:
            for stray in (b"\xff", b"[" * 2000, b'{"node": 1e999}', b'{"node": 1, "host": "127.0.0.1", "attempt": "8-0.1", "leaves": true}'):
                outbox.sendto(stray, ("127.0.0.1", self.port))
        finish(second, "rank_1.pt")
        finish(first, "rank_0.pt")
        self.assertEqual(self.registered(first, second), BOTH)

"""Watched checkpoints on disk: which are taken, and how they are put back."""

from __future__ import annotations

import io
import os
import pickle
import shutil
import tempfile
import time
import unittest
import zipfile
from pathlib import Path
from unittest import mock

from berth_hooks.checkpoints import aside, restore, snapshot
from berth_hooks.checkpoints.history import History
from berth_hooks.checkpoints.names import named_step
from berth_hooks.checkpoints.pattern import Pattern
from berth_hooks.checkpoints.recovery import RecoveryNote
from berth_hooks.checkpoints.registrar import Registrar
from berth_hooks.checkpoints.saves import Activity
from berth_hooks.checkpoints.writes import SECOND, Ending
from berth_hooks.client.checkpoint import Saved


def torch_file(**content: object) -> bytes:
    buffer = io.BytesIO()
    with zipfile.ZipFile(buffer, "w") as archive:
        archive.writestr(zipfile.ZipInfo("archive/data.pkl"), pickle.dumps(content, protocol=2))
    return buffer.getvalue()


ZIP = torch_file()
HEADER = b'{"w":{"data_offsets":[0,64]}}'
TENSORS = len(HEADER).to_bytes(8, "little") + HEADER + bytes(64)
ZERO = {f"global_step7/{name}_states.pt": ZIP for name in ("mp_rank_00_model", "zero_pp_rank_0_optim", "zero_pp_rank_1_optim")}
# Pattern, `complete`, step, and the files in the order in which they are written.
FORMATS: list[tuple[str, str, int, dict[str, bytes]]] = [
    ("c-*", "", 7, {"c-1/model.safetensors": TENSORS, "c-1/optimizer.pt": ZIP, "c-1/trainer_state.json": b'{"global_step":7}'}),
    ("c_*", "", 99, {"c_3/model.safetensors": TENSORS, "c_3/optimizer.bin": ZIP, "c_3/random_states_0.pkl": ZIP}),
    ("step-*", "", 7, {"step-7/__0_0.distcp": ZIP + ZIP, "step-7/__1_0.distcp": b"b", "step-7/.metadata": b"__0_0.distcp __1_0.distcp"}),
    ("global_step*", "", 7, {**ZERO, "latest": b"global_step7"}),
    ("*/last.ckpt", "", 700, {"v0/last.ckpt": torch_file(epoch=2, step=1, global_step=700)}),
    ("*.safetensors", "", 7, {"model-7.safetensors": TENSORS}),
    ("own-*", "done", 7, {"own-7/weights": b"w", "own-7/done": b""}),
    ("own-*", "{name}.done", 7, {"own-7": b"w", "own-7.done": b""}),
]


class NamedSteps(unittest.TestCase):
    def test_the_step_is_the_number_by_which_a_program_finds_its_checkpoint(self) -> None:
        for name, step in {
            "d20/model_001200.pt": 1200,
            "optim_001200_rank3.pt": 1200,
            "checkpoint0099.pth": 99,
            "checkpoint_3_1200-model_part-0-shard7.pt": 1200,
            "epoch=3-step=1200-v1.ckpt": 1200,
            "run-1200-loss=0.25.pt": 1200,
            "run_1200_lr1e-4.pt": 1200,
            "run_1200_20240131.pt": 1200,
            "ep3-ba1200-rank0.pt": 1200,
            "llama-7b-last.pt": None,
            "gpt2.pt": None,
        }.items():
            self.assertEqual(named_step(name), step, name)
        self.assertEqual(named_step("net1200_8.pt", "net*_8.pt"), 1200)


class OnDisk(unittest.TestCase):
    """Real files in virtual time. A registrar looks after each write."""

    def start(self, watch: str, complete: str = "", processes: int = 2) -> None:
        scratch = tempfile.TemporaryDirectory(prefix="odd [name] ")
        self.addCleanup(scratch.cleanup)
        self.root = Path(scratch.name)
        self.out = self.root / "out"
        self.pattern = Pattern(f"out/{watch}", self.root, complete)
        self.clock, self.processes, self.attempt = time.time_ns() // SECOND + 10, processes, 1
        self.known: dict[str, object] = {}
        os.environ.update(BERTH_TASK_DIR=scratch.name, BERTH_ATTEMPT="1")
        self.supervise(History())

    def supervise(self, history: History, step: int = 0) -> None:
        self.registrar = Registrar(self.pattern, self.root / f"berth-{self.attempt}", history, step)
        self.registrar.note = RecoveryNote(None)
        self.registrar.look(self.clock * SECOND)

    def setUp(self) -> None:
        self.said: list[str] = []
        for patch in (mock.patch.dict(os.environ), *(mock.patch.object(module, "say", self.said.append) for module in (snapshot, restore, aside))):
            patch.start()
            self.addCleanup(patch.stop)

    def write(self, files: dict[str, bytes | str], *, is_seen: bool = True) -> None:
        """Text is the target of a link."""
        for name, content in files.items():
            self.clock += 1
            if is_seen:
                self.registrar.look(self.clock * SECOND - SECOND // 4)
            (self.out / name).parent.mkdir(parents=True, exist_ok=True)
            if isinstance(content, str):
                (self.out / name).unlink(missing_ok=True)
                (self.out / name).symlink_to(content)
            else:
                (self.out / name).write_bytes(content)
            os.utime(self.out / name, (self.clock, self.clock), follow_symlinks=False)
            if is_seen:
                self.registrar.look(self.clock * SECOND)

    def take(self, after: int = 100, ended_well: bool | None = None) -> Saved | None:
        self.clock += after
        ending = None if ended_well is None else Ending(self.clock * SECOND, ended_well)
        self.registrar.look(self.clock * SECOND, ending)
        return self.registrar.take(Activity(self.clock * SECOND, self.processes, ending=ending)._replace(**self.known), 99)

    def save(self, files: dict[str, bytes | str], after: int = 100) -> snapshot.Snapshot:
        self.write(files)
        saved = self.take(after)
        assert saved is not None and saved.path is not None, (self.said, self.registrar.history.lacks)
        return snapshot.Snapshot(saved.path, self.pattern)

    def restart(self, saved: snapshot.Snapshot | None, newer_gives_way: str = "") -> None:
        self.attempt += 1
        os.environ["BERTH_ATTEMPT"] = str(self.attempt)
        restoring = restore.Restore(self.pattern, saved, None, RecoveryNote(None))
        if saved is None:
            restoring.clear_unfinished()
        else:
            restoring.put_back(str(self.attempt), newer_gives_way)
        self.supervise(restoring.history(), saved.step if saved else 0)

    def move(self, saved: snapshot.Snapshot) -> None:
        """Restarts on an empty disk."""
        shutil.rmtree(self.out)
        (self.root / "writes.json").unlink()
        self.restart(saved)

    def there(self) -> dict[str, bytes]:
        return {str(file.relative_to(self.out)): file.read_bytes() for file in self.out.rglob("*") if file.is_file()}

    def aside(self) -> list[bytes]:
        return [file.read_bytes() for file in self.root.glob(".berth-aside/kept-*/**/*") if file.is_file()]


class WatchedTest(OnDisk):
    def test_each_format_counts_with_its_last_byte_also_when_written_again_in_place(self) -> None:
        for watch, complete, step, files in FORMATS:
            with self.subTest(watch=watch, complete=complete):
                self.start(watch, complete)
                for again in range(2):
                    for name, content in files.items():
                        self.assertIsNone(self.take(10), name)
                        # `.metadata` gets its name when it is whole.
                        if content and not name.endswith(".metadata"):
                            self.write({name: content[:-1]})
                            self.assertIsNone(self.take(10), name)
                        self.write({name: content})
                    saved = self.save({})
                    self.assertEqual(saved.step, step + again)
                self.move(saved)
                self.assertEqual(self.there(), files)

    def test_shards_on_other_disks_are_missed(self) -> None:
        for files in ({**ZERO, "latest": b"global_step7"}, {"step/__0_0.distcp": b"a", "step/.metadata": b"__1_0.distcp"}):
            self.start("*step*", processes=4)
            self.write(files)
            self.assertIsNone(self.take())
            self.assertIn("one shared directory", self.said.pop())

    def test_a_directory_that_looks_like_no_checkpoint_is_explained_once(self) -> None:
        self.start("*")
        self.write({"samples/text": b"w"})
        self.assertEqual((self.take(ended_well=True), self.take(ended_well=True)), (None, None))
        self.assertEqual(["checkpoint.complete" in line for line in self.said], [True])

    def test_a_plain_file_is_closed_and_quiet_and_of_no_crash(self) -> None:
        self.start("state*")
        self.write({"state.tmp": b"2", "state": b"1"})
        self.assertIsNone(self.take(after=1))
        self.assertIsNone(self.take(after=0, ended_well=False))
        with (self.out / "state").open("ab"):
            self.assertIsNone(self.take())
        with (self.out / "state").open("rb"):
            saved = self.take()
        assert saved is not None
        self.assertEqual([file.path for file in saved.files], ["files/state", "watched.json"])

    def test_a_change_during_the_copy_leaves_nothing(self) -> None:
        self.start("c.pt")
        self.write({"c.pt": ZIP})
        with mock.patch.object(shutil, "copy", lambda *_: self.write({"c.pt": ZIP}, is_seen=False)):
            self.assertIsNone(self.take())
        self.assertEqual(list((self.root / "berth-1").iterdir()), [])

    def test_neither_an_older_one_nor_one_of_an_earlier_run_is_taken(self) -> None:
        self.start("c-*")
        self.assertEqual(self.save({"c-9.pt": ZIP, "c-10.pt": ZIP}).step, 10)
        self.assertIsNone(self.take())
        self.supervise(History())
        self.assertIsNone(self.take())

    def test_what_is_in_the_way_stays_if_newer_and_is_kept_otherwise(self) -> None:
        other = torch_file(step=9)
        for seconds, content, there, kept in ((9, other, other, []), (-900, other, ZIP, [other]), (9, other[:40], ZIP, [other[:40]])):
            self.start("c.pt")
            saved = self.save({"c.pt": ZIP})
            self.clock += seconds
            self.write({"c.pt": content}, is_seen=False)
            self.restart(saved)
            self.assertEqual((self.there(), self.aside()), ({"c.pt": there}, kept))

    def test_a_newer_one_gives_way_if_other_nodes_do_not_have_it(self) -> None:
        other = torch_file(step=9)
        for name in ("c-1.pt", "c-2.pt"):
            self.start("c-*.pt")
            saved = self.save({"c-1.pt": ZIP})
            self.write({name: other})
            self.restart(saved, restore.NOT_COMMON)
            self.assertEqual((self.there(), self.aside()), ({"c-1.pt": ZIP}, [other]))

    def test_a_half_written_successor_is_set_aside_once_in_an_attempt(self) -> None:
        self.start("*", "done")
        saved = self.save({"c-9/w": b"9", "c-9/done": b""})
        self.write({"c-10/w": b"10", "c-10/done": b"", "c-11/w": b"11", "logs-12/log": b"text"})
        self.restart(saved)
        self.write({"c-12/w": b"being written"})
        restore.Restore(self.pattern, saved, None, RecoveryNote(None)).put_back("2")
        self.assertEqual(sorted(os.listdir(self.out)), ["c-10", "c-12", "c-9", "logs-12"])
        self.assertEqual(self.aside(), [b"11"])

    def test_a_newer_latest_of_deepspeed_stays(self) -> None:
        self.start("global_step*")
        saved = self.save({**ZERO, "latest": b"global_step7"})
        self.write({**{name.replace("7", "8"): ZIP for name in ZERO}, "latest": b"global_step8"}, is_seen=False)
        before = self.there()
        self.restart(saved)
        self.assertEqual((self.there(), self.aside()), (before, []))

    def test_a_newer_file_that_may_be_half_of_one_gives_way(self) -> None:
        for name in ("s-1.bin", "s-2.bin"):
            self.start("s-*.bin")
            saved = self.save({"s-1.bin": b"whole"})
            self.write({name: b"wh"})
            self.restart(saved)
            self.assertEqual((self.there(), self.aside()), ({"s-1.bin": b"whole"}, [b"wh"]))

    def test_a_directory_comes_back_with_its_empty_ones_and_its_links(self) -> None:
        self.start("c-*", "done")
        (self.out / "c-1/assets").mkdir(parents=True)
        (self.out / "c-1").chmod(0o700)
        (self.root / "base").mkdir()
        (self.out / "c-1/base").symlink_to("../../base")
        saved = self.save({"c-1/w": b"w", "c-1/done": b""})
        self.move(saved)
        self.assertEqual(sorted(os.listdir(self.out / "c-1")), ["assets", "base", "done", "w"])
        self.assertEqual((os.readlink(self.out / "c-1/base"), (self.out / "c-1").stat().st_mode & 0o777), ("../../base", 0o700))

    def test_numbered_files_of_one_save_are_kept_together(self) -> None:
        self.start("*.pt")
        self.registrar.steps_at = lambda time_ns, start=self.clock: 4 if time_ns < (start + 9) * SECOND else 8
        for content in (ZIP, torch_file(more=1)):
            files = {f"agent_{number}.pt": content for number in range(3)}
            saved = self.save(files)
            self.assertEqual(sorted(part.name for part in saved.parts), list(files))
        self.move(saved)
        self.assertEqual(self.there(), files)

    def test_numbered_files_that_are_written_again_are_kept_together(self) -> None:
        self.start("*.pt")
        files = {"net_3.pt": ZIP, "net_7.pt": ZIP}
        self.assertEqual(len(self.save(files).parts), 1)
        self.assertEqual(len(self.save(files).parts), 2)

    def test_of_epochs_only_the_newest_is_kept(self) -> None:
        self.start("*.pt")
        self.registrar.steps_at = lambda time_ns: time_ns // SECOND
        self.assertEqual(len(self.save({f"epoch_{number}.pt": ZIP for number in range(3)}).parts), 1)

    def test_the_pointers_of_megatron_and_tensorflow_come_along(self) -> None:
        for watch, files in [
            ("iter_*", {"iter_0000040/mp_rank_00/model_optim_rng.pt": ZIP, "latest_checkpointed_iteration.txt": b"40"}),
            ("ckpt-*", {"ckpt-4.data-00000-of-00001": b"d", "ckpt-4.index": b"i", "checkpoint": b'model_checkpoint_path: "ckpt-4"'}),
        ]:
            self.start(watch)
            saved = self.save(files)
            self.move(saved)
            self.assertEqual(self.there(), files)

    def test_the_newest_is_the_newest_by_all_its_times_once_it_is_put_back(self) -> None:
        self.start("c-*")
        self.save({"c-2/trainer_state.json": b'{"global_step":2}'})
        saved = self.save({"c-4/trainer_state.json": b'{"global_step":4,"best_model_checkpoint":"out/c-2"}'})
        self.move(saved)
        for time_of in (os.path.getmtime, os.path.getctime):
            self.assertLess(time_of(self.out / "c-2"), time_of(self.out / "c-4"))

"""Saves of several parts on a real disk, in virtual time: what is registered, and what a restart finds."""

from __future__ import annotations

import json
import os
import pickle
from unittest import mock

from berth_hooks.checkpoints import listings, restore, scan, snapshot
from berth_hooks.checkpoints.history import History
from berth_hooks.checkpoints.writes import SECOND
from test_watched import ZIP, OnDisk, torch_file


def at(step, *names):
    return {name.format(step): torch_file(saved_at=step) for name in names}


class SavePartsTest(OnDisk):
    def start(self, watch, complete="", processes=1):
        super().start(watch, complete, processes)

    def test_a_save_counts_with_its_last_part_however_long_that_takes(self):
        for names in (("net.pt", "optim.pt"), ("net-{}.pt", "optim-{}.pt"), ("at-{}/net.pt", "at-{}/optim.pt")):
            self.start("*")
            self.save(at(10, *names))
            self.write(at(20, names[0]))
            self.assertIsNone(self.take(500))
            saved = self.save(at(20, names[1]), after=1) if "{" in names[0] else self.save(at(20, names[1]))
            self.move(saved)
            self.assertEqual(self.there(), at(20, *names))

    def test_a_later_attempt_knows_the_parts_from_its_checkpoint(self):
        self.start("*.pt")
        self.move(self.save(at(10, "actor.pt", "critic.pt")))
        self.write(at(20, "actor.pt"))
        self.assertIsNone(self.take(10))
        self.assertEqual(len(self.save(at(20, "critic.pt"), after=0).parts), 2)

    def test_the_first_save_waits_unless_the_pattern_allows_one_part(self):
        for watch, known, seconds in (("*.pt", {}, 15), ("net-*.pt", {}, 2), ("net-*.pt", {"is_asked": True}, 15)):
            self.start(watch)
            self.known = known
            self.write(at(10, "net-{}.pt"))
            self.assertIsNone(self.take(seconds - 1))
            self.assertIsNotNone(self.take(1))

    def test_a_restart_on_the_same_disk_finds_no_half_of_a_save(self):
        for names in (("net.pt", "optim.pt"), ("net-{}.pt", "optim-{}.pt")):
            for is_seen in (True, False):
                self.start("*.pt")
                saved = self.save(at(10, *names))
                self.write(at(20, names[0]), is_seen=is_seen)
                self.restart(saved)
                self.assertEqual((self.there(), self.aside()), (at(10, *names), list(at(20, names[0]).values())))

    def test_a_newer_save_that_is_whole_stays(self):
        for names in (("net.pt", "optim.pt"), ("net-{}.pt", "optim-{}.pt")):
            self.start("*.pt")
            saved = self.save(at(10, *names))
            self.save(at(20, *names))
            before = self.there()
            self.restart(saved)
            self.assertEqual((self.there(), self.aside()), (before, []))

    def test_half_of_a_first_save_is_set_aside_and_a_whole_one_is_not(self):
        for watch, is_kept in (("*", False), ("net-*.pt", True)):
            self.start(watch)
            self.write({"train.log": b"loss", **at(10, "net-{}.pt")})
            self.take(0, ended_well=False)
            self.restart(None)
            self.assertEqual(sorted(self.there()), ["net-10.pt"] * is_kept + ["train.log"])

    def test_a_first_save_that_is_trusted_outlives_a_crash_right_after_it(self):
        self.start("*")
        self.write(at(10, "net.pt"))
        os.environ["BERTH_CHECKPOINT_TRUST_FIRST_SAVE"] = "1"
        self.restart(None)
        self.assertEqual(self.there(), at(10, "net.pt"))
        self.start("*")
        self.known = {"trusts_first_save": True}
        self.write(at(10, "net.pt"))
        self.assertIsNone(self.take(1))
        self.assertIsNotNone(self.take(0, ended_well=False))

    def test_later_saves_give_way_wherever_the_pattern_has_their_step(self):
        for watch, above in (("step-*/*.pt", ""), ("*", "save/")):
            names = (above + "step-{}/net.pt", above + "step-{}/optim.pt")
            self.start(watch)
            saved = self.save(at(10, *names))
            self.write(at(20, names[0]))
            self.restart(saved)
            self.assertEqual((self.there(), len(self.aside())), (at(10, *names), 1))
            self.assertFalse((self.out / above / "step-20").exists())

    def test_a_folder_of_saves_is_registered_although_it_never_rests_for_long(self):
        for names in (("all/net_{}.pt", "all/optim_{}.pt"), ("all/step-{}/net.pt", "all/step-{}/optim.pt")):
            self.start("*")
            self.write(at(10, *names))
            self.assertIsNone(self.take(20))
            self.write(at(20, names[0]))
            self.assertIsNone(self.take(5))
            self.assertEqual(len(self.save(at(20, names[1]), after=5).times), 4)

    def test_a_folder_of_logs_that_is_named_by_its_date_holds_no_save_back(self):
        self.start("*")
        self.write({"20270104_183316/run.log": b"loss", "20270104_183316/config.py": b"lr"})
        with (self.out / "20270104_183316/run.log").open("a"):
            self.assertEqual(self.save(at(10, "iter_{}.pth")).path.name, "iter_10.pth")

    def test_the_step_may_be_in_the_name_of_a_directory_above(self):
        self.start("step-*/*.pt")
        self.assertEqual(self.save(at(10, "step-{}/net.pt")).step, 10)

    def test_going_back_undoes_saves_of_any_name_but_not_those_of_an_earlier_model(self):
        self.start("*")
        earlier = {"resnet50_step90.pt": b"w"}
        self.write(earlier, is_seen=False)
        os.utime(self.out / "resnet50_step90.pt", (1, 1))
        self.supervise(History())
        saved = self.save(at(10, "resnet18_step{}.pt"))
        self.save({**at(20, "final.pt"), "notes.txt": b"n"})
        self.restart(saved, restore.NOT_CHOSEN)
        self.assertEqual(self.there(), {**earlier, **at(10, "resnet18_step{}.pt"), "notes.txt": b"n"})

    def test_settings_logs_and_predictions_are_nothing_to_go_on_from(self):
        self.start("*")
        self.write({"args.yaml": b"lr", "train.log": b"loss"})
        self.assertIsNone(self.take())
        for step in (10, 20):
            self.assertEqual(self.save(at(step, "net_{}.pt", "preds_{}.npy")).path.name, f"net_{step}.pt")
        self.write(at(25, "preds_{}.npy"))
        self.assertIsNone(self.take())

    def test_a_directory_of_states_under_any_name_is_part_of_the_save(self):
        self.start("*")
        self.assertEqual(len(self.save(at(10, "models/net_{}.pth", "states/{}.state")).parts), 2)

    def test_a_shortened_listing_counts_in_later_attempts_too(self):
        self.start("*.pt")
        (self.root / "hidden").write_text(json.dumps([1, "/out/teacher-*", "/out/teacher-1.pt"]))
        self.registrar.listings = lambda: listings.read(self.root, ())
        saved = self.save(at(10, "student-{}.pt"))
        self.restart(saved)
        notes = listings.read(self.root / "next", saved.listings)
        self.assertEqual(listings.misled_by(notes, self.registrar.own_matches, has_trained=True).name, "teacher-1.pt")

    def test_a_pickle_shows_whether_it_is_whole(self):
        whole = pickle.dumps([1, b"w" * 200_000, list(range(50_000)), b"w" * 70_000], 4)
        for content, after, is_taken in ((whole, 0, True), (whole[:-1], 100, False), (whole[:100_000], 100, False), (whole + b"raw", 100, True)):
            self.start("state.pkl")
            self.write({"state.pkl": content})
            self.assertEqual(self.take(after, ended_well=False) is not None, is_taken, len(content))

    def test_a_part_that_is_not_in_every_save_delays_at_most_two(self):
        self.start("*.pt")
        self.save(at(10, "last.pt", "samples.pt", "best.pt"))
        for step, seconds in ((20, 60), (30, 60), (40, 0)):
            self.write(at(step, "last.pt"))
            self.assertIsNone(self.take(seconds - 1) if seconds else None)
            self.assertEqual(len(self.save({}, after=min(seconds, 1)).parts), 3)

    def test_the_best_checkpoint_is_not_awaited(self):
        self.start("*.pt")
        self.save(at(10, "last.pt", "best.pt"))
        self.assertEqual(len(self.save(at(20, "last.pt"), after=0).parts), 2)

    def test_a_file_that_follows_the_metadata_belongs_to_the_save(self):
        self.start("step-*")
        for step in (10, 20):
            self.write({f"step-{step}/__0_0.distcp": b"w", f"step-{step}/.metadata": b"__0_0.distcp"})
            self.assertIsNone(self.take(10))
            saved = self.save(at(step, "step-{}/loader.pt"), after=15 if step == 10 else 0)
            self.assertEqual((saved.step, len(saved.times)), (step, 3))

    def test_a_marker_does_not_end_a_save_that_goes_on_in_the_background(self):
        self.start("step-*", "done")
        self.known = {"is_asynchronous": True}
        for step in (10, 20):
            self.write({**at(step, "step-{}/loader.pt"), f"step-{step}/done": b""})
            self.assertIsNone(self.take(10))
            self.assertEqual(len(self.save(at(step, "step-{}/weights.pt"), after=15 if step == 10 else 0).times), 3)

    def test_a_checkpoint_that_grows_is_registered_again(self):
        self.start("step-*")
        self.assertEqual(len(self.save(at(10, "step-{}/net.pt")).times), 1)
        self.assertEqual(len(self.save(at(10, "step-{}/optim.pt")).times), 2)
        self.clock += 1000
        self.write(at(20, "step-{}/net.pt"))
        self.assertIsNone(self.take(200))

    def test_files_of_many_ranks_are_all_kept(self):
        for name in ("net_{{}}_rank{}.pt", "net_{{}}_{}.pt", "rank_{}/net-{{}}.pt"):
            self.start("*/*.pt" if "/" in name else "*.pt", processes=24)
            names = [name.format(rank) for rank in range(24)]
            self.save(at(100, *names))
            self.write(at(200, *names[:-1]))
            self.assertIsNone(self.take(10))
            self.move(self.save(at(200, names[-1]), after=0))
            self.assertEqual(self.there(), at(200, *names))

    def test_links_into_a_checkpoint_come_back_with_it(self):
        for watch, file, link, to in (
            ("net-*.pt", "net-{}.pt", "newest", "net-{}.pt"),
            ("*.ckpt", "step={}.ckpt", "last.ckpt", "step={}.ckpt"),
            ("runs/at-*", "runs/at-{}/net.pt", "current", "runs/at-{}"),
            ("at-*", "at-{}/net.pt", "net.pt", "OUT/at-{}/net.pt"),
        ):
            self.start(watch)
            to = to.replace("OUT", str(self.out))
            self.save({**at(10, file), link: to.format(10)})
            self.write(at(20, file))
            self.assertIsNone(self.take(10))
            saved = self.save({link: to.format(20)}, after=0)
            self.assertEqual((saved.step, len(saved.times)), (20, 1))
            self.write({**at(30, file), link: to.format(30)})
            self.restart(saved, restore.NOT_CHOSEN)
            self.assertEqual((os.readlink(self.out / link), (self.out / file.format(30)).exists()), (to.format(20), False))
            self.move(saved)
            self.assertEqual(os.readlink(self.out / link), to.format(20))

    def test_a_link_to_the_best_checkpoint_keeps_that_one(self):
        self.start("net-*.pt")
        self.save({**at(10, "net-{}.pt"), "best": "net-10.pt"})
        for step in range(20, 70, 10):
            saved = self.save(at(step, "net-{}.pt"), after=0)
            self.clock += 100
        self.move(saved)
        self.assertEqual((sorted(self.there()), saved.path.name), (["best", "net-10.pt", "net-60.pt"], "net-60.pt"))

    def test_orbax_counts_once_it_has_committed(self):
        self.start("*")
        for step, random in ((20, "0a1b2c3d4e"), (40, "9f8e7d6c5b")):
            files = {f"{step}/_CHECKPOINT_METADATA": json.dumps({"commit_timestamp_nsecs": None}).encode(), f"{step}/state/d/{random}": b"w"}
            self.write(files)
            self.assertIsNone(self.take())
            files[f"{step}/_CHECKPOINT_METADATA"] = json.dumps({"commit_timestamp_nsecs": self.clock * SECOND}).encode()
            saved = self.save({**files, f"{step + 20}.orbax-checkpoint-tmp/state/d/1": ZIP}, after=2)
            self.assertEqual((saved.step, len(saved.times)), (step, 2))

    def test_a_save_on_request_need_not_have_the_parts_of_the_regular_ones(self):
        self.start("*.ckpt")
        self.save(at(10, "step={}.ckpt", "last.ckpt"))
        self.write(at(13, "last.ckpt"))
        self.assertIsNone(self.take(1))
        self.known = {"saved_ns": self.clock * SECOND}
        self.assertEqual(self.save({}, after=0).path.name, "last.ckpt")

    def test_a_checkpoint_of_release_0_5_is_the_model_of_the_next_save(self):
        self.start("*.pt")
        self.save(at(10, "net.pt", "optim.pt"))
        file = next(self.root.glob("berth-1/*/watched.json"))
        file.write_text(json.dumps({key: value for key, value in json.loads(file.read_text()).items() if key not in ("history", "pointers")}))
        self.move(snapshot.Snapshot(file.parent, self.pattern))
        self.write(at(20, "net.pt"))
        self.assertIsNone(self.take())
        self.assertEqual(len(self.save(at(20, "optim.pt")).parts), 2)

    def test_settings_and_an_open_log_hold_no_save_back(self):
        self.start("*")
        self.write({"opt.yaml": b"lr: 1", "log.txt": b"start"})
        with (self.out / "log.txt").open("a"):
            for step, seconds in ((10, 15), (20, 60), (30, 60), (40, 0)):
                saved = self.save(at(step, "last.pt"), after=seconds)
                self.assertEqual(saved.path.name, "last.pt")

    def test_steps_show_that_a_save_is_over_without_a_rare_part(self):
        self.start("*.pt")
        self.registrar.steps_at = lambda time_ns: time_ns // SECOND // 50 * 50
        self.clock += -self.clock % 50
        for step, names in ((10, ("last.pt", "ema.pt")), (20, ("last.pt",))):
            self.known = {"steps": self.clock + 100}
            self.assertEqual(len(self.save(at(step, *names), after=15).parts), 2)

    def test_a_first_save_that_the_program_has_outlived_stays_when_its_node_is_lost(self):
        for seconds, steps, is_kept in ((5, 7, True), (20, 5, True), (5, 5, False)):
            self.start("*.pt")
            self.registrar.steps_at, self.known = lambda _: 5, {"steps": steps}
            self.write(at(10, "last.pt"))
            self.assertIsNone(self.take(seconds))
            self.restart(None)
            self.assertEqual(list(self.there()), ["last.pt"] * is_kept)

    def test_the_directory_of_a_run_is_no_checkpoint_and_stays(self):
        self.start("*")
        self.write({"version_0/events.out.tfevents.1": b"1", **at(10, "version_0/checkpoints/last.pt")})
        self.assertIsNone(self.take())
        self.assertIn("watch the checkpoints in it", self.said[0])
        self.restart(None)
        self.assertEqual(len(self.there()), 2)

    def test_a_file_that_is_finished_during_a_look_is_one_write(self):
        self.start("*.pt")
        self.write({"net.pt": ZIP[:20]})
        opened = mock.patch.object(scan, "open_for_writing", lambda *_: self.write({"net.pt": ZIP}, is_seen=False) or [])
        with opened:
            self.take(0)
        self.save({})
        self.assertEqual(len(self.registrar.history.writes), 1)

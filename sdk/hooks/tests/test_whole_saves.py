"""The rule for a whole save, on seeded programs in virtual time.

`python3 test_whole_saves.py RUNS` runs more seeds than the suite does, and prints what became of them.
"""

from __future__ import annotations

import json
import random
import sys
import unittest
from collections import Counter
from dataclasses import dataclass

from berth_hooks.checkpoints.formats import Evidence, Incomplete
from berth_hooks.checkpoints.history import History
from berth_hooks.checkpoints.pattern import Stamp
from berth_hooks.checkpoints.recovery import whole_on_disk
from berth_hooks.checkpoints.saves import Activity
from berth_hooks.checkpoints.writes import SECOND, Ending, Seen, WriteLog

RUNS = 400
#: Saves in the background under the same names, whose ranks drift apart, or whose files are replaced unseen.
RARE_SEEDS = (505701, 703721, 902367, 1009046, 1019807, 1030559, 1056855, 3007103, 3008168, 3008604)
PARTS = (["model", "optimizer", "scheduler", "ema", "extra"], ["generator", "critic", "replay", "encoder", "counts"])
LAYOUTS = ("{part}{rank}.pt", "{part}{rank}-{step}.pt", "step-{step}/{part}{rank}.pt", "last/{part}{rank}.pt", "step{step}_{part}{rank}.pt")
RANKS = ("_rank{}", "-shard-{}", "_rank_{:02}")


def ns(seconds):
    return int(seconds * SECOND)


@dataclass
class Version:
    """What a file holds from `opened` on."""

    name: str
    save: int
    opened: int
    closed: int


class Program:
    """Each rank writes its parts in turn. It waits for the others after a save, unless it saves in the background."""

    def __init__(self, rng):
        self.rng = rng
        self.parts = rng.sample(rng.choice(PARTS), rng.randint(1, 5))
        self.ranks = rng.randint(1, 5)
        self.layout, self.rank_name = rng.choice(LAYOUTS), rng.choice(RANKS)
        # Of several parts, some are written by rank 0 alone.
        self.shared = {part for part in self.parts[1:] if rng.random() < 0.3}
        self.is_asynchronous, self.counts_steps = rng.random() < 0.4, rng.random() < 0.5
        self.renames, self.is_proven = rng.random() < 0.5, rng.random() < 0.7
        self.longest_pause = rng.choice((0.01, 1, 4, 10, 10))
        self.interval = rng.choice((1, 3, 8, 20, 100, 1000))
        self.has_log, self.rotates = rng.random() < 0.2, rng.random() < 0.3
        self.look = rng.choice((0.25, 0.25, 0.5))

    def names(self, save, rank):
        text = self.rank_name.format(rank) if self.ranks > 1 else ""
        parts = [part for part in self.parts if rank == 0 or part not in self.shared]
        return [self.layout.format(part=part, rank="" if part in self.shared else text, step=100 * save) for part in parts]

    def files(self, save):
        return {name for rank in range(self.ranks) for name in self.names(save, rank)}

    def run(self, start, first_save, saves):
        """Its writes, and the periods in which it trains."""
        rng, versions, training, now, free = self.rng, [], [], start, [start] * self.ranks
        for save in range(first_save, first_save + saves):
            # A save in the background begins when the rank's last one is over, and all ranks meet at each step.
            training.append((now, now + ns(self.interval * rng.uniform(0.8, 1.2))))
            began, previous = training[-1][1], list(free)
            for rank in range(self.ranks):
                time = max(began, free[rank])
                for name in self.names(save, rank):
                    time += ns(rng.uniform(0, self.longest_pause))
                    closed = time + ns(rng.choice((0.001, 0.3, 3)) * rng.random()) + 1
                    versions.append(Version(name, save, time, closed))
                    time = closed
                free[rank] = time
            now = max(began, *previous) if self.is_asynchronous else max(free)
        return versions, training


class Attempt:
    """One run of the program on `disk`, which maps names to versions, under a supervisor."""

    def __init__(self, program, disk, history, start, first_save):
        self.program, self.disk, self.history, self.start = program, disk, history, start
        self.versions, self.training = program.run(start, first_save, 5)
        self.old = dict(disk)
        self.log = WriteLog(start, self.scan(start))
        self.log.steps_at = self.steps_at
        history.compare(start, self.scan(start), min_age=1)
        self.registered = []

    def steps_at(self, time):
        if not self.program.counts_steps:
            return None
        return sum(max(0, min(time, end) - began) // ns(0.2) for began, end in self.training) or None

    def advance(self, now):
        program, self.disk = self.program, dict(self.old)
        for version in sorted(self.versions, key=lambda version: version.opened):
            if (version.closed if program.renames else version.opened) <= now:
                self.disk[version.name] = version
        newest = max((version.save for version in self.disk.values()), default=0)
        if program.rotates:
            self.disk = {name: version for name, version in self.disk.items() if version.save > newest - 3}

    def scan(self, now):
        there = {}
        for name, version in self.disk.items():
            time = min(now, version.closed)
            size = 1 + 1000 * (time - version.opened) // (version.closed - version.opened)
            there[name] = Seen(name.partition("/")[0], Stamp(time, size))
        if self.program.has_log and now > self.start:
            there["metrics.json"] = Seen("metrics.json", Stamp(now - now % ns(3), 10))
        return there

    def look(self, now, ending=None):
        """Returns the save that is registered."""
        self.advance(now)
        there = self.scan(now)
        self.history.writes += self.log.look(now, there)
        self.history.compare(now, there, min_age=1)
        for write in self.log.unfinished:
            is_whole = write.name not in self.disk or self.disk[write.name].closed <= now
            lack = "" if is_whole or ending and not self.program.is_proven else "is open or cut off"
            self.log.examine(write, lack, ending, is_proven=self.program.is_proven)
        activity = Activity(now, self.program.ranks, self.steps_at(now), is_asynchronous=self.program.is_asynchronous, ending=ending)
        chosen = {write.name: self.disk[write.name] for write in self.history.newest_whole(activity, lambda _: Evidence.CLOSED) if write.name in self.disk}
        if not chosen:
            return None
        self.registered.append((chosen, json.loads(json.dumps(self.history.to_json()))))
        return assert_whole(self.program, chosen, now)

    def looks(self, until):
        """Those after which something has changed, and a few while nothing does."""
        period = ns(self.program.look)
        times = [time + ns(wait) for version in self.versions for time in (version.opened, version.closed) for wait in (-self.program.look, 0)]
        times += [version.closed + ns(2) for version in self.versions if not self.program.is_proven]
        times += [end + ns(wait) for end in self.ends() for wait in (5, 16, 31, 61)]
        return sorted({time + -time % period for time in times if self.start < time < until - period})

    def ends(self):
        ends = {}
        for version in self.versions:
            ends[version.save] = max(version.closed, ends.get(version.save, 0))
        return list(ends.values())


def assert_whole(program, files, now):
    saves = {version.save for version in files.values()}
    assert len(saves) == 1, f"mixed: {sorted((name, version.save) for name, version in files.items())}"
    assert files.keys() == program.files(min(saves)), f"save {saves} lacks {program.files(min(saves)) - files.keys()}"
    assert all(version.closed <= now for version in files.values()), f"cut off: {files}"
    return min(saves)


def check_on_disk(attempt, now):
    """What a restart on the same disk would leave there has to be whole, too."""
    there = attempt.scan(now)
    is_cut_off = {name: version.closed > now for name, version in attempt.disk.items()}

    def examine(name):
        if attempt.program.is_proven and is_cut_off.get(name):
            raise Incomplete("is cut off")
        return attempt.program.is_proven

    history = History.from_json(json.loads(json.dumps(attempt.history.to_json(is_whole=False))), is_later=False)
    chosen = whole_on_disk(history, attempt.start, there, examine, lambda _: Evidence.CLOSED)
    files = {write.name: attempt.disk[write.name] for write in chosen if write.name in attempt.disk}
    if files:
        assert_whole(attempt.program, files, now)


def simulate(seed):
    """Two attempts, each ended at a random moment. Returns what happened."""
    rng = random.Random(seed)
    program, events = Program(rng), Counter()
    disk, history, start, done = {}, History(), ns(10**6), 0
    for _ in range(2):
        attempt = Attempt(program, disk, history, start, done + 1)
        # Most moments are in the middle of a save.
        moment = rng.choice(attempt.versions).opened + ns(rng.uniform(-1, 1) * rng.choice((0.01, 3, 20)))
        moment, fate = max(moment, start + 1), rng.choice(("notice", "killed", "handler", "node lost"))
        end = moment + ns(120) if fate == "notice" else moment
        for now in attempt.looks(end):
            if attempt.look(now) and fate == "notice" and now > moment:
                end = now + ns(rng.random())
                break
        attempt.advance(end)
        if fate != "node lost":
            attempt.look(end, Ending(end, fate == "handler", 0 if fate == "killed" else end - 1000))
        check_on_disk(attempt, end)
        events[fate] += 1
        finished = [number for number, time in enumerate(attempt.ends(), done + 1) if time + ns(61 + program.look) < end]
        if attempt.registered:
            disk, saved = attempt.registered[-1]
            history, done = History.from_json(saved), min(version.save for version in disk.values())
            events["registered"] += len(attempt.registered)
        else:
            history = History.from_json(attempt.history.to_json())
        if program.interval >= 100:
            assert done >= max(finished, default=0), f"save {finished} is not registered: {attempt.history.lacks}"
        events["finished saves that are not the checkpoint"] += sum(time < end for time in attempt.ends()) > 1 and not attempt.registered
        start = end + ns(100)
    return events


class WholeSavesTest(unittest.TestCase):
    def test_no_resume_is_from_a_mixed_or_partial_save(self):
        registered = 0
        for seed in (*range(RUNS), *RARE_SEEDS):
            with self.subTest(seed=seed):
                registered += simulate(seed)["registered"]
        self.assertGreater(registered, RUNS)


if __name__ == "__main__":
    total, wrong = Counter(), 0
    for seed in range(int(sys.argv[1])):
        try:
            total += simulate(seed)
        except AssertionError as error:
            wrong += 1
            print(seed, str(error)[:100], {key: value for key, value in vars(Program(random.Random(seed))).items() if key != "rng"})
    print(f"{sys.argv[1]} runs, {wrong} wrong: {dict(total)}")
    sys.exit(bool(wrong))

//! Laws over random commands: the state stays sound, refusals change nothing, the log decides alone, no job is lost or
//! counted twice, no resource leaks.

use std::collections::{BTreeMap, BTreeSet};

use berth_state::apply::{Applied, CommandResult, apply};
use berth_state::codec::{decode_entry, decode_state, encode_entry, encode_state, layout};
use berth_state::command::CLUSTER_VERSION;
use berth_state::{Change, Command, LogEntry, State, Summarise, Table};
use berth_types::{Epoch, JobId};
use proptest::prelude::*;

use crate::make;
use crate::random::{Dice, KINDS, command, end_everything};

fn dice() -> impl Strategy<Value = Dice> {
    (0..KINDS, any::<u16>(), any::<u16>(), any::<u16>()).prop_map(|(kind, a, b, c)| Dice {
        kind,
        a,
        b,
        c,
    })
}

/// A cluster under random commands, and what it did.
struct Run {
    state: State,
    now_ms: u64,
    log: Vec<LogEntry>,
    finished: Vec<JobId>,
    epochs: BTreeMap<JobId, Epoch>,
    /// How often each kind of result was seen.
    seen: BTreeMap<&'static str, u32>,
}

/// Every record that differs is among the changes, once, with its true summaries.
fn assert_changes<K: Ord + Copy, V: Summarise<Summary: PartialEq> + PartialEq>(
    before: &Table<K, V>,
    after: &Table<K, V>,
    changes: &[Change<K, V::Summary>],
) {
    assert!(changes.is_sorted_by(|a, b| a.id < b.id));
    for id in before.keys().chain(after.keys()) {
        let (old, new) = (before.get(id), after.get(id));
        assert!(match changes.iter().find(|change| change.id == *id) {
            Some(change) =>
                change.before == old.map(|old| old.summary())
                    && change.after == new.map(|new| new.summary()),
            None => old == new,
        });
    }
}

impl Run {
    fn new() -> Self {
        Self::from(1_000_000)
    }

    fn from(now_ms: u64) -> Self {
        let mut run = Self {
            state: State::new(),
            now_ms,
            log: Vec::new(),
            finished: Vec::new(),
            epochs: BTreeMap::new(),
            seen: BTreeMap::new(),
        };
        run.apply(Command::SetClusterVersion {
            version: CLUSTER_VERSION,
        });
        for n in 0..4 {
            run.apply(Command::RegisterNode {
                spec: make::node(&format!("n{n}"), 4).into(),
                incarnation: 0,
            });
        }
        run
    }

    fn roll(&mut self, dice: Dice) {
        self.now_ms += u64::from(dice.c % 400);
        let command = command(&self.state, self.now_ms, dice);
        self.apply(command);
    }

    /// The masters' clocks are found to be elsewhere.
    fn set_time(&mut self, ahead_ms: i64) {
        let now_ms = self.now_ms.saturating_add_signed(ahead_ms);
        self.apply(Command::SetTime { now_ms });
        assert_eq!(self.state.time_ms, now_ms);
        self.now_ms = now_ms;
    }

    fn apply(&mut self, command: Command) {
        let entry = make::entry(self.now_ms, vec![command]);
        let mut before = self.state.clone();
        let applied = apply(&mut self.state, self.log.len() as u64, &entry);
        if let Err(violations) = self.state.check() {
            panic!("{violations:#?}\nafter {entry:#?}");
        }
        assert_changes(&before.jobs, &self.state.jobs, &applied.changes.jobs);
        assert_changes(&before.nodes, &self.state.nodes, &applied.changes.nodes);
        before.time_ms = self.state.time_ms;
        if self.note(&applied) {
            assert_eq!(before, self.state, "a refusal changed the state: {entry:?}");
            assert_eq!(applied.events, []);
            assert!(applied.touched.is_empty());
        }
        let announced: Vec<_> = self
            .state
            .events
            .iter()
            .rev()
            .take(applied.events.len())
            .collect();
        assert!(announced.into_iter().rev().eq(applied.events.iter()));
        self.log.push(entry);
        for job in &applied.finished {
            self.finished.push(job.job.id);
            assert_eq!(job.seq, self.finished.len() as u64);
            assert!(job.job.attempt.is_none());
        }
        for (id, job) in &self.state.jobs {
            let newest = self.epochs.insert(*id, job.epoch).unwrap_or_default();
            assert!(newest <= job.epoch && job.epoch.0 <= newest.0 + 1);
        }
    }

    /// Counts results; true if everything was refused.
    fn note(&mut self, applied: &Applied) -> bool {
        let mut count = |what: &'static str| *self.seen.entry(what).or_insert(0) += 1;
        let mut refused = true;
        for result in &applied.results {
            match result {
                CommandResult::Done => {
                    count("done");
                    refused = false;
                }
                CommandResult::Submitted { duplicate, .. } => {
                    count(if *duplicate { "duplicate" } else { "submitted" });
                    refused &= duplicate;
                }
                CommandResult::CertificateIssued { .. } => {
                    count("certificate");
                    refused = false;
                }
                CommandResult::Rejected(_) => count("rejected"),
                CommandResult::Bundles(bundles) => {
                    for bundle in bundles {
                        count(if bundle.is_ok() {
                            "bundle"
                        } else {
                            "stale bundle"
                        });
                        refused &= bundle.is_err();
                    }
                }
            }
        }
        for event in &applied.events {
            let known = [
                "job.restarting",
                "job.fencing",
                "job.released",
                "job.reserved",
                "job.failed",
                "job.finished",
                "node.lost",
                "node.changed",
                "certificate.revoked",
                "gpu.quarantined",
                "job.gpu_fault",
                "queue.set",
                "queue.deleted",
                "job.copied",
                "job.copy_won",
                "job.copy_alone",
                "job.copy_over",
                "job.shares",
                "policy.trial",
            ];
            if let Some(kind) = known.into_iter().find(|k| *k == event.kind) {
                count(kind);
            }
        }
        refused
    }
}

proptest! {
    #[test]
    fn random_commands_keep_every_law(dice in proptest::collection::vec(dice(), 1..250), cut in any::<u16>()) {
        let mut run = Run::new();
        for dice in dice {
            run.roll(dice);
        }

        // Every accepted job is unfinished or finished, exactly once.
        let unfinished: BTreeSet<JobId> = run.state.jobs.keys().copied().collect();
        let finished: BTreeSet<JobId> = run.finished.iter().copied().collect();
        prop_assert_eq!(finished.len(), run.finished.len());
        let all: BTreeSet<JobId> = unfinished.union(&finished).copied().collect();
        prop_assert_eq!(all, (1..run.state.next_job).map(JobId).collect::<BTreeSet<_>>());

        // The log alone decides, as bytes too; and a snapshot anywhere in it changes nothing.
        let mut replayed = State::new();
        let cut = usize::from(cut) % run.log.len();
        for (index, entry) in run.log.iter().enumerate() {
            let read = decode_entry(&encode_entry(entry, layout(replayed.cluster_version))).expect("own bytes");
            apply(&mut replayed, index as u64, &read);
            if index == cut {
                replayed = decode_state(&encode_state(&replayed)).expect("own bytes");
            }
        }
        prop_assert_eq!(replayed.digest(), run.state.digest());
        prop_assert_eq!(&replayed, &run.state);

        // Once every job is over nothing is held any more.
        for command in end_everything(&run.state, run.now_ms) {
            run.apply(command);
        }
        prop_assert!(run.state.jobs.is_empty() && run.state.reservations.is_empty());
        for queue in run.state.queues.values() {
            prop_assert_eq!(queue.held_milligpu(), 0);
        }
        for node in run.state.nodes.values() {
            prop_assert!(node.jobs.is_empty() && node.ports.is_empty() && node.used_millicpu == 0);
            prop_assert!(node.gpus.iter().all(|g| g.milligpu == 0 && g.reserved == 0));
        }
    }

    /// Clocks that were wrong and are right again leave nothing behind but what they said meanwhile.
    #[test]
    fn a_wrong_clock_leaves_no_trace(
        dice in proptest::collection::vec(dice(), 1..120),
        hours in prop_oneof![-30..=-1i64, 1..=30i64],
        cuts in (any::<u16>(), any::<u16>()),
    ) {
        let mut run = Run::from(1_700_000_000_000);
        let (one, other) = (usize::from(cuts.0) % dice.len(), usize::from(cuts.1) % dice.len());
        for (number, dice) in dice.into_iter().enumerate() {
            run.roll(dice);
            if number == one {
                let mut before = run.state.clone();
                // A step back that comes first moves what would lie in the future.
                run.set_time(hours.abs() * 3_600_000);
                run.set_time(-hours.abs() * 3_600_000);
                before.events.clone_from(&run.state.events);
                before.next_event = run.state.next_event;
                prop_assert_eq!(&before, &run.state);
            }
            if number == other {
                run.set_time(hours * 3_600_000);
            }
        }
        run.set_time(-hours * 3_600_000);
        for command in end_everything(&run.state, run.now_ms) {
            run.apply(command);
        }
        prop_assert!(run.state.jobs.is_empty() && run.state.reservations.is_empty());
    }

    /// Entries of several commands do what the commands do one by one.
    #[test]
    fn how_commands_share_entries_does_not_matter(dice in proptest::collection::vec(dice(), 1..80)) {
        let mut run = Run::new();
        for mut dice in dice {
            dice.c -= dice.c % 400;
            run.roll(dice);
        }
        let commands = run.log.iter().flat_map(|e| e.commands.clone()).collect();
        let mut state = State::new();
        apply(&mut state, 1, &make::entry(run.now_ms, commands));
        prop_assert_eq!(state.digest(), run.state.digest());
    }
}

mod full_size {
    use super::*;

    /// The random commands reach what they are there to test.
    #[test]
    fn random_commands_reach_the_interesting_parts() {
        let mut seen: BTreeMap<&'static str, u32> = BTreeMap::new();
        let mut random = 0x2545_f491_4f6c_dd1d_u64;
        let mut next = || {
            random ^= random << 13;
            random ^= random >> 7;
            random ^= random << 17;
            (random >> 20) as u16
        };
        for _ in 0..250 {
            let mut run = Run::new();
            for _ in 0..400 {
                let kind = (next() % u16::from(KINDS)) as u8;
                let (a, b, c) = (next(), next(), next());
                run.roll(Dice { kind, a, b, c });
            }
            for (what, count) in run.seen {
                *seen.entry(what).or_insert(0) += count;
            }
        }
        for what in [
            "done",
            "submitted",
            "duplicate",
            "certificate",
            "certificate.revoked",
            "rejected",
            "bundle",
            "stale bundle",
            "job.restarting",
            "job.fencing",
            "job.released",
            "job.reserved",
            "job.failed",
            "job.finished",
            "node.lost",
            "node.changed",
            "gpu.quarantined",
            "job.gpu_fault",
            "queue.set",
            "queue.deleted",
            "job.copied",
            "job.copy_won",
            "job.copy_alone",
            "job.copy_over",
            "job.shares",
            "policy.trial",
        ] {
            assert!(seen.get(what).is_some_and(|n| *n >= 5), "{what}: {seen:?}");
        }
    }
}

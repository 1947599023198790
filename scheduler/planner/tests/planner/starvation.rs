//! A large gang starts within the bound that the planner states, whatever small jobs stream past it.

use std::collections::BTreeMap;

use berth_planner::PlanLimits;
use berth_planner::policy::Backfill;
use berth_types::{JobId, JobSpec, QueueChange};
use proptest::prelude::*;

use crate::lab::{self, Lab};

const NODES: u32 = 4;
const GPUS: u16 = 4;
const PATIENCE_MS: u64 = 60_000;
/// Longest that a small job really runs.
const LONGEST_MS: u64 = 40_000;
const GRACE_MS: u64 = 1_000;
const STEP_MS: u64 = 1_000;

/// What a small job claims, against what it does.
#[derive(Clone, Copy, Debug)]
struct Small {
    gpus: u8,
    runs_ms: u64,
    claims: Claim,
}

#[derive(Clone, Copy, Debug)]
enum Claim {
    /// Nothing.
    Nothing,
    /// A limit that it keeps.
    Limit,
    /// A limit far above what it needs.
    LooseLimit,
    /// What it really takes.
    Honest,
    /// A fraction of what it really takes.
    Liar,
}

fn small() -> impl Strategy<Value = Small> {
    let claims = prop::sample::select(vec![
        Claim::Nothing,
        Claim::Limit,
        Claim::LooseLimit,
        Claim::Honest,
        Claim::Liar,
    ]);
    let one_of_them = (1u8..3, 1u64..=LONGEST_MS / 1_000, claims);
    one_of_them.prop_map(|(gpus, seconds, claims)| Small {
        gpus,
        runs_ms: seconds * 1_000,
        claims,
    })
}

fn spec(small: Small) -> JobSpec {
    let mut spec = lab::job(1, 1_000 * u32::from(small.gpus));
    spec.grace_ms = GRACE_MS;
    match small.claims {
        Claim::Nothing => {}
        Claim::Limit => spec.time_limit_ms = small.runs_ms,
        Claim::LooseLimit => spec.time_limit_ms = LONGEST_MS,
        Claim::Honest => spec.expected_ms = small.runs_ms,
        Claim::Liar => spec.expected_ms = small.runs_ms / 10 + 1,
    }
    spec
}

struct Stream<'s> {
    lab: Lab,
    small: &'s [Small],
    next: usize,
    runs: BTreeMap<JobId, u64>,
    ends: BTreeMap<JobId, u64>,
}

impl Stream<'_> {
    /// Keeps a few more small jobs waiting than could run.
    fn submit_some(&mut self) {
        while self.lab.state.pending.len() < 12 {
            let small = self.small[self.next % self.small.len()];
            self.next += 1;
            let job = self.lab.submit(spec(small)).expect("it fits");
            self.runs.insert(job, small.runs_ms);
        }
    }

    fn step(&mut self, backfill: Backfill) {
        let over: Vec<JobId> = (self.ends.iter())
            .filter(|(_, end)| **end <= self.lab.now_ms)
            .map(|(job, _)| *job)
            .collect();
        for job in over {
            self.ends.remove(&job);
            self.lab.end(job, 0);
        }
        self.submit_some();
        let proposal = lab::in_order(&self.lab.state, backfill);
        let plan = self.lab.plan(&proposal);
        self.lab.carry_out(&plan);
        for start in plan.bundles.iter().flat_map(|bundle| &bundle.starts) {
            self.lab.run(start.job);
            if let Some(runs_ms) = self.runs.get(&start.job) {
                self.ends.insert(start.job, self.lab.now_ms + runs_ms);
            }
        }
        self.lab.now_ms += STEP_MS;
    }
}

fn cluster(is_strict: bool) -> Lab {
    let mut lab = Lab::new();
    lab.limits = PlanLimits {
        patience_ms: PATIENCE_MS,
        ..PlanLimits::default()
    };
    if is_strict {
        lab.state.initial_version = 0;
    } else {
        // The first window then lasts as long as the patience, plus four predicted waits.
        let change = QueueChange {
            max_delay_ms: Some(12 * PATIENCE_MS),
            ..QueueChange::default()
        };
        lab.commit(berth_state::Command::SetQueue {
            name: "default".into(),
            change,
        });
    }
    for index in 0..NODES {
        lab.add_node(lab::node(&format!("n{index}"), GPUS, "a100"));
    }
    lab
}

/// Time that a gang waits in a stream of small jobs that is always there, beyond four predicted waits; `None` if it starves.
fn wait_of_gang(
    small: &[Small],
    workers: u32,
    gpus: u32,
    backfill: Backfill,
    is_strict: bool,
) -> Option<u64> {
    let lab = cluster(is_strict);
    let mut stream = Stream {
        lab,
        small,
        next: 0,
        runs: BTreeMap::new(),
        ends: BTreeMap::new(),
    };
    for _ in 0..30 {
        stream.step(backfill);
    }
    let gang = stream
        .lab
        .submit(lab::job(workers, 1_000 * gpus))
        .expect("it fits");
    // Those who came first go first; the wait counts from when the gang is the head.
    let (mut head_since, mut predicted_ms) = (None, 0);
    for _ in 0..2_000 {
        let is_head = stream
            .lab
            .state
            .pending
            .iter()
            .next()
            .is_some_and(|key| key.job == gang);
        if is_head && head_since.is_none() {
            head_since = Some(stream.lab.now_ms);
        }
        let Some(job) = stream.lab.state.job(gang) else {
            panic!("it is gone")
        };
        if job.attempt.is_some() {
            let waited_ms = stream.lab.now_ms - head_since.unwrap_or(stream.lab.now_ms);
            return Some(waited_ms.saturating_sub(4 * predicted_ms));
        }
        predicted_ms = job
            .delay
            .window
            .as_ref()
            .map_or(0, |window| window.predicted_wait_ms);
        stream.step(backfill);
    }
    None
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 128, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn a_large_gang_starts_within_the_stated_bound(
        small in prop::collection::vec(small(), 1..20),
        workers in 1u32..=4,
        gpus in 3u32..=4,
        is_strict: bool,
    ) {
        let waited = wait_of_gang(&small, workers, gpus, Backfill::BehindReservation, is_strict);
        let waited = waited.expect("it starved");
        let bound = PATIENCE_MS + LONGEST_MS + (LONGEST_MS + GRACE_MS) + 2 * STEP_MS;
        prop_assert!(waited <= bound, "waited {waited} ms of at most {bound}");
    }
}

/// Small jobs that never leave the cluster empty, and say nothing of how long they take.
fn stream_of_unknown_length() -> [Small; 5] {
    [7, 11, 13, 17, 40].map(|seconds| Small {
        gpus: 1,
        runs_ms: seconds * 1_000,
        claims: Claim::Nothing,
    })
}

#[test]
fn a_stream_of_unknown_length_does_not_starve_a_gang_of_the_whole_cluster() {
    let small = stream_of_unknown_length();
    let backfill = Backfill::BehindReservation;
    let waited = wait_of_gang(&small, NODES, u32::from(GPUS), backfill, false).expect("it starved");
    assert!(waited <= LONGEST_MS + 2 * STEP_MS, "waited {waited} ms");
}

/// What the promise is for: these tests can fail.
#[test]
fn without_a_promise_the_same_stream_starves_it() {
    let small = stream_of_unknown_length();
    let waited = wait_of_gang(&small, NODES, u32::from(GPUS), Backfill::Greedy, true);
    assert_eq!(waited, None);
}

#[test]
fn a_promise_blocks_preemptions_only_on_its_own_nodes() {
    use crate::lab::{in_order, job, node};
    use berth_planner::policy::{Action, Proposal, ProposedBundle};
    let mut lab = Lab::new();
    let victims = ["n1", "n2"].map(|name| {
        lab.add_node(node(name, 2, "a100"));
        lab.submit(job(1, 2_000)).unwrap()
    });
    lab.carry_out(&lab.plan(&in_order(&lab.state, Backfill::Greedy)));
    let [head, later] = [2_000, 1_000].map(|milligpu| {
        lab.submit(berth_types::JobSpec {
            priority: 1,
            ..job(1, milligpu)
        })
        .unwrap()
    });
    let evictions = victims.map(|victim| {
        let mut preempts = ProposedBundle::start(later);
        preempts.actions.insert(0, Action::Stop(victim));
        let plan = lab.plan(&Proposal {
            bundles: vec![ProposedBundle::start(head), preempts],
            ..Proposal::default()
        });
        assert_eq!(plan.reservation.unwrap().waits_for, [victims[0]]);
        plan.stats.evictions
    });
    assert_eq!(evictions, [0, 1]);
}

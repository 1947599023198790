//! When the scheduler looks.

use std::sync::Arc;

use berth_planner::estimate::{Insight, Record};
use berth_planner::policy::{Policy, Proposal, View};
use berth_types::{Ledger, TimeClass};
use berth_world::workload_sim::{
    Behaviour, End, Ended, Held, Model, Rounds, Stop, TraceJob, Truth, TwinError,
};
use rand_chacha::ChaCha8Rng;

use super::fixtures::{NewestFirst, Queue, cluster, job, outcome, setting, times};

#[test]
fn fixed_rounds_start_at_their_boundaries_and_hold_what_ended_inside() {
    let jobs = vec![job("a", 0, 1_000, 90), job("b", 60, 1_000, 10)];
    let mut setting = setting(cluster(&[1]), jobs);
    setting.rounds = Rounds::Every { ms: 60 };
    let outcome = outcome(&setting, &mut Queue).unwrap();
    assert_eq!(
        times(&outcome),
        [(Some(60), Some(150)), (Some(180), Some(190))],
        "a starts at the boundary after its submission and ends inside a round"
    );
    let ledger = outcome.ledger();
    assert_eq!(
        (ledger[TimeClass::Productive], ledger[TimeClass::Idle]),
        (1_000 * 100, 1_000 * (30 + 50))
    );
    assert_eq!(
        outcome.decisions, 3,
        "at 60, 120 and 180, and none once all is over"
    );
}

#[test]
fn fixed_rounds_redeem_what_they_reserved_at_the_same_boundary() {
    let jobs = vec![job("old", 0, 1_000, 100), job("new", 61, 1_000, 30)];
    let mut setting = setting(cluster(&[1]), jobs);
    setting.rounds = Rounds::Every { ms: 60 };
    let outcome = outcome(&setting, &mut NewestFirst).unwrap();
    assert_eq!(
        times(&outcome),
        [(Some(60), Some(220)), (Some(120), Some(150))]
    );
}

#[test]
fn fixed_rounds_end_when_nothing_can_happen_any_more() {
    let jobs = vec![
        job("large", 0, 9_000, 10),
        job("endless", 0, 1_000, u64::MAX),
    ];
    let mut setting = setting(cluster(&[1]), jobs);
    setting.rounds = Rounds::Every { ms: 60 };
    let outcome = outcome(&setting, &mut NewestFirst).unwrap();
    assert_eq!(outcome.unfinished, 2);
    setting.rounds = Rounds::Every { ms: 0 };
    let refused = super::fixtures::outcome(&setting, &mut Queue);
    assert_eq!(refused, Err(TwinError::Round));
}

#[test]
fn events_within_the_pause_share_a_round() {
    let jobs = vec![
        job("a", 0, 1_000, 90),
        job("b", 7, 1_000, 10),
        job("c", 11, 1_000, 1),
    ];
    let mut setting = setting(cluster(&[3]), jobs);
    setting.rounds = Rounds::OnEvent { coalesce_ms: 10 };
    let outcome = outcome(&setting, &mut Queue).unwrap();
    assert_eq!(
        times(&outcome),
        [
            (Some(10), Some(100)),
            (Some(10), Some(20)),
            (Some(21), Some(22))
        ]
    );
    assert_eq!(outcome.rounds, 2);
}

/// Starts what waits, and wants to be asked again every 20 seconds.
#[derive(Default)]
struct Restless {
    asked_ms: Vec<u64>,
    /// How far jobs had come by their own word each time.
    heard: Vec<f64>,
}

impl Policy for Restless {
    fn name(&self) -> &str {
        "restless"
    }

    fn propose(&mut self, view: &View, rng: &mut ChaCha8Rng) -> Proposal {
        self.asked_ms.push(view.now_ms);
        let records = (view.insights.values()).filter_map(|insight| insight.record.as_ref());
        self.heard.extend(records.map(|record| record.done));
        Proposal {
            wake_ms: Some(view.now_ms + 20_000),
            ..Queue.propose(view, rng)
        }
    }
}

#[test]
fn a_policy_is_asked_again_when_it_said_though_nobody_waits() {
    let jobs = vec![job("a", 0, 1_000, 50_000), job("b", 200_000, 1_000, 10)];
    let mut policy = Restless::default();
    outcome(&setting(cluster(&[1]), jobs), &mut policy).unwrap();
    assert_eq!(
        policy.asked_ms,
        [0, 20_000, 40_000, 200_000],
        "and not while there are no jobs"
    );
}

/// Trains for 70 seconds, and says how far it is whenever it is asked.
#[derive(Clone, Copy, Debug, Default)]
struct Talker {
    started_ms: u64,
    now_ms: u64,
}

const TALKS_MS: u64 = 70_000;

impl Model for Talker {
    fn begin(&self, _job: &TraceJob) -> Box<dyn Behaviour> {
        Box::new(*self)
    }
}

impl Behaviour for Talker {
    fn on_start(&mut self, _held: &Held, now_ms: u64) {
        (self.started_ms, self.now_ms) = (now_ms, now_ms);
    }

    fn due_ms(&self) -> Option<u64> {
        Some(self.started_ms + TALKS_MS)
    }

    fn advance(&mut self, now_ms: u64) -> Option<Ended> {
        self.now_ms = now_ms;
        let (at_ms, end) = (self.started_ms + TALKS_MS, End::Completed);
        (at_ms <= now_ms).then_some(Ended { at_ms, end })
    }

    fn on_stop(&mut self, now_ms: u64, _why: Stop) -> Ledger {
        Ledger::from([(TimeClass::Productive, now_ms - self.started_ms)])
    }

    fn insight(&mut self) -> Option<Arc<Insight>> {
        let record = Record {
            done: (self.now_ms - self.started_ms) as f64,
            ..Record::default()
        };
        Some(Arc::new(Insight {
            record: Some(Arc::new(record)),
            ..Insight::default()
        }))
    }
}

#[test]
fn a_training_job_reports_up_to_each_round() {
    let mut talker = job("a", 0, 1_000, 0);
    talker.truth = Truth::Model(Arc::new(Talker::default()));
    let mut policy = Restless::default();
    let outcome = outcome(&setting(cluster(&[1]), vec![talker]), &mut policy).unwrap();
    assert_eq!(times(&outcome), [(Some(0), Some(TALKS_MS))]);
    assert_eq!(policy.heard, [0.0, 20e3, 40e3, 60e3]);
}

#[test]
fn a_cut_run_counts_what_was_held_until_then() {
    let mut setting = setting(
        cluster(&[1]),
        vec![job("a", 0, 1_000, 90), job("b", 70, 1_000, 10)],
    );
    setting.until_ms = Some(50);
    let outcome = outcome(&setting, &mut Queue).unwrap();
    assert_eq!(outcome.unfinished, 2);
    assert_eq!((outcome.end_ms, outcome.ledger().held()), (50, 1_000 * 50));
}

#[test]
fn the_same_seed_gives_the_same_run() {
    let jobs = || {
        (0..40).map(|n| {
            job(
                &n.to_string(),
                n * 3,
                1_000 + 1_000 * (n as u32 % 3),
                50 + n,
            )
        })
    };
    let setting = setting(cluster(&[4, 2]), jobs().collect());
    let first = outcome(&setting, &mut NewestFirst).unwrap();
    assert_eq!(first, outcome(&setting, &mut NewestFirst).unwrap());
    let other = outcome(&setting, &mut Queue).unwrap();
    assert_ne!(first.hash, other.hash);
}

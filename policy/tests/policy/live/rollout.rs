//! The learned policy is switched on, watched, and switched off again, on a cluster that is at work.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use berth_api::{Request, Response};
use berth_baselines::by_name;
use berth_planner::policy::{Policy, Proposal, View};
use berth_policy::Guard;
use berth_policy::learned::{Artifact, shipped};
use berth_types::{
    Canary, JobId, PolicyArtifact, PolicyChange, PolicyMode, PolicyStage, PolicyView, SHIPPED,
};
use rand_chacha::ChaCha8Rng;

use super::master::{Master, gang};

/// Time in which the learned policy decides at least once.
const ROUND_MS: u64 = 65_000;

fn guarded(nodes: &[u16]) -> Master {
    let configured: Box<dyn Policy> = by_name("fifo").expect("it is listed");
    Master::new(Box::new(Guard::timeless(configured)), nodes)
}

fn reviewed(nodes: &[u16]) -> Master {
    guarded(nodes).with_reviews(Box::new(Guard::timeless(
        by_name("fifo").expect("it is listed"),
    )))
}

fn change(master: &mut Master, change: PolicyChange) -> Response {
    master.ask(Request::ChangePolicy {
        change,
        reason: "a test".into(),
        user: "ann".into(),
    })
}

fn set(master: &mut Master, mode: PolicyMode) {
    let answer = change(master, PolicyChange::Mode(mode));
    assert!(matches!(answer, Response::Done(_)), "{answer:?}");
}

fn view(master: &mut Master) -> PolicyView {
    match master.ask(Request::GetPolicy) {
        Response::Policy(view) => *view,
        other => panic!("{other:?}"),
    }
}

/// An elastic job of a queue: `fifo` gives it all four GPUs of a node, the learned policy one until it knows it.
fn elastic(master: &mut Master, name: &str, queue: &str) -> JobId {
    let mut spec = gang(name, 1, 4);
    spec.queue = queue.into();
    master.submit(spec)
}

fn events(master: &Master, kind: &str) -> Vec<String> {
    let events = master.replica.state().events.iter();
    let events = events.filter(|event| event.kind == kind);
    events.map(|event| event.text.clone()).collect()
}

#[test]
fn in_shadow_it_is_asked_and_changes_nothing() {
    let mut master = guarded(&[4]);
    set(&mut master, PolicyMode::Shadow);
    let job = elastic(&mut master, "bert", "default");
    master.run(ROUND_MS);
    assert_eq!(master.workers(job), 4, "as `fifo` has it");
    let seen = view(&mut master);
    assert!(seen.tally.decisions > 0);
    assert!(seen.tally.differing > 0, "{:?}", seen.tally);
    let Response::PolicyExplained(why) = master.ask(Request::ExplainPolicy { job }) else {
        panic!("it has decided about the job");
    };
    assert!(!why.counted);
    assert_eq!(why.artifact, SHIPPED);
}

#[test]
fn a_canary_decides_about_its_own_jobs_only() {
    let mut master = guarded(&[4, 4]);
    let trial = PolicyMode::Canary(Canary::Queue("trial".into()));
    set(&mut master, trial);
    let (ours, theirs) = (
        elastic(&mut master, "bert", "trial"),
        elastic(&mut master, "gpt", "default"),
    );
    master.run(5_000);
    assert_eq!(master.workers(theirs), 4, "as `fifo` has it");
    assert_eq!(master.workers(ours), 1, "nobody knows it yet");
    master.run(4 * ROUND_MS);
    assert_eq!(master.workers(theirs), 4);
    assert_eq!(master.workers(ours), 4, "it was seen to scale");
}

#[test]
fn what_is_counted_is_of_the_jobs_it_decides_about_and_since_the_last_change() {
    let mut master = guarded(&[4, 4]);
    set(&mut master, PolicyMode::Shadow);
    elastic(&mut master, "gpt", "default");
    master.run(2 * ROUND_MS);
    assert!(view(&mut master).tally.jobs > 0);
    set(
        &mut master,
        PolicyMode::Canary(Canary::Queue("trial".into())),
    );
    assert_eq!(view(&mut master).tally.jobs, 0);
    elastic(&mut master, "bert", "default");
    master.run(2 * ROUND_MS);
    let tally = view(&mut master).tally;
    assert!(tally.decisions > 0);
    assert_eq!(
        (tally.jobs, tally.differing),
        (0, 0),
        "no job is in `trial`"
    );
}

#[test]
fn every_change_has_an_event_and_a_way_back() {
    let mut master = guarded(&[4]);
    for mode in [PolicyMode::Shadow, PolicyMode::Live] {
        set(&mut master, mode);
    }
    assert_eq!(view(&mut master).stage.mode, PolicyMode::Live);
    for expected in [PolicyMode::Shadow, PolicyMode::Off] {
        change(&mut master, PolicyChange::RollBack);
        assert_eq!(view(&mut master).stage.mode, expected);
    }
    let Response::Error(error) = change(&mut master, PolicyChange::RollBack) else {
        panic!("there is nothing before");
    };
    assert_eq!(error.reason, "NOTHING_BEFORE");
    let told = events(&master, "policy.changed");
    assert_eq!(told.len(), 4);
    assert!(told[0].contains("by ann: a test"), "{}", told[0]);
}

#[test]
fn rounds_start_elastic_jobs_at_once_and_reviews_resize_them() {
    let mut master = reviewed(&[4]);
    set(&mut master, PolicyMode::Live);
    let first = elastic(&mut master, "bert", "default");
    assert_eq!(master.workers(first), 4);
    master.run(ROUND_MS);
    let second = master.submit(berth_types::JobSpec {
        time_limit_ms: 4 * ROUND_MS,
        ..gang("fixed", 2, 2)
    });
    master.run(2 * ROUND_MS);
    assert_eq!([first, second].map(|job| master.workers(job)), [2, 2]);
    master.run(8 * ROUND_MS);
    // The planner lends nothing to a job that reports its speed, so only a review lets it grow.
    assert_eq!(master.workers(first), 4);
    let tally = view(&mut master).tally;
    assert!(
        tally.decisions > 0 && tally.fallbacks.is_empty(),
        "{tally:?}"
    );
}

#[test]
fn weights_that_are_no_numbers_lose_their_say_by_themselves() {
    demotes_broken_weights(guarded(&[4]));
    demotes_broken_weights(reviewed(&[4]));
}

fn demotes_broken_weights(mut master: Master) {
    let mut artifact = Artifact::untrained();
    artifact.card.version = "broken".into();
    artifact.card.usual = shipped().card.usual;
    artifact.network.linear.fill(f32::NAN);
    let load = PolicyArtifact {
        version: "broken".into(),
        file: artifact.write(),
        ..PolicyArtifact::default()
    };
    change(&mut master, PolicyChange::Load(load));
    change(&mut master, PolicyChange::Promote("broken".into()));
    set(&mut master, PolicyMode::Live);
    let job = elastic(&mut master, "bert", "default");
    master.run(7 * ROUND_MS);
    assert_eq!(master.workers(job), 4, "`fifo` decided in the same round");
    let seen = view(&mut master);
    assert_eq!(seen.stage.mode, PolicyMode::Shadow);
    assert!(seen.tally.fallbacks["not_finite"] >= 5);
    let told = events(&master, "policy.demoted");
    assert!(
        matches!(&told[..], [text] if text.contains("not_finite 5")),
        "{told:?}"
    );
    // Whoever rolls back does not get it live again.
    change(&mut master, PolicyChange::RollBack);
    let stage = PolicyStage {
        mode: PolicyMode::Off,
        artifact: "broken".into(),
    };
    assert_eq!(view(&mut master).stage, stage);
}

/// `fifo`, by a clock that it moves on.
struct Slow(Box<dyn Policy>, Arc<AtomicU64>);

impl Policy for Slow {
    fn name(&self) -> &str {
        "slow"
    }

    fn propose(&mut self, view: &View, rng: &mut ChaCha8Rng) -> Proposal {
        self.1.fetch_add(60_000, Ordering::Relaxed);
        self.0.propose(view, rng)
    }
}

#[test]
fn a_decision_that_takes_too_long_does_not_count_and_is_not_blamed_on_others() {
    // By how much each look at the clock moves it on, and how many GPUs the job gets.
    for (step_ms, workers) in [(0, 1), (600, 4)] {
        let now = Arc::new(AtomicU64::new(0));
        let clock = Arc::clone(&now);
        let clock = Box::new(move || clock.fetch_add(step_ms, Ordering::Relaxed));
        let both = Box::new(|one: &mut (dyn FnMut() + Send), other: &mut dyn FnMut()| {
            other();
            one();
        });
        let slow = Slow(by_name("fifo").expect("it is listed"), now);
        let guard = Guard::new(Box::new(slow), clock, both, 1_000);
        let mut master = Master::new(Box::new(guard), &[4]);
        set(&mut master, PolicyMode::Live);
        let job = elastic(&mut master, "bert", "default");
        master.run(5_000);
        assert_eq!(master.workers(job), workers);
        let fallbacks = view(&mut master).tally.fallbacks;
        assert_eq!(fallbacks.contains_key("deadline"), workers == 4);
    }
}

#[test]
fn who_waits_is_told_why_between_two_decisions_as_well() {
    let canary = Canary::Queue("vision".into());
    for mode in [PolicyMode::Live, PolicyMode::Canary(canary)] {
        let mut master = guarded(&[4]);
        set(&mut master, mode);
        let [_, waits, _] = ["vision", "vision", "default"].map(|queue| {
            // The policy has a choice only once the running job has saved.
            master.run(10_000);
            let mut spec = gang("bert", 4, 5);
            spec.queue = queue.into();
            master.submit(spec)
        });
        for _ in 0..7 {
            master.run(10_000);
            match master.ask(Request::GetJob { job: waits }) {
                Response::Job(view) => assert_eq!(view.reason, "Policy", "{}", view.reason_text),
                other => panic!("{other:?}"),
            }
        }
    }
}

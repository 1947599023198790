//! Tests of rolling the learned policy out and back on a running cluster.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use berth_api::{Request, Response};
use berth_planner::policy::{ClusterSnapshot, Policy, Proposal};
use berth_policy::PolicyGuard;
use berth_policy::learned::{ModelArtifact, shipped};
use berth_types::{
    CanaryScope, JobId, JobSpec, PolicyArtifact, PolicyChange, PolicyMode, PolicyStage, PolicyView,
    SHIPPED_ARTIFACT,
};
use rand_chacha::ChaCha8Rng;

use super::master::{TestMaster, gang};

/// Long enough for at least one decision by the learned policy.
const DECISION_INTERVAL_MS: u64 = 65_000;

fn guarded_fifo() -> Box<dyn Policy> {
    Box::new(PolicyGuard::without_deadline(crate::policy("fifo")))
}

pub(super) fn guarded_master(nodes: &[u16]) -> TestMaster {
    TestMaster::new(guarded_fifo(), nodes)
}

fn master_with_background_passes(nodes: &[u16]) -> TestMaster {
    guarded_master(nodes).with_background_passes(guarded_fifo())
}

fn change_policy(master: &mut TestMaster, change: PolicyChange) -> Response {
    master.call(Request::ChangePolicy {
        change,
        reason: "a test".into(),
        user: "ann".into(),
    })
}

pub(super) fn set_mode(master: &mut TestMaster, mode: PolicyMode) {
    let response = change_policy(master, PolicyChange::Mode(mode));
    assert!(matches!(response, Response::Done(_)), "{response:?}");
}

fn policy_status(master: &mut TestMaster) -> PolicyView {
    match master.call(Request::GetPolicy) {
        Response::Policy(view) => *view,
        other => panic!("{other:?}"),
    }
}

/// Submits a job of one to four workers. `fifo` gives it four, and the learned policy one until it has measured the
/// job.
fn submit_elastic(master: &mut TestMaster, name: &str, queue: &str) -> JobId {
    let mut spec = gang(name, 1, 4);
    spec.queue = queue.into();
    master.submit(spec)
}

fn event_texts(master: &TestMaster, kind: &str) -> Vec<String> {
    let events = master.replica.state().events.iter();
    let events = events.filter(|event| event.kind == kind);
    events.map(|event| event.text.clone()).collect()
}

#[test]
fn shadow_mode_records_decisions_without_applying_them() {
    let mut master = guarded_master(&[4]);
    set_mode(&mut master, PolicyMode::Shadow);
    let job = submit_elastic(&mut master, "bert", "default");
    master.advance(DECISION_INTERVAL_MS);
    assert_eq!(master.workers(job), 4, "sized by `fifo`");
    let status = policy_status(&mut master);
    assert!(status.stats.decisions > 0);
    assert!(status.stats.differing > 0, "{:?}", status.stats);
    let Response::PolicyExplained(explanation) = master.call(Request::ExplainPolicy { job }) else {
        panic!("the policy has no decision for the job");
    };
    assert!(!explanation.was_applied, "the decision was not applied");
    assert_eq!(explanation.artifact, SHIPPED_ARTIFACT);
}

#[test]
fn canary_controls_only_its_own_jobs() {
    let mut master = guarded_master(&[4, 4]);
    let trial = PolicyMode::Canary(CanaryScope::Queue("trial".into()));
    set_mode(&mut master, trial);
    let canary_job = submit_elastic(&mut master, "bert", "trial");
    let other_job = submit_elastic(&mut master, "gpt", "default");
    master.advance(5_000);
    assert_eq!(master.workers(other_job), 4, "sized by `fifo`");
    assert_eq!(master.workers(canary_job), 1, "not measured yet");
    master.advance(4 * DECISION_INTERVAL_MS);
    assert_eq!(master.workers(other_job), 4);
    assert_eq!(master.workers(canary_job), 4, "grown once measured");
}

#[test]
fn stats_cover_only_jobs_in_scope_since_the_last_change() {
    let mut master = guarded_master(&[4, 4]);
    set_mode(&mut master, PolicyMode::Shadow);
    submit_elastic(&mut master, "gpt", "default");
    master.advance(2 * DECISION_INTERVAL_MS);
    assert!(policy_status(&mut master).stats.jobs > 0);

    let trial = PolicyMode::Canary(CanaryScope::Queue("trial".into()));
    set_mode(&mut master, trial);
    assert_eq!(policy_status(&mut master).stats.jobs, 0);
    submit_elastic(&mut master, "bert", "default");
    master.advance(2 * DECISION_INTERVAL_MS);
    let stats = policy_status(&mut master).stats;
    assert!(stats.decisions > 0);
    assert_eq!(stats.jobs, 0, "no job is in `trial`");
    assert_eq!(stats.differing, 0);
}

#[test]
fn every_change_emits_an_event_and_can_be_rolled_back() {
    let mut master = guarded_master(&[4]);
    for mode in [PolicyMode::Shadow, PolicyMode::Live] {
        set_mode(&mut master, mode);
    }
    assert_eq!(policy_status(&mut master).stage.mode, PolicyMode::Live);
    for expected in [PolicyMode::Shadow, PolicyMode::Off] {
        change_policy(&mut master, PolicyChange::RollBack);
        assert_eq!(policy_status(&mut master).stage.mode, expected);
    }
    let Response::Error(error) = change_policy(&mut master, PolicyChange::RollBack) else {
        panic!("a rollback past the first stage was accepted");
    };
    assert_eq!(error.reason, "NOTHING_BEFORE");
    let texts = event_texts(&master, "policy.changed");
    assert_eq!(texts.len(), 4, "two changes and two rollbacks");
    assert!(texts[0].contains("by ann: a test"), "{}", texts[0]);
}

#[test]
fn rounds_start_elastic_jobs_and_background_passes_resize_them() {
    let mut master = master_with_background_passes(&[4]);
    set_mode(&mut master, PolicyMode::Live);
    let first = submit_elastic(&mut master, "bert", "default");
    assert_eq!(master.workers(first), 4);
    master.advance(DECISION_INTERVAL_MS);
    let second = master.submit(JobSpec {
        time_limit_ms: 4 * DECISION_INTERVAL_MS,
        ..gang("fixed", 2, 2)
    });
    master.advance(2 * DECISION_INTERVAL_MS);
    assert_eq!([first, second].map(|job| master.workers(job)), [2, 2]);
    master.advance(8 * DECISION_INTERVAL_MS);
    // The planner lends nothing to a job that reports its speed, so only a background pass lets it grow.
    assert_eq!(master.workers(first), 4);
    let stats = policy_status(&mut master).stats;
    assert!(
        stats.decisions > 0 && stats.fallbacks.is_empty(),
        "{stats:?}"
    );
}

#[test]
fn nan_weights_are_demoted_automatically() {
    assert_demotes_nan_weights(guarded_master(&[4]));
    assert_demotes_nan_weights(master_with_background_passes(&[4]));
}

fn assert_demotes_nan_weights(mut master: TestMaster) {
    let mut artifact = ModelArtifact::untrained();
    artifact.card.version = "broken".into();
    artifact.card.feature_stats = shipped().card.feature_stats;
    artifact.sizing.linear.fill(f32::NAN);
    let load = PolicyArtifact {
        version: "broken".into(),
        file: artifact.to_bytes(),
        ..PolicyArtifact::default()
    };
    change_policy(&mut master, PolicyChange::Load(load));
    change_policy(&mut master, PolicyChange::Promote("broken".into()));
    set_mode(&mut master, PolicyMode::Live);

    let job = submit_elastic(&mut master, "bert", "default");
    master.advance(7 * DECISION_INTERVAL_MS);
    assert_eq!(master.workers(job), 4, "`fifo` decided in the same round");
    let status = policy_status(&mut master);
    assert_eq!(status.stage.mode, PolicyMode::Shadow);
    // The guard demotes a policy after five fallbacks.
    assert!(status.stats.fallbacks["not_finite"] >= 5);
    let texts = event_texts(&master, "policy.demoted");
    assert!(
        matches!(&texts[..], [text] if text.contains("not_finite 5")),
        "{texts:?}"
    );
    // A rollback does not make the demoted weights live again.
    change_policy(&mut master, PolicyChange::RollBack);
    let stage = PolicyStage {
        mode: PolicyMode::Off,
        artifact: "broken".into(),
    };
    assert_eq!(policy_status(&mut master).stage, stage);
}

/// Wraps a policy, and advances the clock by a minute on each proposal.
struct SlowPolicy {
    inner: Box<dyn Policy>,
    now_ms: Arc<AtomicU64>,
}

impl Policy for SlowPolicy {
    fn name(&self) -> &str {
        "slow"
    }

    fn propose(&mut self, view: &ClusterSnapshot, rng: &mut ChaCha8Rng) -> Proposal {
        self.now_ms.fetch_add(60_000, Ordering::Relaxed);
        self.inner.propose(view, rng)
    }
}

#[test]
fn deadline_applies_only_to_the_learned_policys_own_time() {
    const DEADLINE_MS: u64 = 1_000;
    // The configured policy always takes a minute. The clock also advances by `step_ms` at each reading, which counts
    // as the learned policy's own time.
    for (step_ms, workers, misses_deadline) in [(0, 1, false), (600, 4, true)] {
        let now_ms = Arc::new(AtomicU64::new(0));
        let slow = SlowPolicy {
            inner: crate::policy("fifo"),
            now_ms: Arc::clone(&now_ms),
        };
        let clock = Box::new(move || now_ms.fetch_add(step_ms, Ordering::Relaxed));
        // Runs the two policies one after the other instead of in parallel.
        let join = Box::new(
            |first: &mut (dyn FnMut() + Send), second: &mut dyn FnMut()| {
                second();
                first();
            },
        );
        let guard = PolicyGuard::new(Box::new(slow), clock, join, DEADLINE_MS);
        let mut master = TestMaster::new(Box::new(guard), &[4]);
        set_mode(&mut master, PolicyMode::Live);
        let job = submit_elastic(&mut master, "bert", "default");
        master.advance(5_000);
        assert_eq!(master.workers(job), workers);
        let fallbacks = policy_status(&mut master).stats.fallbacks;
        assert_eq!(fallbacks.contains_key("deadline"), misses_deadline);
    }
}

#[test]
fn pending_reason_persists_between_decisions() {
    let canary = CanaryScope::Queue("vision".into());
    for mode in [PolicyMode::Live, PolicyMode::Canary(canary)] {
        let mut master = guarded_master(&[4]);
        set_mode(&mut master, mode);
        let [_, pending, _] = ["vision", "vision", "default"].map(|queue| {
            // The policy has a choice only once the running job has a checkpoint.
            master.advance(10_000);
            let mut spec = gang("bert", 4, 5);
            spec.queue = queue.into();
            master.submit(spec)
        });
        // Poll for longer than one decision interval.
        for _ in 0..7 {
            master.advance(10_000);
            match master.call(Request::GetJob { job: pending }) {
                Response::Job(view) => assert_eq!(view.reason, "Policy", "{}", view.reason_text),
                other => panic!("{other:?}"),
            }
        }
    }
}

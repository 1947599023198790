//! A job's last checkpoint.

use berth_state::query::finished_view;
use berth_types::durable::NOT_DURABLE_EVENT;
use berth_types::inheritance::{CheckpointInheritance, InheritedCheckpoint};
use berth_types::{JobState, JobView};

use super::*;
use crate::cluster::{cancel_request, exit, terminated};

impl StoreFixture {
    fn finished(&self) -> JobView {
        finished_view(&self.cluster.history[&JOB])
    }

    /// A job that has written step 10, and has succeeded.
    fn succeeded(spec: JobSpec) -> Self {
        let mut fixture = Self::start(spec);
        fixture.write(10);
        fixture.report_all(exit(0));
        assert_eq!(fixture.cluster.job(JOB).reason, "StageOut");
        fixture
    }
}

#[test]
fn success_waits_for_its_last_checkpoint_without_its_gpus() {
    let mut fixture = StoreFixture::succeeded(spec(2));
    let next = fixture.cluster.submit(spec(6));
    fixture.advance(20);
    assert_eq!(fixture.cluster.job(next).state, JobState::Starting);
    fixture.change_leader();
    assert!(fixture.cluster.history.is_empty());

    let pruning = pruning_of(None, vec![key(10)]);
    assert_eq!(fixture.make_durable(10), pruning);
    let view = fixture.finished();
    assert_eq!(view.state, JobState::Completed);
    assert_eq!(steps(&view.durable.unwrap().checkpoints), [10]);
    assert_eq!(fixture.event_count(NOT_DURABLE_EVENT), 0);
    let state = fixture.cluster.state();
    assert!(state.job_stores.is_empty() && state.checkpoint_shards.is_empty());
}

#[test]
fn interrupted_wait_completes_the_job_and_its_upload_goes_on() {
    let interruptions: [fn(&mut StoreFixture); 4] = [
        |fixture| {
            fixture.cluster.call(cancel_request(JOB, "ada"));
        },
        |fixture| fixture.advance(60),
        |fixture| fixture.end_upload(0, 10, upload_outage()),
        |fixture| {
            fixture.lose(0);
            fixture.connect(fixture.nodes[0], None);
        },
    ];
    for interrupt in interruptions {
        let mut fixture = StoreFixture::succeeded(JobSpec {
            time_limit_ms: 60_000,
            ..spec(1)
        });
        interrupt(&mut fixture);
        assert_eq!(fixture.finished().state, JobState::Completed);
        assert_eq!(fixture.event_count(NOT_DURABLE_EVENT), 1);
        assert_eq!(fixture.cluster.state().nodes_with_uploads().len(), 1);
        fixture.change_leader();
        fixture.make_durable(10);
        assert!(fixture.cluster.state().job_stores.is_empty());
    }
}

#[test]
fn shard_counts_after_its_task_and_its_leader_are_gone() {
    let mut fixture = StoreFixture::start(spec(2));
    fixture.write_shard(0, 10);
    fixture.report(0, exit(0));
    fixture.change_leader();
    fixture.report(1, exit(0));
    fixture.advance(2);
    fixture.write_shard(1, 10);
    fixture.make_durable(10);
    assert_eq!(
        steps(&fixture.finished().durable.unwrap().checkpoints),
        [10]
    );
}

#[test]
fn exits_in_inventories_wait_for_shards() {
    let mut fixture = StoreFixture::start(spec(2));
    for node in fixture.nodes.clone() {
        fixture.connect(node, Some(exit(0)));
    }
    fixture.write(10);
    fixture.advance(2);
    assert_eq!(fixture.cluster.job(JOB).reason, "StageOut");
    fixture.make_durable(10);
    assert_eq!(fixture.finished().state, JobState::Completed);
}

#[test]
fn success_does_not_wait_long_for_a_missing_shard() {
    let mut fixture = StoreFixture::start(spec(2));
    fixture.write_shard(0, 10);
    fixture.report_all(exit(0));
    fixture.advance(12);
    assert_eq!(fixture.finished().state, JobState::Completed);
    assert!(fixture.cluster.state().checkpoint_shards.is_empty());
}

#[test]
fn upload_after_a_cancellation_keeps_what_a_requeue_inherits() {
    let mut fixture = StoreFixture::start(spec(2));
    fixture.write(10);
    fixture.make_durable(10);
    fixture.write(20);
    fixture.cluster.call(cancel_request(JOB, "ada"));
    fixture.report_all(terminated());
    let view = fixture.finished();
    assert_eq!(view.state, JobState::Cancelled);
    let checkpoints = InheritedCheckpoint::from_job(&view);
    assert_eq!(checkpoints.len(), 1, "shards on nodes cannot be inherited");
    assert_eq!(
        checkpoints[0].record.path,
        fixture.durable_record(1, 10).path
    );
    assert_eq!(checkpoints[0].node, None);

    let mut requeued = spec(2);
    requeued.checkpoint.inherits = Some(Arc::new(CheckpointInheritance {
        from_jobs: vec![JOB],
        checkpoints,
        ..Default::default()
    }));
    let request = fixture.cluster.submit_request(requeued.clone());
    let error = fixture.cluster.expect_error(request);
    assert!(
        format!("{error:?}").contains("still being uploaded"),
        "{error:?}"
    );

    let pruning = pruning_of(None, vec![key(20), key(10)]);
    assert_eq!(fixture.make_durable(20), pruning);
    fixture.cluster.submit(requeued);
    fixture.advance(1);
    let stores = fixture.take_launches().pop().unwrap().stores.unwrap();
    assert_eq!(stores.resume_sources[0].epoch, Epoch(0));
    assert!(stores.resume_sources[0].durable.is_some());
}

#[test]
fn last_upload_is_given_up_after_an_hour_of_failure() {
    let mut fixture = StoreFixture::succeeded(spec(1));
    fixture.end_upload(0, 10, upload_outage());
    let mut state = fixture.cluster.state().clone();
    let store = Arc::make_mut(state.job_stores.get_mut(&JOB).unwrap());
    store.ended.as_mut().unwrap().at_ms -= 3_600_000;
    fixture.cluster.restart_from(&state, 3);
    assert_eq!(fixture.event_count(NOT_DURABLE_EVENT), 2);
    assert!(fixture.cluster.state().nodes_with_uploads().is_empty());
    assert_eq!(fixture.answer(Err(outage())), pruning_of(None, Vec::new()));
    assert!(fixture.cluster.state().job_stores.is_empty());
}

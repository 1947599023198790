//! Tests changes to pending jobs: their dependencies, start time and queue, and single elements of arrays.

use std::sync::Arc;

use berth_state::command::{CLUSTER_VERSION, JobCommand};
use berth_state::{Command, State};
use berth_types::array::MAX_READY_ELEMENTS;
use berth_types::job_rules::RELEASE_0_3;
use berth_types::{
    ArraySpec, DependencyKind, DependencyUpdate, IndexRanges, JobChange, JobDependency, JobId,
    JobSpec, PendingJobUpdate,
};

use crate::environments::{NOW, build_state, commit};
use crate::make;

pub(crate) fn commands() -> [(&'static str, Command); 2] {
    let revision = PendingJobUpdate {
        begin_ms: Some(NOW),
        queue: Some("gpu".into()),
        exclude_nodes: Some(vec!["n1".into()]),
        ..waits_for(&[1], DependencyKind::Started)
    };
    let either = |spec: &mut JobSpec| (spec.starts.one_of, spec.starts.delay_ms) = (true, 5);
    [
        ("ChangeJob.Revise", revise(2, revision)),
        ("SubmitJob.OneOf", submit(1, either)),
    ]
}

fn submit(key: u64, set: impl Fn(&mut JobSpec)) -> Command {
    let mut spec = make::job("j", 1);
    set(&mut spec);
    Command::SubmitJob {
        key: make::key(NOW, key),
        hash: 0,
        spec: Arc::new(spec),
    }
}

fn change_job(job: u64, change: JobChange) -> Command {
    Command::ChangeJob(JobCommand {
        job: JobId(job),
        change,
        user: "ada".into(),
    })
}

fn revise(job: u64, revision: PendingJobUpdate) -> Command {
    change_job(job, JobChange::Revise(Box::new(revision)))
}

fn start(job: u64) -> Command {
    let mut command = make::start(1, &[0]);
    if let Command::ApplyPlan { bundles, .. } = &mut command {
        bundles[0].starts[0].job = JobId(job);
    }
    command
}

fn cancel(job: u64) -> Command {
    Command::CancelJob {
        job: JobId(job),
        user: "ada".into(),
    }
}

fn depends_on(jobs: &[u64], when: DependencyKind) -> Vec<JobDependency> {
    jobs.iter()
        .map(|job| JobDependency {
            job: JobId(*job),
            when,
        })
        .collect()
}

fn waits_for(jobs: &[u64], when: DependencyKind) -> PendingJobUpdate {
    let after = Some(DependencyUpdate {
        jobs: depends_on(jobs, when),
        ..DependencyUpdate::default()
    });
    PendingJobUpdate {
        after,
        ..PendingJobUpdate::default()
    }
}

fn cluster(commands: impl IntoIterator<Item = Command>) -> State {
    let node = Command::RegisterNode {
        spec: make::node("n1", 4).into(),
        incarnation: 1,
    };
    build_state(CLUSTER_VERSION, [node].into_iter().chain(commands))
}

/// Job 1, whose elements are the jobs from 2 on.
fn array(elements: u32, limit: u32, held: bool) -> State {
    let array = ArraySpec {
        indices: IndexRanges::below(elements),
        limit,
        ..ArraySpec::default()
    };
    cluster([submit(1, |spec| {
        (spec.array, spec.starts.held) = (Some(Box::new(array.clone())), held)
    })])
}

/// Returns the sorted ids of the jobs that are eligible for placement.
fn eligible(state: &State) -> Vec<u64> {
    let mut ids: Vec<_> = state.pending.iter().map(|key| key.job.0).collect();
    ids.sort_unstable();
    ids
}

fn assert_rejected(state: &mut State, command: Command) {
    let before = state.digest();
    assert!(!commit(state, command));
    assert_eq!(state.digest(), before);
}

#[test]
fn revision_commands_require_their_cluster_version() {
    for (name, command) in commands() {
        assert_eq!(command.since(), RELEASE_0_3, "{name}");
    }
}

#[test]
fn one_of_needs_one_dependency_and_fails_with_the_last() {
    let either = |key, when| {
        submit(key, move |spec| {
            (spec.starts.after, spec.starts.one_of) = (depends_on(&[1, 2], when), true)
        })
    };
    let mut state = cluster([
        submit(1, |_| ()),
        submit(2, |_| ()),
        either(3, DependencyKind::Any),
        either(4, DependencyKind::Ok),
    ]);
    assert_eq!(eligible(&state), [1, 2]);
    assert!(commit(&mut state, cancel(1)));
    assert_eq!(eligible(&state), [2, 3]);
    assert_eq!(
        state.jobs[&JobId(4)].waits_for,
        depends_on(&[2], DependencyKind::Ok)
    );
    assert!(commit(&mut state, cancel(2)));
    assert!(state.job(JobId(4)).is_none());
}

#[test]
fn delay_counts_from_the_start_of_the_dependency() {
    let later = submit(2, |spec| {
        (spec.starts.after, spec.starts.delay_ms) =
            (depends_on(&[1], DependencyKind::Started), 60_000)
    });
    let state = cluster([submit(1, |_| ()), later, start(1)]);
    let started_ms = state.jobs[&JobId(1)].first_started_ms.expect("has started");
    assert_eq!(state.jobs[&JobId(2)].not_before_ms, started_ms + 60_000);
}

#[test]
fn dependencies_can_change_unless_cyclic_or_started() {
    let mut state = cluster((1..=3).map(|key| submit(key, |_| ())));
    assert!(commit(
        &mut state,
        revise(2, waits_for(&[1], DependencyKind::Ok))
    ));
    assert!(commit(
        &mut state,
        revise(3, waits_for(&[2], DependencyKind::Any))
    ));
    assert_eq!(eligible(&state), [1]);
    for invalid in [1, 3, 9] {
        assert_rejected(
            &mut state,
            revise(1, waits_for(&[invalid], DependencyKind::Any)),
        );
    }
    assert!(commit(
        &mut state,
        revise(3, waits_for(&[], DependencyKind::Any))
    ));
    assert_eq!(eligible(&state), [1, 3]);
    assert!(commit(&mut state, start(1)));
    assert_rejected(&mut state, revise(1, waits_for(&[3], DependencyKind::Any)));
}

#[test]
fn array_revision_reaches_pending_elements() {
    let mut state = array(3, 0, false);
    assert!(commit(&mut state, start(2)));
    assert_rejected(&mut state, revise(3, waits_for(&[1], DependencyKind::Any)));
    let elsewhere = PendingJobUpdate {
        queue: Some("other".into()),
        begin_ms: Some(NOW + 5),
        exclude_nodes: Some(vec!["n1".into()]),
        ..PendingJobUpdate::default()
    };
    assert!(commit(&mut state, revise(1, elsewhere)));
    let revised = state
        .jobs
        .values()
        .map(|job| (job.spec.queue == "other", job.not_before_ms > NOW));
    assert_eq!(
        Vec::from_iter(revised),
        [(true, true), (false, false), (true, true), (true, true)]
    );
}

#[test]
fn no_element_of_a_held_array_starts_until_it_is_released() {
    let mut state = array(3, 0, false);
    assert!(commit(&mut state, start(2)) && commit(&mut state, change_job(1, JobChange::Hold)));
    assert_eq!(eligible(&state), [0; 0]);
    assert!(commit(&mut state, change_job(4, JobChange::Release)));
    assert_eq!(eligible(&state), [4]);
    assert!(commit(&mut state, change_job(1, JobChange::Release)));
    assert_eq!(eligible(&state), [3, 4]);
    assert_rejected(&mut state, change_job(1, JobChange::Release));
}

#[test]
fn element_released_early_runs_once() {
    let mut state = array(4, 0, true);
    assert!(commit(&mut state, change_job(4, JobChange::Release)));
    assert_eq!(eligible(&state), [4]);
    let mut cancelled = state.clone();
    let mut released = state;
    assert!(commit(&mut cancelled, cancel(1)) && cancelled.jobs.is_empty());
    assert!(
        commit(&mut released, cancel(4))
            && commit(&mut released, change_job(1, JobChange::Release))
    );
    assert_eq!(eligible(&released), [2, 3, 5]);
}

#[test]
fn elements_respect_the_array_limit() {
    let mut state = array(4, 1, false);
    assert_rejected(&mut state, change_job(4, JobChange::Hold));
    assert!(
        commit(&mut state, change_job(1, JobChange::Limit(0)))
            && commit(&mut state, change_job(4, JobChange::Hold))
    );
    assert_eq!(eligible(&state), [2, 3, 5]);
}

#[test]
fn ended_dependency_does_not_visit_the_others() {
    let visits = |jobs: u64| {
        let ids = Vec::from_iter(1..=jobs);
        // Job 2 is named twice.
        let after = [
            depends_on(&ids, DependencyKind::Any),
            depends_on(&[2], DependencyKind::Started),
        ]
        .concat();
        let last = submit(jobs + 1, |spec| spec.starts.after.clone_from(&after));
        let mut state = cluster(ids.iter().map(|key| submit(*key, |_| ())).chain([last]));
        let before = berth_state::visit_count();
        berth_state::apply::apply(&mut state, 1, &make::entry(NOW, vec![cancel(1)]));
        let visits = berth_state::visit_count() - before;
        assert!(commit(&mut state, start(2)));
        (3..=jobs).for_each(|job| assert!(commit(&mut state, cancel(job))));
        assert_eq!(
            state.jobs[&JobId(jobs + 1)].waits_for,
            depends_on(&[2], DependencyKind::Any)
        );
        visits
    };
    assert_eq!(visits(40), visits(80));
}

#[test]
fn barrier_visits_dependencies_once_when_a_stage_ends_together() {
    let visits = |jobs: u64| {
        let first = JobId(1);
        let stage = Vec::from_iter(2..2 + jobs);
        let dependent = |key: u64, others: &[u64]| {
            submit(key, |spec| {
                spec.starts.after = depends_on(others, DependencyKind::Ok)
            })
        };
        let commands = [submit(1, |_| ())]
            .into_iter()
            .chain(stage.iter().map(|key| dependent(*key, &[first.0])));
        let barrier = |key| {
            submit(key, |spec| {
                spec.starts.after = depends_on(&stage, DependencyKind::Any)
            })
        };
        let mut state = cluster(commands.chain((2 + jobs..2 + 2 * jobs).map(barrier)));
        let before = berth_state::visit_count();
        berth_state::apply::apply(&mut state, 1, &make::entry(NOW, vec![cancel(first.0)]));
        let visits = berth_state::visit_count() - before;
        assert_eq!(state.pending.len() as u64, jobs);
        visits
    };
    assert!(visits(100) <= 4 * visits(50));
}

mod full_size {
    use super::*;

    #[test]
    fn held_elements_do_not_block_others() {
        let mut state = array(MAX_READY_ELEMENTS + 2, 0, false);
        let last = u64::from(MAX_READY_ELEMENTS) + 3;
        assert_rejected(&mut state, change_job(last, JobChange::Release));
        assert!(commit(&mut state, change_job(last, JobChange::Hold)));
        assert!(
            commit(&mut state, change_job(1, JobChange::Hold))
                && commit(&mut state, change_job(1, JobChange::Release))
        );
        for job in 2..3 + u64::from(MAX_READY_ELEMENTS / 2) + 1 {
            assert!(commit(&mut state, change_job(job, JobChange::Hold)));
        }
        assert!(eligible(&state).contains(&(last - 1)));
    }
}

//! Tests changes to pending jobs and array elements: dependencies, start time, queue and holds. Also tests how
//! dependencies are resolved, and at what cost.

use std::sync::Arc;

use berth_state::apply::apply;
use berth_state::command::{CLUSTER_VERSION, JobCommand};
use berth_state::{Command, State, visit_count};
use berth_types::array::MAX_READY_ELEMENTS;
use berth_types::cluster_version::RELEASE_0_3;
use berth_types::{
    ArraySpec, DependencyKind, DependencyUpdate, IndexRanges, JobChange, JobDependency, JobId,
    JobSpec, PreStartSettings,
};

use crate::environments::{NOW, accept, build_state, commit};
use crate::make;

/// The array limit that lets all elements run at once.
const UNLIMITED: u32 = 0;

/// Returns the samples for the golden encoding tests.
pub(crate) fn commands() -> [(&'static str, Command); 2] {
    let pre_start = PreStartSettings {
        begin_ms: Some(NOW),
        queue: Some("gpu".into()),
        exclude_nodes: Some(vec!["n1".into()]),
        ..waits_for(&[1], DependencyKind::Started)
    };
    let either = |spec: &mut JobSpec| {
        spec.starts.one_of = true;
        spec.starts.delay_ms = 5;
    };
    [
        ("ChangeJob.Revise", revise(2, pre_start)),
        ("SubmitJob.OneOf", submit(1, either)),
    ]
}

/// Tests number their idempotency keys from 1, so that `key` is also the job's id.
fn submit(key: u64, edit: impl Fn(&mut JobSpec)) -> Command {
    let mut spec = make::job("j", 1);
    edit(&mut spec);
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

fn revise(job: u64, pre_start: PreStartSettings) -> Command {
    change_job(job, JobChange::Revise(Box::new(pre_start)))
}

fn start(job: u64) -> Command {
    let mut command = make::start(1, &[0]);
    if let Command::ApplyPlan { bundles, .. } = &mut command {
        bundles[0].starts[0].job = JobId(job);
    }
    command
}

fn cancel(job: u64) -> Command {
    make::cancel(JobId(job))
}

fn depends_on(jobs: &[u64], when: DependencyKind) -> Vec<JobDependency> {
    jobs.iter()
        .map(|job| JobDependency {
            job: JobId(*job),
            when,
        })
        .collect()
}

/// Returns an update that replaces a job's dependencies.
fn waits_for(jobs: &[u64], when: DependencyKind) -> PreStartSettings {
    let after = Some(DependencyUpdate {
        jobs: depends_on(jobs, when),
        ..DependencyUpdate::default()
    });
    PreStartSettings {
        after,
        ..PreStartSettings::default()
    }
}

fn cluster(commands: impl IntoIterator<Item = Command>) -> State {
    let node = make::register(make::node("n1", 4), 1);
    build_state(CLUSTER_VERSION, [node].into_iter().chain(commands))
}

fn set_array(spec: &mut JobSpec, elements: u32, limit: u32) {
    spec.array = Some(Box::new(ArraySpec {
        indices: IndexRanges::below(elements),
        limit,
        ..ArraySpec::default()
    }));
}

/// Returns a cluster in which job 1 is an array, whose elements are the jobs from 2 on.
fn array(elements: u32, limit: u32) -> State {
    cluster([submit(1, |spec| set_array(spec, elements, limit))])
}

/// Cancels job 1, and returns the number of records visited in doing so.
fn visits_to_cancel_first(state: &mut State) -> u64 {
    let before = visit_count();
    apply(state, 1, &make::entry(NOW, vec![cancel(1)]));
    visit_count() - before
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
        assert_eq!(command.min_cluster_version(), RELEASE_0_3, "{name}");
    }
}

#[test]
fn one_of_needs_one_dependency_and_fails_with_the_last() {
    let either = |key, when| {
        submit(key, move |spec| {
            spec.starts.after = depends_on(&[1, 2], when);
            spec.starts.one_of = true;
        })
    };
    let mut state = cluster([
        submit(1, |_| ()),
        submit(2, |_| ()),
        either(3, DependencyKind::Any),
        either(4, DependencyKind::Ok),
    ]);
    assert_eq!(eligible(&state), [1, 2]);

    // A cancellation satisfies job 3, while job 4 still needs a success.
    accept(&mut state, cancel(1));
    assert_eq!(eligible(&state), [2, 3]);
    assert_eq!(
        state.jobs[&JobId(4)].waits_for,
        depends_on(&[2], DependencyKind::Ok)
    );

    // Job 4 can no longer be satisfied, so it ends.
    accept(&mut state, cancel(2));
    assert!(state.job(JobId(4)).is_none());
}

#[test]
fn delay_counts_from_the_start_of_the_dependency() {
    let later = submit(2, |spec| {
        spec.starts.after = depends_on(&[1], DependencyKind::Started);
        spec.starts.delay_ms = 60_000;
    });
    let state = cluster([submit(1, |_| ()), later, start(1)]);
    let started_ms = state.jobs[&JobId(1)].first_started_ms.unwrap();
    assert_eq!(state.jobs[&JobId(2)].not_before_ms, started_ms + 60_000);
}

#[test]
fn dependencies_can_change_unless_cyclic_or_started() {
    let mut state = cluster((1..=3).map(|key| submit(key, |_| ())));
    accept(&mut state, revise(2, waits_for(&[1], DependencyKind::Ok)));
    accept(&mut state, revise(3, waits_for(&[2], DependencyKind::Any)));
    assert_eq!(eligible(&state), [1]);
    // The job itself, a cycle, and an unknown job.
    for invalid in [1, 3, 9] {
        let pre_start = waits_for(&[invalid], DependencyKind::Any);
        assert_rejected(&mut state, revise(1, pre_start));
    }

    // An empty list removes the dependencies.
    accept(&mut state, revise(3, waits_for(&[], DependencyKind::Any)));
    assert_eq!(eligible(&state), [1, 3]);

    // A job that has started cannot get new ones.
    accept(&mut state, start(1));
    assert_rejected(&mut state, revise(1, waits_for(&[3], DependencyKind::Any)));
}

#[test]
fn array_revision_reaches_pending_elements() {
    let mut state = array(3, UNLIMITED);
    accept(&mut state, start(2));
    // An element cannot wait for its own array.
    assert_rejected(&mut state, revise(3, waits_for(&[1], DependencyKind::Any)));
    let elsewhere = PreStartSettings {
        queue: Some("other".into()),
        begin_ms: Some(NOW + 5),
        exclude_nodes: Some(vec!["n1".into()]),
        ..PreStartSettings::default()
    };
    accept(&mut state, revise(1, elsewhere));
    assert_eq!(state.jobs.len(), 4);
    for (id, job) in &state.jobs {
        let is_revised = *id != JobId(2);
        assert_eq!(job.spec.queue == "other", is_revised, "job {id}");
        assert_eq!(job.not_before_ms > NOW, is_revised, "job {id}");
    }
}

#[test]
fn no_element_of_a_held_array_starts_until_it_is_released() {
    let mut state = array(3, UNLIMITED);
    accept(&mut state, start(2));
    accept(&mut state, change_job(1, JobChange::Hold));
    assert!(eligible(&state).is_empty());
    accept(&mut state, change_job(4, JobChange::Release));
    assert_eq!(eligible(&state), [4]);
    accept(&mut state, change_job(1, JobChange::Release));
    assert_eq!(eligible(&state), [3, 4]);
    // Nothing is left to release.
    assert_rejected(&mut state, change_job(1, JobChange::Release));
}

#[test]
fn element_released_early_runs_once() {
    let mut state = cluster([submit(1, |spec| {
        set_array(spec, 4, UNLIMITED);
        spec.starts.held = true;
    })]);
    accept(&mut state, change_job(4, JobChange::Release));
    assert_eq!(eligible(&state), [4]);

    // Cancelling the array also cancels the released element.
    let mut cancelled = state.clone();
    accept(&mut cancelled, cancel(1));
    assert!(cancelled.jobs.is_empty());

    // Releasing the array does not bring back an element that has ended.
    accept(&mut state, cancel(4));
    accept(&mut state, change_job(1, JobChange::Release));
    assert_eq!(eligible(&state), [2, 3, 5]);
}

#[test]
fn elements_respect_the_array_limit() {
    let mut state = array(4, 1);
    // Holding an element makes it a job of its own, which a limit of 1 does not allow yet.
    assert_rejected(&mut state, change_job(4, JobChange::Hold));
    accept(&mut state, change_job(1, JobChange::Limit(UNLIMITED)));
    accept(&mut state, change_job(4, JobChange::Hold));
    assert_eq!(eligible(&state), [2, 3, 5]);
}

#[test]
fn ended_dependency_does_not_visit_the_others() {
    let visits = |jobs: u64| {
        let ids = Vec::from_iter(1..=jobs);
        // Job 2 is named twice, and its start must satisfy only one of the two dependencies.
        let mut after = depends_on(&ids, DependencyKind::Any);
        after.extend(depends_on(&[2], DependencyKind::Started));
        let last = submit(jobs + 1, |spec| spec.starts.after.clone_from(&after));
        let mut state = cluster(ids.iter().map(|key| submit(*key, |_| ())).chain([last]));
        let visits = visits_to_cancel_first(&mut state);
        accept(&mut state, start(2));
        for job in 3..=jobs {
            accept(&mut state, cancel(job));
        }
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
        // The jobs of the stage wait for job 1, and as many barriers wait for the whole stage.
        let stage = Vec::from_iter(2..2 + jobs);
        let dependent = |key: u64, others: &[u64], when: DependencyKind| {
            submit(key, |spec| spec.starts.after = depends_on(others, when))
        };
        let mut state = cluster([submit(1, |_| ())]);
        for key in &stage {
            accept(&mut state, dependent(*key, &[1], DependencyKind::Ok));
        }
        for key in 2 + jobs..2 + 2 * jobs {
            accept(&mut state, dependent(key, &stage, DependencyKind::Any));
        }
        let visits = visits_to_cancel_first(&mut state);
        assert_eq!(state.pending.len() as u64, jobs);
        visits
    };
    // Twice the jobs have four times the dependencies.
    assert!(visits(100) <= 4 * visits(50));
}

mod full_size {
    use super::*;

    #[test]
    fn held_elements_do_not_block_others() {
        // The last two elements are not yet jobs of their own.
        let mut state = array(MAX_READY_ELEMENTS + 2, UNLIMITED);
        let last = u64::from(MAX_READY_ELEMENTS) + 3;
        assert_rejected(&mut state, change_job(last, JobChange::Release));
        accept(&mut state, change_job(last, JobChange::Hold));
        accept(&mut state, change_job(1, JobChange::Hold));
        accept(&mut state, change_job(1, JobChange::Release));

        // More elements become ready once over half of the ready ones are held.
        for job in 2..3 + u64::from(MAX_READY_ELEMENTS / 2) + 1 {
            accept(&mut state, change_job(job, JobChange::Hold));
        }
        assert!(eligible(&state).contains(&(last - 1)));
    }
}

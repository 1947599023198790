//! Jobs that wait are changed: their conditions, their time, their queue, and single elements of arrays.

use std::sync::Arc;

use berth_state::command::{CLUSTER_VERSION, JobOrder};
use berth_state::{Command, State};
use berth_types::array::READY_ELEMENTS;
use berth_types::job_rules::RELEASE_0_3;
use berth_types::{
    ArraySpec, Conditions, Dependency, Indices, JobChange, JobId, JobSpec, Revision, When,
};

use crate::environments::{NOW, after, run};
use crate::make;

pub(crate) fn commands() -> [(&'static str, Command); 2] {
    let revision = Revision {
        begin_ms: Some(NOW),
        queue: Some("gpu".into()),
        exclude_nodes: Some(vec!["n1".into()]),
        ..waits_for(&[1], When::Started)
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

fn order(job: u64, change: JobChange) -> Command {
    Command::ChangeJob(JobOrder {
        job: JobId(job),
        change,
        user: "ada".into(),
    })
}

fn revise(job: u64, revision: Revision) -> Command {
    order(job, JobChange::Revise(Box::new(revision)))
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

fn on(jobs: &[u64], when: When) -> Vec<Dependency> {
    Vec::from_iter(jobs.iter().map(|job| Dependency {
        job: JobId(*job),
        when,
    }))
}

fn waits_for(jobs: &[u64], when: When) -> Revision {
    let after = Some(Conditions {
        jobs: on(jobs, when),
        ..Conditions::default()
    });
    Revision {
        after,
        ..Revision::default()
    }
}

fn cluster(commands: impl IntoIterator<Item = Command>) -> State {
    let node = Command::RegisterNode {
        spec: make::node("n1", 4).into(),
        incarnation: 1,
    };
    after(CLUSTER_VERSION, [node].into_iter().chain(commands))
}

/// Job 1, whose elements are the jobs from 2 on.
fn array(elements: u32, limit: u32, held: bool) -> State {
    let array = ArraySpec {
        indices: Indices::below(elements),
        limit,
        ..ArraySpec::default()
    };
    cluster([submit(1, |spec| {
        (spec.array, spec.starts.held) = (Some(Box::new(array.clone())), held)
    })])
}

/// The jobs that the planner looks at.
fn ready(state: &State) -> Vec<u64> {
    let mut all = Vec::from_iter(state.pending.iter().map(|key| key.job.0));
    all.sort_unstable();
    all
}

fn refuses(state: &mut State, command: Command) {
    let before = state.digest();
    assert!(!run(state, command));
    assert_eq!(state.digest(), before);
}

#[test]
fn nothing_of_it_enters_a_log_that_older_masters_read() {
    for (name, command) in commands() {
        assert_eq!(command.since(), RELEASE_0_3, "{name}");
    }
}

#[test]
fn one_of_several_conditions_is_enough_and_the_job_is_given_up_with_the_last() {
    let either = |key, when| {
        submit(key, move |spec| {
            (spec.starts.after, spec.starts.one_of) = (on(&[1, 2], when), true)
        })
    };
    let mut state = cluster([
        submit(1, |_| ()),
        submit(2, |_| ()),
        either(3, When::Any),
        either(4, When::Ok),
    ]);
    assert_eq!(ready(&state), [1, 2]);
    assert!(run(&mut state, cancel(1)));
    assert_eq!(ready(&state), [2, 3]);
    assert_eq!(state.jobs[&JobId(4)].waits_for, on(&[2], When::Ok));
    assert!(run(&mut state, cancel(2)));
    assert!(state.job(JobId(4)).is_none());
}

#[test]
fn a_delay_counts_from_the_start_of_the_other_job() {
    let later = submit(2, |spec| {
        (spec.starts.after, spec.starts.delay_ms) = (on(&[1], When::Started), 60_000)
    });
    let state = cluster([submit(1, |_| ()), later, start(1)]);
    let started_ms = state.jobs[&JobId(1)].first_started_ms.expect("has started");
    assert_eq!(state.jobs[&JobId(2)].not_before_ms, started_ms + 60_000);
}

#[test]
fn a_job_gets_other_conditions_unless_it_would_wait_for_itself_or_runs() {
    let mut state = cluster((1..=3).map(|key| submit(key, |_| ())));
    assert!(run(&mut state, revise(2, waits_for(&[1], When::Ok))));
    assert!(run(&mut state, revise(3, waits_for(&[2], When::Any))));
    assert_eq!(ready(&state), [1]);
    for wrong in [1, 3, 9] {
        refuses(&mut state, revise(1, waits_for(&[wrong], When::Any)));
    }
    assert!(run(&mut state, revise(3, waits_for(&[], When::Any))));
    assert_eq!(ready(&state), [1, 3]);
    assert!(run(&mut state, start(1)));
    refuses(&mut state, revise(1, waits_for(&[3], When::Any)));
}

#[test]
fn a_revision_of_an_array_reaches_its_elements_that_wait() {
    let mut state = array(3, 0, false);
    assert!(run(&mut state, start(2)));
    refuses(&mut state, revise(3, waits_for(&[1], When::Any)));
    let elsewhere = Revision {
        queue: Some("other".into()),
        begin_ms: Some(NOW + 5),
        exclude_nodes: Some(vec!["n1".into()]),
        ..Revision::default()
    };
    assert!(run(&mut state, revise(1, elsewhere)));
    let found = state
        .jobs
        .values()
        .map(|job| (job.spec.queue == "other", job.not_before_ms > NOW));
    assert_eq!(
        Vec::from_iter(found),
        [(true, true), (false, false), (true, true), (true, true)]
    );
}

#[test]
fn no_element_of_a_held_array_starts_until_it_is_released() {
    let mut state = array(3, 0, false);
    assert!(run(&mut state, start(2)) && run(&mut state, order(1, JobChange::Hold)));
    assert_eq!(ready(&state), [0; 0]);
    assert!(run(&mut state, order(4, JobChange::Release)));
    assert_eq!(ready(&state), [4]);
    assert!(run(&mut state, order(1, JobChange::Release)));
    assert_eq!(ready(&state), [3, 4]);
    refuses(&mut state, order(1, JobChange::Release));
}

#[test]
fn an_element_is_released_before_its_turn_and_runs_once() {
    let mut state = array(4, 0, true);
    assert!(run(&mut state, order(4, JobChange::Release)));
    assert_eq!(ready(&state), [4]);
    let (mut cancelled, mut released) = (state.clone(), state);
    assert!(run(&mut cancelled, cancel(1)) && cancelled.jobs.is_empty());
    assert!(run(&mut released, cancel(4)) && run(&mut released, order(1, JobChange::Release)));
    assert_eq!(ready(&released), [2, 3, 5]);
}

#[test]
fn no_element_passes_the_limit_of_its_array() {
    let mut state = array(4, 1, false);
    refuses(&mut state, order(4, JobChange::Hold));
    assert!(
        run(&mut state, order(1, JobChange::Limit(0)))
            && run(&mut state, order(4, JobChange::Hold))
    );
    assert_eq!(ready(&state), [2, 3, 5]);
}

#[test]
fn the_end_of_one_dependency_does_not_look_up_the_others() {
    let visits = |jobs: u64| {
        let all = Vec::from_iter(1..=jobs);
        // Job 2 is named twice.
        let after = [on(&all, When::Any), on(&[2], When::Started)].concat();
        let last = submit(jobs + 1, |spec| spec.starts.after.clone_from(&after));
        let mut state = cluster(all.iter().map(|key| submit(*key, |_| ())).chain([last]));
        let before = berth_state::visits();
        berth_state::apply::apply(&mut state, 1, &make::entry(NOW, vec![cancel(1)]));
        let visits = berth_state::visits() - before;
        assert!(run(&mut state, start(2)));
        (3..=jobs).for_each(|job| assert!(run(&mut state, cancel(job))));
        assert_eq!(state.jobs[&JobId(jobs + 1)].waits_for, on(&[2], When::Any));
        visits
    };
    assert_eq!(visits(40), visits(80));
}

#[test]
fn a_barrier_costs_its_dependencies_once_when_its_first_stage_ends_together() {
    let visits = |jobs: u64| {
        let first = JobId(1);
        let stage = Vec::from_iter(2..2 + jobs);
        let behind =
            |key: u64, others: &[u64]| submit(key, |spec| spec.starts.after = on(others, When::Ok));
        let all = [submit(1, |_| ())]
            .into_iter()
            .chain(stage.iter().map(|key| behind(*key, &[first.0])));
        let waits = |key| submit(key, |spec| spec.starts.after = on(&stage, When::Any));
        let mut state = cluster(all.chain((2 + jobs..2 + 2 * jobs).map(waits)));
        let before = berth_state::visits();
        berth_state::apply::apply(&mut state, 1, &make::entry(NOW, vec![cancel(first.0)]));
        let visits = berth_state::visits() - before;
        assert_eq!(state.pending.len() as u64, jobs);
        visits
    };
    assert!(visits(100) <= 4 * visits(50));
}

mod full_size {
    use super::*;

    #[test]
    fn held_elements_keep_no_others_back() {
        let mut state = array(READY_ELEMENTS + 2, 0, false);
        let last = u64::from(READY_ELEMENTS) + 3;
        refuses(&mut state, order(last, JobChange::Release));
        assert!(run(&mut state, order(last, JobChange::Hold)));
        assert!(
            run(&mut state, order(1, JobChange::Hold))
                && run(&mut state, order(1, JobChange::Release))
        );
        for job in 2..3 + u64::from(READY_ELEMENTS / 2) + 1 {
            assert!(run(&mut state, order(job, JobChange::Hold)));
        }
        assert!(ready(&state).contains(&(last - 1)));
    }
}

//! Scripts, their steps, signals and reservations.

use std::sync::Arc;

use berth_state::command::{CLUSTER_VERSION, JobOrder};
use berth_state::{Command, State};
use berth_types::job_rules::RELEASE_0_3;
use berth_types::slurm_job::SCRIPT_STEP;
use berth_types::{
    Amendment, AttemptPhase, Batch, Epoch, HeldFor, JobChange, JobId, Recipients, SecretValue,
    StepExit, StepRecord, Window,
};

use crate::environments::{NOW, after, run};
use crate::make;

const JOB: JobId = JobId(1);

pub(crate) fn commands() -> [(&'static str, Command); 9] {
    let amendment = Amendment {
        name: Some("other".into()),
        comment: None,
        priority: Some(-1),
    };
    [
        ("SubmitJob.Batch", submit(HeldFor::Script)),
        ("ChangeJob.BeginStep", begin("one", 1)),
        ("ChangeJob.EndStep", end("one", 3)),
        (
            "ChangeJob.Finish",
            order(JobChange::Finish(Epoch(1), StepExit::default())),
        ),
        (
            "ChangeJob.Signal",
            order(JobChange::Signal(10, Recipients::Step(2))),
        ),
        (
            "ChangeJob.Amend",
            order(JobChange::Amend(amendment.clone())),
        ),
        (
            "ChangeJob.Update",
            order(JobChange::Update(Box::new(berth_types::JobUpdate {
                amendment: Some(amendment),
                time_limit_ms: Some(60_000),
                array_limit: Some(3),
                ..Default::default()
            }))),
        ),
        ("SetWindow", window(NOW + 1)),
        ("DeleteWindow", Command::DeleteWindow("course".into())),
    ]
}

fn submit(held_for: HeldFor) -> Command {
    let mut spec = make::job("j", 1);
    spec.tasks.allocation = true;
    spec.batch = Some(Arc::new(Batch {
        held_for,
        parcel: SecretValue(vec![7]),
        ..Batch::default()
    }));
    Command::SubmitJob {
        key: make::key(NOW, 1),
        // As it was stored, whatever fields specs have gained since.
        hash: 211_105_585_299_205_573_118_727_540_601_614_352_392,
        spec: spec.into(),
    }
}

fn order(change: JobChange) -> Command {
    Command::ChangeJob(JobOrder {
        job: JOB,
        change,
        user: "ada".into(),
    })
}

fn begin(key: &str, epoch: u32) -> Command {
    let step = StepRecord {
        key: key.into(),
        epoch: Epoch(epoch),
        workers: vec![0],
        ..StepRecord::default()
    };
    order(JobChange::BeginStep(Box::new(step)))
}

fn end(key: &str, code: u32) -> Command {
    order(JobChange::EndStep(
        key.into(),
        StepExit {
            code,
            ..StepExit::default()
        },
    ))
}

fn window(until_ms: u64) -> Command {
    Command::SetWindow(Arc::new(Window {
        name: "course".into(),
        from_ms: NOW,
        until_ms,
        maintenance: true,
        ..Window::default()
    }))
}

fn node() -> Command {
    let mut spec = make::node("n1", 4);
    spec.admission.abilities.scripts = true;
    Command::RegisterNode {
        spec: spec.into(),
        incarnation: 1,
    }
}

fn started(held_for: HeldFor) -> State {
    after(
        CLUSTER_VERSION,
        [node(), submit(held_for), make::start(1, &[0])],
    )
}

fn steps(state: &State) -> Vec<(u32, Option<u32>)> {
    state.jobs[&JOB]
        .steps()
        .map(|step| (step.number, step.exit.map(|exit| exit.code)))
        .collect()
}

fn is_stopping(state: &State) -> bool {
    matches!(
        state.jobs[&JOB].attempt.as_ref().expect("runs").phase,
        AttemptPhase::Stopping(_)
    )
}

#[test]
fn nothing_of_it_enters_a_log_that_older_masters_read() {
    for (name, command) in commands() {
        let since = if name.ends_with("Update") {
            berth_types::job_rules::REQUESTS_SINCE
        } else {
            RELEASE_0_3
        };
        assert_eq!(command.since(), since, "{name}");
    }
}

#[test]
fn a_call_that_is_repeated_makes_one_step_and_the_first_end_counts() {
    let mut state = started(HeldFor::Script);
    for command in [
        begin("one", 1),
        begin("one", 1),
        begin("two", 1),
        end("one", 3),
        end("one", 4),
    ] {
        assert!(run(&mut state, command));
    }
    assert!(!run(&mut state, begin("of another attempt", 2)));
    assert_eq!(
        steps(&state),
        [(SCRIPT_STEP, None), (0, Some(3)), (1, None)]
    );
    assert!(!is_stopping(&state), "a step that fails ends no script");
    assert!(!run(
        &mut state,
        order(JobChange::Finish(Epoch(1), StepExit::default()))
    ));
}

#[test]
fn the_job_of_a_step_ends_with_that_one_and_is_never_queued_again() {
    let mut state = started(HeldFor::Step);
    assert!(!run(&mut state, order(JobChange::Requeue { hold: false })));
    for command in [begin("own", 1), begin("beside", 1), end("beside", 0)] {
        assert!(run(&mut state, command));
    }
    assert!(!is_stopping(&state));
    assert!(run(&mut state, end("own", 0)) && is_stopping(&state));
    assert!(!run(&mut state, begin("late", 1)));
}

#[test]
fn a_reservation_needs_an_end_after_its_start() {
    let mut state = after(CLUSTER_VERSION, []);
    assert!(!run(&mut state, window(NOW)) && run(&mut state, window(NOW + 1)));
    let delete = || Command::DeleteWindow("course".into());
    assert!(run(&mut state, delete()) && !run(&mut state, delete()));
}

#[test]
fn a_step_s_timeout_is_stored_only_once_all_masters_know_it() {
    let exit = StepExit {
        timed_out: true,
        ..StepExit::of_signal(15)
    };
    let command = order(JobChange::EndStep("one".into(), exit));
    assert_eq!(command.since(), berth_types::job_rules::GUARANTEES_SINCE);
}

#[test]
fn a_job_ends_by_its_deadline_or_does_not_start() {
    // Time until the deadline, shortest time limit, and the limit that a job of ten minutes starts with.
    for (left_ms, min_time_ms, limit_ms) in [
        (900_000, 0, Some(600_000)),
        (300_000, 60_000, Some(300_000)),
        (300_000, 0, None),
        (30_000, 60_000, None),
    ] {
        let mut submission = submit(HeldFor::Script);
        if let Command::SubmitJob { spec, .. } = &mut submission {
            let spec = Arc::make_mut(spec);
            spec.time_limit_ms = 600_000;
            let batch = Arc::make_mut(spec.batch.get_or_insert_default());
            (batch.deadline_ms, batch.min_time_ms) = (NOW + left_ms, min_time_ms);
        }
        assert_eq!(submission.since(), berth_types::job_rules::REQUESTS_SINCE);
        let mut state = after(CLUSTER_VERSION, [node(), submission]);
        let expire = Command::ExpireAttempt {
            job: JOB,
            epoch: Epoch(0),
        };
        assert_eq!(run(&mut state.clone(), expire), limit_ms.is_none());
        run(&mut state, make::start(1, &[0]));
        let job = &state.jobs[&JOB];
        assert_eq!(
            job.attempt.as_ref().map(|_| job.spec.time_limit_ms),
            limit_ms
        );
    }
}

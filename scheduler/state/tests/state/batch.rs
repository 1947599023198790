//! Tests batch scripts, steps, signals, deadlines and node reservations.

use std::sync::Arc;

use berth_state::command::{CLUSTER_VERSION, JobCommand};
use berth_state::{Command, State};
use berth_types::cluster_version::{GUARANTEES_SINCE, RELEASE_0_3, REQUESTS_SINCE};
use berth_types::slurm_job::SCRIPT_STEP;
use berth_types::{
    AllocationKind, AnytimeSettings, AttemptPhase, BatchSpec, Epoch, JobChange, JobId, JobUpdate,
    NodeReservation, SecretValue, SignalTarget, StepExit, StepRecord,
};

use crate::environments::{NOW, accept, build_state, commit};
use crate::make;

const JOB: JobId = JobId(1);

/// Named samples for the golden encoding tests.
pub(crate) fn commands() -> [(&'static str, Command); 9] {
    let anytime = AnytimeSettings {
        name: Some("other".into()),
        comment: None,
        priority: Some(-1),
        idle_timeout_ms: None,
    };
    let update = Box::new(JobUpdate {
        anytime: Some(anytime.clone()),
        time_limit_ms: Some(60_000),
        array_limit: Some(3),
        ..JobUpdate::default()
    });
    let signal = JobChange::Signal(10, SignalTarget::Step(2));
    [
        ("SubmitJob.Batch", submit(AllocationKind::Script)),
        ("ChangeJob.BeginStep", begin_step("one", 1)),
        ("ChangeJob.EndStep", end_step("one", 3)),
        ("ChangeJob.Finish", finish()),
        ("ChangeJob.Signal", change_job(signal)),
        ("ChangeJob.Amend", change_job(JobChange::Amend(anytime))),
        ("ChangeJob.Update", change_job(JobChange::Update(update))),
        ("SetWindow", set_reservation(NOW + 1)),
        ("DeleteWindow", Command::DeleteWindow("course".into())),
    ]
}

fn submit(held_for: AllocationKind) -> Command {
    let mut spec = make::job("j", 1);
    spec.tasks.allocation = true;
    spec.batch = Some(Arc::new(BatchSpec {
        held_for,
        payload: SecretValue(vec![7]),
        ..BatchSpec::default()
    }));
    Command::SubmitJob {
        key: make::key(NOW, 1),
        // The hash is fixed, so that new spec fields do not change the golden bytes.
        hash: 211_105_585_299_205_573_118_727_540_601_614_352_392,
        spec: spec.into(),
    }
}

fn change_job(change: JobChange) -> Command {
    Command::ChangeJob(JobCommand {
        job: JOB,
        change,
        user: "ada".into(),
    })
}

fn begin_step(key: &str, epoch: u32) -> Command {
    let step = StepRecord {
        key: key.into(),
        epoch: Epoch(epoch),
        workers: vec![0],
        ..StepRecord::default()
    };
    change_job(JobChange::BeginStep(Box::new(step)))
}

fn end_step(key: &str, code: u32) -> Command {
    let exit = StepExit {
        code,
        ..StepExit::default()
    };
    change_job(JobChange::EndStep(key.into(), exit))
}

fn finish() -> Command {
    change_job(JobChange::Finish(Epoch(1), StepExit::default()))
}

fn set_reservation(until_ms: u64) -> Command {
    Command::SetWindow(Arc::new(NodeReservation {
        name: "course".into(),
        from_ms: NOW,
        until_ms,
        maintenance: true,
        ..NodeReservation::default()
    }))
}

fn register_node() -> Command {
    let mut spec = make::node("n1", 4);
    spec.admission.capabilities.scripts = true;
    make::register(spec, 1)
}

fn started(held_for: AllocationKind) -> State {
    let commands = [register_node(), submit(held_for), make::start(1, &[0])];
    build_state(CLUSTER_VERSION, commands)
}

/// Returns each step's number and exit code.
fn steps(state: &State) -> Vec<(u32, Option<u32>)> {
    state.jobs[&JOB]
        .steps()
        .map(|step| (step.number, step.exit.map(|exit| exit.code)))
        .collect()
}

fn is_stopping(state: &State) -> bool {
    let attempt = state.jobs[&JOB].attempt.as_ref().expect("job is placed");
    matches!(attempt.phase, AttemptPhase::Stopping(_))
}

#[test]
fn batch_commands_require_their_cluster_version() {
    for (name, command) in commands() {
        let since = if name.ends_with("Update") {
            REQUESTS_SINCE
        } else {
            RELEASE_0_3
        };
        assert_eq!(command.min_cluster_version(), since, "{name}");
    }
}

#[test]
fn repeated_step_commands_are_idempotent() {
    let mut state = started(AllocationKind::Script);
    accept(&mut state, begin_step("one", 1));
    accept(&mut state, begin_step("one", 1));
    accept(&mut state, begin_step("two", 1));
    accept(&mut state, end_step("one", 3));
    accept(&mut state, end_step("one", 4));
    // The job is in epoch 1, so a step of epoch 2 is rejected.
    assert!(!commit(&mut state, begin_step("of another attempt", 2)));
    // Step "one" exists once, and keeps its first exit code.
    assert_eq!(
        steps(&state),
        [(SCRIPT_STEP, None), (0, Some(3)), (1, None)]
    );
    assert!(!is_stopping(&state), "a failed step stopped the script");
    // Only the script's own exit ends a batch job.
    assert!(!commit(&mut state, finish()));
}

#[test]
fn step_allocation_ends_with_its_step_and_is_never_requeued() {
    let mut state = started(AllocationKind::Step);
    let requeue = change_job(JobChange::Requeue { hold: false });
    assert!(!commit(&mut state, requeue));

    // The allocation belongs to its first step, so the end of another one does not stop it.
    accept(&mut state, begin_step("own", 1));
    accept(&mut state, begin_step("other", 1));
    accept(&mut state, end_step("other", 0));
    assert!(!is_stopping(&state));

    accept(&mut state, end_step("own", 0));
    assert!(is_stopping(&state));
    assert!(!commit(&mut state, begin_step("late", 1)));
}

#[test]
fn reservation_must_end_after_its_start() {
    let mut state = build_state(CLUSTER_VERSION, []);
    assert!(!commit(&mut state, set_reservation(NOW)));
    accept(&mut state, set_reservation(NOW + 1));
}

#[test]
fn reservation_can_be_deleted_only_once() {
    let mut state = build_state(CLUSTER_VERSION, [set_reservation(NOW + 1)]);
    let delete = || Command::DeleteWindow("course".into());
    accept(&mut state, delete());
    assert!(!commit(&mut state, delete()));
}

#[test]
fn step_timeout_requires_its_cluster_version() {
    let exit = StepExit {
        timed_out: true,
        ..StepExit::from_signal(15)
    };
    let command = change_job(JobChange::EndStep("one".into(), exit));
    assert_eq!(command.min_cluster_version(), GUARANTEES_SINCE);
}

#[test]
fn job_starts_only_if_it_can_meet_its_deadline() {
    // Time until the deadline, shortest time limit, and the limit that a job of ten minutes starts with.
    for (left_ms, min_time_ms, limit_ms) in [
        (900_000, 0, Some(600_000)),
        (300_000, 60_000, Some(300_000)),
        (300_000, 0, None),
        (30_000, 60_000, None),
    ] {
        let mut submission = submit(AllocationKind::Script);
        if let Command::SubmitJob { spec, .. } = &mut submission {
            let spec = Arc::make_mut(spec);
            spec.time_limit_ms = 600_000;
            let batch = Arc::make_mut(spec.batch.get_or_insert_default());
            batch.deadline_ms = NOW + left_ms;
            batch.min_time_ms = min_time_ms;
        }
        assert_eq!(submission.min_cluster_version(), REQUESTS_SINCE);

        let mut state = build_state(CLUSTER_VERSION, [register_node(), submission]);
        // The pending job (epoch 0) can be expired exactly if it cannot start.
        let expire = Command::ExpireAttempt {
            job: JOB,
            epoch: Epoch(0),
        };
        assert_eq!(commit(&mut state.clone(), expire), limit_ms.is_none());
        commit(&mut state, make::start(1, &[0]));
        let job = &state.jobs[&JOB];
        let started_with = job.attempt.is_some().then_some(job.spec.time_limit_ms);
        assert_eq!(started_with, limit_ms);
    }
}

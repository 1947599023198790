//! Loans, and jobs that regroup: plans carried out on a real state, whose invariants the lab checks.

use berth_planner::policy::Backfill;
use berth_state::Command;
use berth_state::command::{RegroupOrder, RegroupStep};
use berth_types::{
    AttemptEnd, Generation, JobId, JobSpec, JobState, QueueChange, Rank, TaskExit, TaskInventory,
    TaskKey,
};

use crate::lab::{self, Lab};

/// Two nodes of two GPUs, and a job of `least` to `most` workers that has been running there for a minute.
fn running(least: u32, most: u32, change: impl FnOnce(&mut JobSpec)) -> (Lab, JobId) {
    let mut lab = Lab::new();
    for name in ["n1", "n2"] {
        lab.add_node(lab::node(name, 2, "a100"));
    }
    let mut spec = lab::job(least, 1_000);
    spec.groups[0].max_workers = most;
    change(&mut spec);
    let job = lab.submit(spec).expect("it is sound");
    round(&mut lab);
    lab.run(job);
    lab.now_ms += 60_000;
    (lab, job)
}

fn regrouping(least: u32, most: u32) -> (Lab, JobId) {
    let (mut lab, job) = running(least, most, |_| ());
    step(&mut lab, job, RegroupStep::Open { survives: true });
    (lab, job)
}

fn round(lab: &mut Lab) {
    let plan = lab.plan(&lab::in_order(&lab.state, Backfill::BehindReservation));
    lab.carry_out(&plan);
}

fn generation(lab: &Lab, job: JobId) -> Generation {
    lab.state.jobs[&job]
        .generation()
        .cloned()
        .unwrap_or_default()
}

fn step(lab: &mut Lab, job: JobId, step: RegroupStep) {
    let (epoch, generation) = (lab.state.jobs[&job].epoch, generation(lab, job).number);
    lab.commit(Command::Regroup(RegroupOrder {
        job,
        epoch,
        generation,
        step,
    }));
}

fn settle(lab: &mut Lab, job: JobId) {
    step(lab, job, RegroupStep::Settle { pause_ms: 100 });
}

fn exit(lab: &mut Lab, job: JobId, rank: u32, code: i32) {
    let attempt = lab.state.jobs[&job].attempt.as_ref().expect("it runs");
    let node = attempt.tasks[rank as usize].placement.node;
    let key = TaskKey {
        job,
        epoch: attempt.epoch,
        rank: Rank(rank),
    };
    let exit = TaskExit {
        code,
        at_ms: lab.now_ms,
        reason: String::new(),
        node_fault: false,
        usage: None,
    };
    let tasks = vec![(key, TaskInventory::Ended(exit))];
    lab.commit(Command::RecordTasks { node, tasks });
}

fn size(lab: &Lab, job: JobId) -> usize {
    lab.state.jobs[&job]
        .attempt
        .as_ref()
        .map_or(0, |attempt| attempt.size())
}

#[test]
fn a_loan_goes_back_as_far_as_it_is_needed_and_is_made_again() {
    let (mut lab, job) = regrouping(2, 4);
    let waiter = lab.submit(lab::job(1, 1_000)).unwrap();
    round(&mut lab);
    assert_eq!(generation(&lab, job).leaving, [Rank(3)]);
    exit(&mut lab, job, 3, 0);
    settle(&mut lab, job);
    round(&mut lab);
    assert_eq!((size(&lab, job), size(&lab, waiter)), (3, 1));
    let large = lab.submit(lab::job(2, 1_000)).unwrap();
    round(&mut lab);
    assert_eq!(
        (size(&lab, job), size(&lab, large)),
        (3, 0),
        "never below two"
    );
    lab.commit(Command::CancelJob {
        job: large,
        user: String::new(),
    });
    lab.end(waiter, 0);
    lab.now_ms += 3_000;
    round(&mut lab);
    assert_eq!(generation(&lab, job).joining, [Rank(4)]);
    assert_eq!(lab.state.jobs[&job].epoch.0, 1);
}

#[test]
fn only_a_job_that_keeps_its_work_gives_gpus_back() {
    for (borrow, state) in [
        (None, JobState::Running),
        (Some(false), JobState::Running),
        (Some(true), JobState::Stopping),
    ] {
        let (mut lab, job) = running(1, 4, |spec| spec.borrow = borrow);
        lab.save(job);
        lab.submit(lab::job(1, 1_000)).unwrap();
        round(&mut lab);
        assert_eq!(lab.state.jobs[&job].state(), JobState::Running);
        lab.save(job);
        assert_eq!(lab.state.jobs[&job].state(), state, "{borrow:?}");
    }
}

#[test]
fn a_loan_counts_for_no_share_and_yields_at_the_limit() {
    let (mut lab, job) = regrouping(1, 3);
    let change = QueueChange {
        limit_milligpu: Some(3_000),
        ..QueueChange::default()
    };
    lab.commit(Command::SetQueue {
        name: "default".into(),
        change,
    });
    assert_eq!(
        lab.state.queues["default"].served_milligpu(lab.now_ms),
        1_000
    );
    let waiter = lab.submit(lab::job(1, 1_000)).unwrap();
    round(&mut lab);
    assert_eq!(size(&lab, job), 2);
    assert!(lab.state.reservations.contains_key(&waiter));
}

#[test]
fn too_few_survivors_wait_for_a_replacement() {
    let (mut lab, job) = regrouping(2, 2);
    exit(&mut lab, job, 0, 137);
    assert_eq!(generation(&lab, job).number, 1);
    round(&mut lab);
    step(&mut lab, job, RegroupStep::Admit(vec![Rank(2)]));
    settle(&mut lab, job);
    let own = generation(&lab, job);
    assert_eq!(
        (own.number, own.members, own.loss),
        (2, vec![Rank(1), Rank(2)], None)
    );
    assert_eq!(lab.state.jobs[&job].restarts, 1);
}

#[test]
fn a_second_death_restarts_the_job_and_is_charged_once() {
    let (mut lab, job) = regrouping(1, 3);
    for (rank, code) in [(1, 7), (0, 1), (2, 143)] {
        exit(&mut lab, job, rank, code);
    }
    let record = &lab.state.jobs[&job];
    assert!(matches!(
        record.past[0].end,
        AttemptEnd::Failed { code: 7, .. }
    ));
    assert_eq!(record.restarts, 1);
}

#[test]
fn a_failure_after_the_loop_is_not_hidden_by_those_that_end_well() {
    let (mut lab, job) = regrouping(1, 2);
    exit(&mut lab, job, 0, 1);
    exit(&mut lab, job, 1, 0);
    assert_eq!(lab.state.jobs[&job].state(), JobState::Pending);
}

#[test]
fn a_newcomer_that_fails_costs_nothing_and_is_the_last() {
    let (mut lab, job) = regrouping(2, 2);
    let (min_workers, max_workers, user) = (2, 4, String::new());
    lab.commit(Command::ScaleJob {
        job,
        group: 0,
        min_workers,
        max_workers,
        user,
    });
    lab.now_ms += 60_000;
    round(&mut lab);
    assert_eq!(size(&lab, job), 4);
    exit(&mut lab, job, 2, 1);
    exit(&mut lab, job, 3, 143);
    lab.now_ms += 60_000;
    round(&mut lab);
    assert_eq!((size(&lab, job), lab.state.jobs[&job].restarts), (2, 0));
}

#[test]
fn only_failed_changes_in_a_row_end_changes_in_place() {
    let (mut lab, job) = regrouping(4, 4);
    let mut shrink = |to: u32, fails: bool| {
        lab.commit(Command::ScaleJob {
            job,
            group: 0,
            min_workers: to,
            max_workers: to,
            user: String::new(),
        });
        round(&mut lab);
        if fails {
            step(&mut lab, job, RegroupStep::GiveUp("late".into()));
            lab.end(job, 143);
            round(&mut lab);
            lab.run(job);
            step(&mut lab, job, RegroupStep::Open { survives: true });
        } else {
            exit(&mut lab, job, to, 0);
            settle(&mut lab, job);
        }
        lab.state.jobs[&job].failed_regroups
    };
    assert_eq!(
        [shrink(3, true), shrink(2, false), shrink(1, true)],
        [1, 0, 1]
    );
}

#[test]
fn a_backfill_reservation_counts_the_gpu_of_a_survivor_once() {
    let (mut lab, job) = regrouping(2, 2);
    exit(&mut lab, job, 0, 137);
    lab.submit(lab::job(6, 500)).expect("it is sound");
    let plan = lab.plan(&lab::in_order(&lab.state, Backfill::BehindReservation));
    let places = plan.reservation.expect("it has to wait").placements;
    let on_node = |node| places.iter().filter(|place| place.node == node).count();
    assert!(
        places.iter().all(|place| on_node(place.node) <= 4),
        "{places:?}"
    );
}

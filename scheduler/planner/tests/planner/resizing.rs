//! Tests of borrowed GPUs and in-place resizing. Plans are applied to a real state, whose invariants the test cluster
//! checks.

use berth_state::Command;
use berth_state::command::{RegroupCommand, RegroupStep};
use berth_types::{
    AttemptEnd, Epoch, Generation, JobId, JobSpec, JobState, QueueChange, Rank, TaskInventory,
    TaskKey,
};

use crate::lab::{self, SIGTERM_EXIT, TestCluster};

const SIGKILL_EXIT: i32 = 137;

/// Returns a cluster of two nodes with two GPUs each, and an elastic job that has run there for a minute.
fn start_elastic_job(
    min_workers: u32,
    max_workers: u32,
    edit: impl FnOnce(&mut JobSpec),
) -> (TestCluster, JobId) {
    let mut cluster = TestCluster::new();
    for name in ["n1", "n2"] {
        cluster.add_node(lab::node(name, 2, "a100"));
    }
    let mut spec = lab::job(min_workers, 1_000);
    spec.groups[0].max_workers = max_workers;
    edit(&mut spec);
    let job = cluster.submit(spec).expect("a valid job");
    run_round(&mut cluster);
    cluster.report_running(job);
    cluster.now_ms += 60_000;
    (cluster, job)
}

/// Like [`start_elastic_job`], for a job that resizes in place and survives the loss of a worker.
fn start_regrouping_job(min_workers: u32, max_workers: u32) -> (TestCluster, JobId) {
    let (mut cluster, job) = start_elastic_job(min_workers, max_workers, |_| ());
    regroup(&mut cluster, job, RegroupStep::Open { survives: true });
    (cluster, job)
}

fn run_round(cluster: &mut TestCluster) {
    let plan = cluster.plan_all();
    cluster.apply_plan(&plan);
}

fn generation(cluster: &TestCluster, job: JobId) -> Generation {
    cluster.state.jobs[&job]
        .generation()
        .cloned()
        .unwrap_or_default()
}

fn regroup(cluster: &mut TestCluster, job: JobId, step: RegroupStep) {
    let epoch = cluster.state.jobs[&job].epoch;
    let generation = generation(cluster, job).number;
    cluster.commit(Command::Regroup(RegroupCommand {
        job,
        epoch,
        generation,
        step,
    }));
}

fn finish_regroup(cluster: &mut TestCluster, job: JobId) {
    regroup(cluster, job, RegroupStep::Settle { pause_ms: 100 });
}

fn exit_task(cluster: &mut TestCluster, job: JobId, rank: u32, code: i32) {
    let attempt = cluster.state.jobs[&job]
        .attempt
        .as_ref()
        .expect("the job is running");
    let node = attempt.tasks[rank as usize].placement.node;
    let key = TaskKey {
        job,
        epoch: attempt.epoch,
        rank: Rank(rank),
    };
    let exit = lab::exit(code, cluster.now_ms);
    let tasks = vec![(key, TaskInventory::Ended(exit))];
    cluster.commit(Command::RecordTasks { node, tasks });
}

fn worker_count(cluster: &TestCluster, job: JobId) -> usize {
    cluster.state.jobs[&job]
        .attempt
        .as_ref()
        .map_or(0, |attempt| attempt.size())
}

#[test]
fn borrowed_gpus_are_reclaimed_as_needed_and_lent_again() {
    let (mut cluster, job) = start_regrouping_job(2, 4);
    // A pending job takes the GPU of the last of the four workers.
    let pending = cluster.submit(lab::job(1, 1_000)).unwrap();
    run_round(&mut cluster);
    assert_eq!(generation(&cluster, job).leaving, [Rank(3)]);
    exit_task(&mut cluster, job, 3, 0);
    finish_regroup(&mut cluster, job);
    run_round(&mut cluster);
    assert_eq!(worker_count(&cluster, job), 3);
    assert_eq!(worker_count(&cluster, pending), 1);

    // Freeing two more GPUs would take the job below its minimum size.
    let large = cluster.submit(lab::job(2, 1_000)).unwrap();
    run_round(&mut cluster);
    assert_eq!(worker_count(&cluster, job), 3);
    assert_eq!(worker_count(&cluster, large), 0);

    // Once the GPU is idle and `IN_PLACE_MIN_RUN_MS` has passed, a worker with a new rank joins without a restart.
    cluster.commit(Command::CancelJob {
        job: large,
        user: String::new(),
    });
    cluster.report_exit(pending, 0);
    cluster.now_ms += 3_000;
    run_round(&mut cluster);
    assert_eq!(generation(&cluster, job).joining, [Rank(4)]);
    assert_eq!(cluster.state.jobs[&job].epoch, Epoch(1));
}

#[test]
fn job_restarts_to_gain_gpus_that_its_workers_cannot_open() {
    // Columns: the GPUs of each node, whether nodes hide GPUs, whether the job grows in place.
    for (nodes, hides_gpus, is_in_place) in [
        (&[2][..], true, false),
        (&[2], false, true),
        (&[1, 1], true, true),
    ] {
        let mut cluster = TestCluster::new();
        for (name, gpus) in ["n1", "n2"].into_iter().zip(nodes) {
            let mut node = lab::node(name, *gpus, "a100");
            node.hides_gpus = hides_gpus;
            cluster.add_node(node);
        }
        let other = cluster.submit(lab::job(1, 1_000)).unwrap();
        run_round(&mut cluster);
        cluster.report_running(other);
        let mut spec = lab::job(1, 1_000);
        spec.groups[0].max_workers = 2;
        let job = cluster.submit(spec).unwrap();
        run_round(&mut cluster);
        cluster.report_running(job);
        regroup(&mut cluster, job, RegroupStep::Open { survives: true });
        cluster.report_exit(other, 0);

        // A restart has to wait for longer than a change in place.
        cluster.now_ms += 9_000;
        assert!(is_in_place || cluster.plan_all().bundles.is_empty());
        cluster.now_ms += 600_000;
        run_round(&mut cluster);
        assert_eq!(
            generation(&cluster, job).joining.len(),
            usize::from(is_in_place)
        );
        cluster.report_checkpoint(job);
        assert_eq!(
            cluster.state.jobs[&job].state() == JobState::Running,
            is_in_place
        );
    }
}

#[test]
fn only_borrowing_job_returns_gpus_at_checkpoint() {
    for (borrow, state) in [
        (None, JobState::Running),
        (Some(false), JobState::Running),
        (Some(true), JobState::Stopping),
    ] {
        let (mut cluster, job) = start_elastic_job(1, 4, |spec| spec.borrow = borrow);
        cluster.report_checkpoint(job);
        cluster.submit(lab::job(1, 1_000)).unwrap();
        run_round(&mut cluster);
        // Even a borrower runs on until its next checkpoint.
        assert_eq!(cluster.state.jobs[&job].state(), JobState::Running);
        cluster.report_checkpoint(job);
        assert_eq!(cluster.state.jobs[&job].state(), state, "{borrow:?}");
    }
}

#[test]
fn borrowed_gpus_are_exempt_from_fair_share_and_yield_at_limit() {
    let (mut cluster, job) = start_regrouping_job(1, 3);
    let change = QueueChange {
        limit_milligpu: Some(3_000),
        ..QueueChange::default()
    };
    cluster.set_queue("default", change);
    let queue = &cluster.state.queues["default"];
    // Two of the job's three GPUs are borrowed.
    assert_eq!(queue.fair_share_milligpu(cluster.now_ms), 1_000);

    // The cluster has a free GPU, but the queue is at its limit.
    let pending = cluster.submit(lab::job(1, 1_000)).unwrap();
    run_round(&mut cluster);
    assert_eq!(worker_count(&cluster, job), 2);
    assert!(cluster.state.nominations.contains_key(&pending));
}

#[test]
fn too_few_survivors_wait_for_a_replacement() {
    let (mut cluster, job) = start_regrouping_job(2, 2);
    exit_task(&mut cluster, job, 0, SIGKILL_EXIT);
    assert_eq!(generation(&cluster, job).number, 1);
    run_round(&mut cluster);
    regroup(&mut cluster, job, RegroupStep::Admit(vec![Rank(2)]));
    finish_regroup(&mut cluster, job);
    let current = generation(&cluster, job);
    assert_eq!(current.number, 2);
    assert_eq!(current.members, [Rank(1), Rank(2)]);
    assert_eq!(current.loss, None);
    assert_eq!(cluster.state.jobs[&job].restarts, 1);
}

#[test]
fn second_worker_failure_restarts_job_and_counts_once() {
    let (mut cluster, job) = start_regrouping_job(1, 3);
    // The job survives the first failure but not the second, and its last worker is stopped. The first is reported.
    for (rank, code) in [(1, 7), (0, 1), (2, SIGTERM_EXIT)] {
        exit_task(&mut cluster, job, rank, code);
    }
    let record = &cluster.state.jobs[&job];
    assert!(matches!(
        record.past[0].end,
        AttemptEnd::Failed { code: 7, .. }
    ));
    assert_eq!(record.restarts, 1);
}

#[test]
fn late_failure_is_not_hidden_by_successful_workers() {
    let (mut cluster, job) = start_regrouping_job(1, 2);
    exit_task(&mut cluster, job, 0, 1);
    exit_task(&mut cluster, job, 1, 0);
    assert_eq!(cluster.state.jobs[&job].state(), JobState::Pending);
}

#[test]
fn failed_joining_worker_costs_no_restart_and_stops_growth() {
    let (mut cluster, job) = start_regrouping_job(2, 2);
    cluster.scale_job(job, 2, 4);
    cluster.now_ms += 60_000;
    run_round(&mut cluster);
    assert_eq!(worker_count(&cluster, job), 4);
    // One of the two joining workers fails, and the other is stopped.
    exit_task(&mut cluster, job, 2, 1);
    exit_task(&mut cluster, job, 3, SIGTERM_EXIT);
    cluster.now_ms += 60_000;
    run_round(&mut cluster);
    assert_eq!(worker_count(&cluster, job), 2);
    assert_eq!(cluster.state.jobs[&job].restarts, 0);
}

/// The lost cluster may have started rank 2 of the first attempt after the backup.
#[test]
fn restored_attempt_gets_no_new_ranks() {
    for opens_before_backup in [true, false] {
        let (mut cluster, job) = start_elastic_job(2, 2, |_| ());
        if opens_before_backup {
            regroup(&mut cluster, job, RegroupStep::Open { survives: true });
        }
        cluster.state.restore(1_000);
        if !opens_before_backup {
            regroup(&mut cluster, job, RegroupStep::Open { survives: true });
        }
        assert!(generation(&cluster, job).refuses_newcomers);

        exit_task(&mut cluster, job, 1, SIGKILL_EXIT);
        run_round(&mut cluster);
        assert!(generation(&cluster, job).joining.is_empty());
        assert_eq!(cluster.state.jobs[&job].state(), JobState::Stopping);
    }
}

#[test]
fn only_consecutive_regroup_failures_are_counted() {
    let (mut cluster, job) = start_regrouping_job(4, 4);
    for (workers, fails, failure_count) in [(3, true, 1), (2, false, 0), (1, true, 1)] {
        cluster.scale_job(job, workers, workers);
        run_round(&mut cluster);
        if fails {
            regroup(&mut cluster, job, RegroupStep::GiveUp("late".into()));
            cluster.report_exit(job, SIGTERM_EXIT);
            run_round(&mut cluster);
            cluster.report_running(job);
            regroup(&mut cluster, job, RegroupStep::Open { survives: true });
        } else {
            let leaving_rank = workers;
            exit_task(&mut cluster, job, leaving_rank, 0);
            finish_regroup(&mut cluster, job);
        }
        assert_eq!(cluster.state.jobs[&job].failed_regroups, failure_count);
    }
}

#[test]
fn backfill_reservation_counts_surviving_worker_once() {
    let (mut cluster, job) = start_regrouping_job(2, 2);
    exit_task(&mut cluster, job, 0, SIGKILL_EXIT);
    cluster.submit(lab::job(6, 500)).unwrap();
    let tasks = cluster.plan_all().reservation.unwrap().placements;
    // A node's two GPUs hold four half-GPU workers.
    let on_node = |node| tasks.iter().filter(|task| task.node == node).count();
    assert!(
        tasks.iter().all(|task| on_node(task.node) <= 4),
        "{tasks:?}"
    );
}

//! Tests that automatic resizes and warm starts change no job's outcome and lose no work.
//!
//! A failure is "charged" if it counts against the job's `max_restarts`.

use berth_state::apply::CommandResult;
use berth_state::{Command, Node, outcome_class};
use berth_types::{
    CheckpointWatch, FinalOutcome, JobId, JobSpec, NodeSpec, TaskExit, TaskInventory,
};

use super::{HOUR, MINUTE, PolicyHarness, SETTLE_MS, policies};

/// Short enough that a checkpoint just reported still counts as fresh.
const MOMENT_MS: u64 = 100;

/// Lets the job grow to four workers on idle GPUs, and watches for its checkpoint file.
fn enable_borrowing(spec: &mut JobSpec) {
    spec.groups[0].max_workers = 4;
    spec.borrow = Some(true);
    let watch = CheckpointWatch {
        pattern: "model.pt".to_owned(),
        complete: String::new(),
    };
    spec.checkpoint.watch = Some(watch.into());
}

/// Sets up a checkpointed job with one worker, beside three GPUs that have just become idle.
fn job_beside_idle_gpus(
    policy: &str,
    configure: impl FnOnce(&mut JobSpec),
) -> (PolicyHarness, JobId) {
    let mut harness = PolicyHarness::new(policy, &[4]);
    let other = harness.start(3, |_| {});
    let job = harness.start(1, configure);
    harness.cluster.report_checkpoint(job);
    harness.cluster.now_ms += SETTLE_MS;
    harness.cluster.report_exit(other, 0);
    (harness, job)
}

/// Lets a checkpoint request time out. From then on, the job is known to checkpoint only on its own schedule.
fn miss_checkpoint_request(harness: &mut PolicyHarness, job: JobId) {
    harness.round();
    let epoch = harness.cluster.state.jobs[&job].epoch;
    harness.commit(Command::WithdrawEviction { job, epoch });
}

fn failed_jobs(harness: &PolicyHarness) -> u64 {
    harness.cluster.state.finished_by_class[outcome_class(FinalOutcome::Failed { code: 1 })]
}

#[test]
fn worker_range_without_borrow_never_resizes() {
    for policy in policies() {
        let (mut harness, job) =
            job_beside_idle_gpus(policy, |spec| spec.groups[0].max_workers = 4);
        harness.advance(HOUR);
        assert!(harness.is_undisturbed(job));
        // Even a restart keeps the size.
        harness.cluster.report_exit(job, 1);
        harness.advance(HOUR);
        assert_eq!(harness.worker_count(job), 1);
    }
}

#[test]
fn self_checkpointing_job_resizes_right_after_a_checkpoint() {
    for policy in ["learned", "fifo"] {
        let (mut harness, job) = job_beside_idle_gpus(policy, enable_borrowing);
        miss_checkpoint_request(&mut harness, job);
        harness.advance(HOUR);
        assert!(harness.is_undisturbed(job) && harness.cluster.state.nominations.is_empty());
        harness.cluster.report_checkpoint(job);
        harness.advance(MOMENT_MS);
        assert_eq!(harness.worker_count(job), 4);

        // Shrinking for another job also waits for a checkpoint.
        let waiting = harness.submit(2, |_| {});
        harness.advance(HOUR);
        assert_eq!(harness.worker_count(job), 4);
        harness.cluster.report_checkpoint(job);
        harness.advance(MOMENT_MS);
        assert!(harness.is_running(waiting) && harness.is_running(job));
    }
}

#[test]
fn resize_plan_long_after_the_checkpoint_is_rejected() {
    let (mut harness, job) = job_beside_idle_gpus("fifo", enable_borrowing);
    miss_checkpoint_request(&mut harness, job);
    harness.cluster.report_checkpoint(job);
    let bundles = harness.cluster.plan(&Default::default()).bundles;
    harness.cluster.now_ms += MINUTE;
    let result = harness
        .cluster
        .commit(Command::ApplyPlan { plan: 1, bundles });
    assert!(matches!(result, CommandResult::Bundles(results) if results[0].is_err()));
    assert!(harness.is_undisturbed(job));
}

#[test]
fn borrowers_return_gpus_at_their_own_checkpoints() {
    let mut harness = PolicyHarness::new("fifo", &[8]);
    let borrowers = [(); 2].map(|()| {
        harness.start(1, |spec| {
            enable_borrowing(spec);
            // Without a grace period, the job is never asked to checkpoint.
            spec.checkpoint.grace_ms = Some(0);
        })
    });
    let waiting = harness.submit(6, |_| {});
    for job in borrowers {
        harness.advance(HOUR);
        assert_eq!(harness.worker_count(job), 4);
        harness.cluster.report_checkpoint(job);
        harness.advance(MOMENT_MS);
    }
    assert!(harness.is_running(waiting));
}

#[test]
fn job_that_finishes_during_a_checkpoint_request_completes() {
    let (mut harness, job) = job_beside_idle_gpus("learned", enable_borrowing);
    assert_eq!(harness.round().stats.evictions, 1);
    harness.cluster.report_exit(job, 0);
    // Completed, failed, cancelled, timed out. The other completed job is the one that freed the GPUs.
    assert_eq!(harness.cluster.state.finished_by_class, [2, 0, 0, 0]);
}

#[test]
fn exit_after_a_late_checkpoint_requeues_the_job() {
    let (mut harness, job) = job_beside_idle_gpus("learned", |spec| {
        enable_borrowing(spec);
        spec.checkpoint.watch = None;
    });
    miss_checkpoint_request(&mut harness, job);
    harness.cluster.report_checkpoint(job);
    harness.cluster.report_exit(job, 0);
    assert!(harness.cluster.state.jobs[&job].is_pending());
}

#[test]
fn failure_after_borrowing_is_not_charged_and_restores_the_size() {
    let (mut harness, job) = job_beside_idle_gpus("learned", |spec| {
        enable_borrowing(spec);
        spec.restart.max_restarts = 0;
    });
    harness.advance(MINUTE);
    assert_eq!(harness.worker_count(job), 4);
    harness.cluster.report_exit(job, 1);
    for _ in 0..2 {
        harness.advance(HOUR);
        assert_eq!(harness.worker_count(job), 1);
    }
    harness.cluster.report_exit(job, 1);
    assert_eq!(failed_jobs(&harness), 1, "the second failure is charged");
}

#[test]
fn job_runs_only_at_its_listed_sizes() {
    for policy in ["learned", "fifo"] {
        let (mut harness, job) = job_beside_idle_gpus(policy, |spec| {
            enable_borrowing(spec);
            spec.groups[0].sizes = vec![1, 2, 4];
        });
        harness.advance(MINUTE);
        assert_eq!(harness.worker_count(job), 4);
        // Three GPUs remain, but 3 is not a listed size.
        harness.start(1, |_| {});
        harness.advance(HOUR);
        assert_eq!(harness.worker_count(job), 2);
        let CommandResult::Rejected(reason) = harness.scale(job, 3) else {
            panic!("an unlisted size was accepted");
        };
        assert!(reason.to_string().contains("does not list 3 workers"));
    }
}

#[test]
fn failure_during_a_checkpoint_request_is_not_charged() {
    let (mut harness, job) = job_beside_idle_gpus("learned", enable_borrowing);
    assert_eq!(harness.round().stats.evictions, 1);
    harness.cluster.report_exit(job, 1);
    let record = &harness.cluster.state.jobs[&job];
    assert!(record.is_pending() && record.restarts == 0);
}

#[test]
fn checkpoint_already_in_progress_does_not_satisfy_a_request() {
    let (mut harness, job) = job_beside_idle_gpus("fifo", enable_borrowing);
    harness.round();
    let mut record = harness.cluster.state.jobs[&job].checkpoints[0].clone();
    record.step += 1;
    harness.cluster.commit(Command::RecordCheckpoint {
        job,
        record,
        trains_on: true,
    });
    assert!(harness.is_undisturbed(job));
    assert!(harness.cluster.state.jobs[&job].is_checkpoint_requested());
    harness.cluster.report_checkpoint(job);
    assert!(harness.cluster.state.jobs[&job].was_stopped_at_checkpoint());
}

#[test]
fn standbys_are_opt_in_on_real_gpus_and_disabled_by_one_uncharged_failure() {
    let mut harness = PolicyHarness::new("fifo", &[4]);
    // A standby is a process that imports a job's libraries in advance, for a warm start.
    let [plain, job] = [None, Some(true)].map(|standby| {
        harness.start(2, |spec| {
            spec.restart.standby = standby;
            spec.restart.max_restarts = 0;
        })
    });
    let state = &harness.cluster.state;
    let mut node = Node::clone(state.nodes.values().next().unwrap());
    for simulated_gpus in [false, true] {
        let mut spec = NodeSpec::clone(&node.spec);
        spec.simulated_gpus = simulated_gpus;
        node.spec = spec.into();
        assert_eq!(state.jobs[&plain].may_start_warm(&node), simulated_gpus);
        assert!(state.jobs[&job].may_start_warm(&node));
    }

    // The first failed warm start disables standbys. Only the second fails the job.
    let failed = |_| {
        TaskInventory::Ended(TaskExit {
            reason: TaskExit::WARM_START.to_owned(),
            ..berth_fixtures::exit(1, 0)
        })
    };
    harness.cluster.report_tasks(job, failed);
    harness.advance(MINUTE);
    assert!(harness.is_running(job) && !harness.cluster.state.jobs[&job].may_start_warm(&node));
    harness.cluster.report_tasks(job, failed);
    assert_eq!(failed_jobs(&harness), 1);
}

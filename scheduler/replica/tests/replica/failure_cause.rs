//! Tests of which rank is blamed for a gang's failure when the nodes' clocks disagree.

use berth_types::{AttemptEnd, Rank, TaskExit, TaskInventory};

use crate::cluster::{ReplicaCluster, gang, running, task_key};

const SIGKILL_CODE: i32 = 137;
const SIGTERM_CODE: i32 = 143;
const NEVER_STARTED_CODE: i32 = -1;

/// Fails rank 1, then reports the given exit for rank 0 with an earlier timestamp. Returns the rank that is blamed.
fn blamed_rank(code: i32, reason: &str) -> Rank {
    let mut cluster = ReplicaCluster::new(1);
    cluster.add_node(1);
    let job = cluster.submit(gang(2));
    if code != NEVER_STARTED_CODE {
        cluster.report(1, task_key(job, 1, 0), running());
    }
    cluster.report(1, task_key(job, 1, 1), running());
    cluster.run(2_000);
    let mut report_exit = |rank: u32, code: i32, reason: &str, behind_ms: u64| {
        let exit = TaskExit {
            reason: reason.into(),
            ..berth_fixtures::exit(code, cluster.now_ms - behind_ms)
        };
        cluster.report(1, task_key(job, 1, rank), TaskInventory::Ended(exit));
    };
    report_exit(1, 1, "", 0);
    report_exit(0, code, reason, 1_000);
    match &cluster.job(job).past[0].end {
        AttemptEnd::Failed { rank, .. } => *rank,
        other => panic!("{other:?}"),
    }
}

#[test]
fn earliest_exit_is_blamed_unless_scheduler_stopped_that_rank() {
    assert_eq!(blamed_rank(SIGKILL_CODE, ""), Rank(0));
    assert_eq!(blamed_rank(SIGKILL_CODE, TaskExit::STOPPED), Rank(1));
}

#[test]
fn rank_stopped_before_start_is_not_blamed() {
    let reason = format!("never started: {}", TaskExit::STOPPED);
    assert_eq!(blamed_rank(NEVER_STARTED_CODE, &reason), Rank(1));
}

/// An agent that restarts forgets that it sent the signal, so the exit has no reason.
#[test]
fn rank_is_not_blamed_for_sigterm_forgotten_by_restarted_agent() {
    assert_eq!(blamed_rank(SIGTERM_CODE, ""), Rank(1));
}

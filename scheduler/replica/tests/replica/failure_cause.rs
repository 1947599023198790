//! Which rank a gang's failure is attributed to when nodes' clocks disagree.

use berth_types::{AttemptEnd, Rank, TaskExit, TaskInventory};

use crate::cluster::{Cluster, gang, key, running};

/// Rank 1 fails. Then rank 0 reports this exit, with an earlier time stamp.
fn blamed_rank(has_started: bool, code: i32, reason: &str) -> Rank {
    let mut cluster = Cluster::new(1);
    cluster.connect(1, "n1", 7, Vec::new());
    let job = cluster.submit(cluster.leader(), gang(2));
    if has_started {
        cluster.report(1, key(job, 1, 0), running());
    }
    cluster.report(1, key(job, 1, 1), running());
    cluster.run(2_000);
    for (rank, code, reason, behind_ms) in [(1, 1, "", 0), (0, code, reason, 1_000)] {
        let exit = TaskExit {
            code,
            at_ms: cluster.now_ms - behind_ms,
            reason: reason.into(),
            node_fault: false,
            usage: None,
        };
        cluster.report(1, key(job, 1, rank), TaskInventory::Ended(exit));
    }
    match &cluster.job(job).past[0].end {
        AttemptEnd::Failed { rank, .. } => *rank,
        other => panic!("{other:?}"),
    }
}

#[test]
fn an_earlier_exit_is_the_cause_unless_the_scheduler_stopped_that_rank() {
    assert_eq!(blamed_rank(true, 137, ""), Rank(0));
    assert_eq!(blamed_rank(true, 137, TaskExit::STOPPED), Rank(1));
}

#[test]
fn a_rank_that_was_stopped_before_its_start_is_not_the_cause() {
    let reason = format!("never started: {}", TaskExit::STOPPED);
    assert_eq!(blamed_rank(false, -1, &reason), Rank(1));
}

#[test]
fn a_rank_whose_restarted_agent_has_forgotten_the_sigterm_is_not_the_cause() {
    assert_eq!(blamed_rank(true, 143, ""), Rank(1));
}

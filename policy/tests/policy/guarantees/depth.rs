//! Tests of very long queues. On a large cluster, most rounds are quick passes over the head of the queue, and only a
//! periodic full pass examines all of it.

use super::order::user_job;
use super::{HOUR, MINUTE, PolicyHarness};

/// As in the planner: a quick pass ends after this many consecutive jobs fail to start.
const QUEUE_DEPTH: usize = 100;
/// As in the planner.
const FULL_PASS_INTERVAL_MS: u64 = 400;
/// Exceeds `rank_cache::MIN_GROUPS` (1,024), from which `learned` no longer ranks every request in each round.
const WAITING_USERS: usize = 1_100;

/// One of two GPUs is busy for hours, and every user waits for both.
fn long_queue(policy: &str) -> PolicyHarness {
    let mut harness = PolicyHarness::new(policy, &[2]);
    harness.planner = crate::large_cluster_planner().audited(true);
    harness.start(1, |spec| spec.time_limit_ms = 5 * HOUR);
    for user in 0..WAITING_USERS {
        harness.submit(2, user_job(&format!("user{user}"), HOUR));
    }
    harness.advance(1_000);
    harness
}

#[test]
fn job_beyond_the_queue_depth_backfills_in_the_next_full_pass() {
    let mut harness = long_queue("fifo");
    let short = harness.submit(1, user_job("late", MINUTE));
    let quick = harness.round();
    assert_eq!(quick.stats.examined, QUEUE_DEPTH);
    let full_pass_ms = harness.cluster.now_ms + FULL_PASS_INTERVAL_MS;
    assert_eq!(quick.wake_ms, Some(full_pass_ms));
    harness.advance(FULL_PASS_INTERVAL_MS);
    assert!(harness.is_running(short));
}

#[test]
fn higher_priority_preempts_in_a_quick_pass() {
    let mut harness = long_queue("learned");
    let urgent = harness.submit(2, |spec| spec.priority = 1);
    harness.schedule_now();
    assert!(harness.is_running(urgent));
}

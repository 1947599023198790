//! Queues with more users than a quick pass looks at, and more requests than the policy ranks in each round.

use berth_planner::Planner;

use super::order::user_job;
use super::{HOUR, MINUTE, PolicyHarness};

/// One of two GPUs is busy for hours, and each of 1,100 users waits for both.
fn long_queue(policy: &str) -> PolicyHarness {
    let mut harness = PolicyHarness::new(policy, &[2]);
    harness.planner = Planner::with_background_passes(0).audited(true);
    harness.start(1, |spec| spec.time_limit_ms = 5 * HOUR);
    for user in 0..1_100 {
        harness.submit(2, user_job(&format!("user{user}"), HOUR));
    }
    harness.advance(1_000);
    harness
}

#[test]
fn job_beyond_the_queue_depth_backfills_in_the_next_full_pass() {
    const QUEUE_DEPTH: usize = 100;
    const PASS_DELAY_MS: u64 = 400;
    let mut harness = long_queue("fifo");
    let short = harness.submit(1, user_job("late", MINUTE));
    let quick = harness.round();
    assert_eq!(quick.stats.examined, QUEUE_DEPTH);
    assert_eq!(quick.wake_ms, Some(harness.cluster.now_ms + PASS_DELAY_MS));
    harness.advance(PASS_DELAY_MS);
    assert!(harness.is_running(short));
}

#[test]
fn higher_priority_preempts_in_a_quick_pass() {
    let mut harness = long_queue("learned");
    let urgent = harness.submit(2, |spec| spec.priority = 1);
    harness.advance(0);
    assert!(harness.is_running(urgent));
}

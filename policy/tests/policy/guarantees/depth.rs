//! Queues with more users than a quick pass looks at, and more requests than the policy ranks in each round.

use berth_planner::Planner;

use super::order::of;
use super::{HOUR, MINUTE, Site};

/// One of two GPUs is busy for hours, and each of 1,100 users waits for both.
fn long_queue(policy: &str) -> Site {
    let mut site = Site::new(policy, &[2]);
    site.planner = Planner::with_reviews(0).audited(true);
    site.start(1, |spec| spec.time_limit_ms = 5 * HOUR);
    for user in 0..1_100 {
        site.submit(2, of(&format!("user{user}"), HOUR));
    }
    site.pass(1_000);
    site
}

#[test]
fn job_beyond_the_queue_depth_backfills_in_the_full_pass_that_a_quick_one_asks_for() {
    let mut site = long_queue("fifo");
    let short = site.submit(1, of("late", MINUTE));
    let quick = site.round();
    assert_eq!(
        (quick.stats.looked_at, quick.wake_ms),
        (100, Some(site.lab.now_ms + 400))
    );
    site.pass(400);
    assert!(site.runs(short));
}

#[test]
fn higher_priority_preempts_in_a_quick_pass() {
    let mut site = long_queue("learned");
    let urgent = site.submit(2, |spec| spec.priority = 1);
    site.pass(0);
    assert!(site.runs(urgent));
}

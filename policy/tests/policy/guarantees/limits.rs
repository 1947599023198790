//! Tests of queue and user limits: a waiting job reserves all that it needs of nodes and limits, and no more. Also
//! covers fair share between queues.

use berth_types::{JobSpec, QueueChange};

use super::order::without_preemption;
use super::{HOUR, MINUTE};

const POLICIES: [&str; 2] = ["learned", "fifo"];

fn on_node(node: &str, priority: i32) -> impl Fn(&mut JobSpec) {
    move |spec| {
        spec.groups[0].nodes = vec![node.to_owned()];
        spec.priority = priority;
    }
}

#[test]
fn last_job_slot_of_a_user_is_held_for_the_higher_priority() {
    for policy in POLICIES {
        let mut harness = without_preemption(policy, &[1, 1]);
        harness.set_queue("default", |queue| queue.user_limit_jobs = Some(1));
        let first = harness.start(1, |spec| {
            on_node("n0", 0)(spec);
            spec.user = "other".into();
        });
        let urgent = harness.submit(1, on_node("n0", 9));
        // This job fits on n1, but would take the user's only job slot.
        harness.submit(1, |_| {});
        harness.advance(MINUTE);
        harness.cluster.report_exit(first, 0);
        harness.advance(MINUTE);
        assert!(harness.is_running(urgent));
    }
}

#[test]
fn only_short_jobs_backfill_past_a_job_blocked_by_a_limit() {
    let limits: [fn(&mut QueueChange); 2] = [
        |queue| queue.user_limit_milligpu = Some(4_000),
        |queue| queue.limit_milligpu = Some(4_000),
    ];
    for policy in POLICIES {
        for limit in limits {
            let mut harness = without_preemption(policy, &[4]);
            harness.set_queue("default", limit);
            harness.start(1, |spec| spec.time_limit_ms = 10 * HOUR);
            harness.submit(4, |spec| spec.priority = 9);
            let long = harness.submit(1, |spec| spec.user = "other".into());
            // These end long before the first job does, so they cannot delay the blocked one.
            for _ in 0..2 {
                harness.start(1, |spec| spec.time_limit_ms = HOUR);
            }
            assert!(!harness.is_running(long));
        }
    }
}

#[test]
fn sweep_reserves_no_more_than_can_run_at_once() {
    for policy in POLICIES {
        let mut harness = without_preemption(policy, &[2, 2]);
        harness.set_queue("default", |queue| queue.limit_milligpu = Some(6_000));
        harness.start(1, |spec| {
            on_node("n0", 0)(spec);
            spec.time_limit_ms = 10 * HOUR;
        });
        for _ in 0..50 {
            harness.submit(2, on_node("n0", 9));
        }
        // Only one of the 50 can run at a time, so the limit still has room for these, which `start` asserts.
        harness.start(2, on_node("n1", 0));
        harness.start(1, |spec| spec.time_limit_ms = HOUR);
    }
}

#[test]
fn scale_up_takes_no_reserved_capacity() {
    for policy in POLICIES {
        let mut harness = without_preemption(policy, &[4]);
        let first = harness.start(2, |_| {});
        let job = harness.start(1, |_| {});
        let urgent = harness.submit(3, |spec| spec.priority = 9);
        harness.scale(job, 2);
        harness.advance(MINUTE);
        harness.cluster.report_exit(first, 0);
        harness.advance(MINUTE);
        assert!(harness.is_running(urgent));
        harness.cluster.report_exit(urgent, 0);
        harness.advance(MINUTE);
        assert_eq!(harness.worker_count(job), 2);
    }
}

#[test]
fn later_jobs_consume_a_limit_only_until_the_maximum_delay() {
    for policy in POLICIES {
        let mut harness = without_preemption(policy, &[2, 2]);
        harness.set_queue("default", |queue| queue.limit_milligpu = Some(2_000));
        let first = harness.start(1, on_node("n1", 0));
        let large = harness.submit(2, on_node("n0", 0));
        let second = harness.start(1, on_node("n1", 0));
        // After the default maximum delay, no further job may overtake the large one.
        harness.advance(2 * HOUR);
        harness.submit(1, on_node("n1", 0));
        for job in [first, second] {
            harness.cluster.report_exit(job, 0);
            harness.advance(MINUTE);
        }
        assert!(harness.is_running(large));
    }
}

#[test]
fn unreserved_part_of_a_node_stays_usable() {
    for policy in POLICIES {
        let mut harness = without_preemption(policy, &[8]);
        harness.set_queue("default", |queue| queue.user_limit_milligpu = Some(4_000));
        let first = harness.start(2, |spec| spec.time_limit_ms = 10 * HOUR);
        let urgent = harness.submit(4, |spec| spec.priority = 9);
        // The urgent job waits for its user's limit. Two more GPUs can be spared, but not another three.
        harness.start(2, |spec| spec.user = "other".into());
        harness.submit(3, |spec| spec.user = "third".into());
        harness.advance(MINUTE);
        harness.cluster.report_exit(first, 0);
        harness.advance(MINUTE);
        assert!(harness.is_running(urgent));
    }
}

#[test]
fn fair_share_between_queues_counts_the_first_minutes_of_usage() {
    for policy in POLICIES {
        let mut harness = without_preemption(policy, &[1]);
        for name in ["a", "b"] {
            harness.set_queue(name, |queue| queue.weight = Some(1));
        }
        let first = harness.start(1, |spec| spec.queue = "a".into());
        harness.submit(1, |spec| spec.queue = "a".into());
        let next = harness.submit(1, |spec| spec.queue = "b".into());
        harness.cluster.now_ms += MINUTE;
        harness.cluster.report_exit(first, 0);
        harness.schedule_now();
        assert!(harness.is_running(next));
    }
}

//! What is reserved for a higher priority: all that it needs, and no more.

use berth_state::Command;
use berth_types::{JobSpec, QueueChange};

use super::order::site;
use super::{HOUR, MINUTE};

const POLICIES: [&str; 2] = ["learned", "fifo"];

fn on(node: &str, priority: i32) -> impl Fn(&mut JobSpec) {
    move |spec| (spec.groups[0].nodes, spec.priority) = (vec![node.to_owned()], priority)
}

#[test]
fn a_users_last_job_slot_is_kept() {
    for policy in POLICIES {
        let mut site = site(policy, &[1, 1]);
        site.set_queue("default", |queue| queue.user_limit_jobs = Some(1));
        let first = site.start(1, |spec| {
            on("n0", 0)(spec);
            spec.user = "other".into();
        });
        let urgent = site.submit(1, on("n0", 9));
        site.submit(1, |_| {});
        site.pass(MINUTE);
        site.lab.end(first, 0);
        site.pass(MINUTE);
        assert!(site.runs(urgent));
    }
}

#[test]
fn only_short_jobs_backfill_while_it_waits_for_a_limit() {
    let limits: [fn(&mut QueueChange); 2] = [
        |queue| queue.user_limit_milligpu = Some(4_000),
        |queue| queue.limit_milligpu = Some(4_000),
    ];
    for policy in POLICIES {
        for limit in limits {
            let mut site = site(policy, &[4]);
            site.set_queue("default", limit);
            site.start(1, |spec| spec.time_limit_ms = 10 * HOUR);
            site.submit(4, |spec| spec.priority = 9);
            let long = site.submit(1, |spec| spec.user = "other".into());
            for _ in 0..2 {
                site.start(1, |spec| spec.time_limit_ms = HOUR);
            }
            assert!(!site.runs(long));
        }
    }
}

#[test]
fn a_sweep_reserves_no_more_than_can_run_at_once() {
    for policy in POLICIES {
        let mut site = site(policy, &[2, 2]);
        site.set_queue("default", |queue| queue.limit_milligpu = Some(6_000));
        site.start(1, |spec| {
            on("n0", 0)(spec);
            spec.time_limit_ms = 10 * HOUR;
        });
        for _ in 0..50 {
            site.submit(2, on("n0", 9));
        }
        site.start(2, on("n1", 0));
        site.start(1, |spec| spec.time_limit_ms = HOUR);
    }
}

#[test]
fn scaling_takes_nothing_that_is_reserved() {
    for policy in POLICIES {
        let mut site = site(policy, &[4]);
        let [first, job] = [2, 1].map(|workers| site.start(workers, |_| {}));
        let urgent = site.submit(3, |spec| spec.priority = 9);
        site.lab.commit(Command::ScaleJob {
            job,
            group: 0,
            min_workers: 2,
            max_workers: 2,
            user: String::new(),
        });
        site.pass(MINUTE);
        site.lab.end(first, 0);
        site.pass(MINUTE);
        assert!(site.runs(urgent));
        site.lab.end(urgent, 0);
        site.pass(MINUTE);
        assert_eq!(site.size(job), 2);
    }
}

#[test]
fn later_jobs_on_other_nodes_use_up_a_limit_only_until_the_bound() {
    for policy in POLICIES {
        let mut site = site(policy, &[2, 2]);
        site.set_queue("default", |queue| queue.limit_milligpu = Some(2_000));
        let first = site.start(1, on("n1", 0));
        let large = site.submit(2, on("n0", 0));
        let second = site.start(1, on("n1", 0));
        site.pass(2 * HOUR);
        site.submit(1, on("n1", 0));
        for job in [first, second] {
            site.lab.end(job, 0);
            site.pass(MINUTE);
        }
        assert!(site.runs(large));
    }
}

#[test]
fn the_rest_of_a_reserved_node_is_used() {
    for policy in POLICIES {
        let mut site = site(policy, &[8]);
        site.set_queue("default", |queue| queue.user_limit_milligpu = Some(4_000));
        let first = site.start(2, |spec| spec.time_limit_ms = 10 * HOUR);
        let urgent = site.submit(4, |spec| spec.priority = 9);
        site.start(2, |spec| spec.user = "other".into());
        site.submit(3, |spec| spec.user = "third".into());
        site.pass(MINUTE);
        site.lab.end(first, 0);
        site.pass(MINUTE);
        assert!(site.runs(urgent));
    }
}

#[test]
fn the_first_minutes_count_between_queues() {
    for policy in POLICIES {
        let mut site = site(policy, &[1]);
        for name in ["a", "b"] {
            site.set_queue(name, |queue| queue.weight = Some(1));
        }
        let first = site.start(1, |spec| spec.queue = "a".into());
        let [_, next] = ["a", "b"].map(|name| site.submit(1, |spec| spec.queue = name.into()));
        site.lab.now_ms += MINUTE;
        site.lab.end(first, 0);
        site.pass(0);
        assert!(site.runs(next));
    }
}

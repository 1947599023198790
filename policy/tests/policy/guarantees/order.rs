//! Tests of priorities, the maximum delay, fair share, and the displayed queue order.

use berth_types::JobSpec;

use super::{HOUR, MINUTE, PolicyHarness, SETTLE_MS, policies};

/// A cluster whose minimum run time is too long for any job to be preempted.
pub(super) fn without_preemption(policy: &str, nodes: &[u16]) -> PolicyHarness {
    let mut harness = PolicyHarness::new(policy, nodes);
    harness.set_queue("default", |queue| queue.min_run_ms = Some(1_000 * HOUR));
    harness
}

pub(super) fn user_job(user: &str, expected_ms: u64) -> impl Fn(&mut JobSpec) {
    move |spec| {
        spec.user = user.into();
        spec.expected_ms = expected_ms;
    }
}

#[test]
fn backfill_never_delays_a_higher_priority_whatever_its_estimate() {
    for policy in policies() {
        let mut harness = without_preemption(policy, &[4]);
        let first = harness.start(2, |spec| spec.time_limit_ms = HOUR);
        let urgent = harness.submit(4, |spec| spec.priority = 9);
        let long = harness.submit(1, |spec| {
            spec.expected_ms = MINUTE;
            spec.time_limit_ms = 50 * HOUR;
        });
        harness.advance(SETTLE_MS);
        assert!(!harness.is_running(long));
        harness.cluster.report_exit(first, 0);
        harness.advance(SETTLE_MS);
        assert!(harness.is_running(urgent));
    }
}

#[test]
fn backfill_protects_every_higher_priority_and_admits_harmless_jobs() {
    for policy in ["learned", "fifo", "fifo:backfill=greedy"] {
        let mut harness = without_preemption(policy, &[4, 4]);
        for _ in 0..2 {
            harness.start(3, |spec| spec.time_limit_ms = 2 * HOUR);
        }
        for _ in 0..2 {
            harness.submit(4, |spec| spec.priority = 9);
        }
        let long = harness.submit(1, |_| {});
        let short = harness.submit(1, |spec| spec.time_limit_ms = HOUR);
        let without_gpu = harness.submit(1, |spec| {
            let resources = &mut spec.groups[0].resources;
            resources.milligpu = 0;
            resources.millicpu = 4_000;
        });
        harness.advance(MINUTE);
        assert!(!harness.is_running(long));
        assert!(harness.is_running(short) && harness.is_running(without_gpu));
        let reasons = harness.round().wait_reasons;
        assert!(reasons[&long].text.contains("has a higher priority"));
    }
}

#[test]
fn small_jobs_do_not_use_up_a_limit_that_a_higher_priority_waits_for() {
    for policy in policies() {
        for by_user in [false, true] {
            let mut harness = without_preemption(policy, &[8]);
            harness.set_queue("default", |queue| {
                if by_user {
                    queue.user_limit_milligpu = Some(4_000)
                } else {
                    queue.limit_milligpu = Some(4_000)
                }
            });
            let first = harness.start(2, |_| {});
            let urgent = harness.submit(4, |spec| spec.priority = 1);
            let small = harness.submit(1, |_| {});
            harness.advance(SETTLE_MS);
            harness.cluster.report_exit(first, 0);
            harness.advance(SETTLE_MS);
            assert!(harness.is_running(urgent) && !harness.is_running(small));
        }
    }
}

#[test]
fn unschedulable_job_blocks_no_others_and_is_explained() {
    let mut harness = without_preemption("learned", &[4]);
    let large = harness.submit(3, |spec| spec.priority = 1);
    harness.set_queue("default", |queue| queue.limit_milligpu = Some(2_000));
    harness.start(1, |_| {});
    let state = &harness.cluster.state;
    let explanation =
        berth_planner::explain_job(state, &state.jobs[&large], None, harness.cluster.now_ms);
    assert!(
        explanation
            .remedy
            .starts_with("only a higher limit (`berth queue set default --limit 3`)"),
        "{explanation:?}"
    );
}

#[test]
fn strict_backfill_bounds_the_delay_from_a_stream_of_small_jobs() {
    for policy in policies() {
        // The small jobs compete for GPUs as the same user, then as another user, and then for the queue's limit.
        for (gpus, limit, user) in [(2, None, "ann"), (2, None, "bo"), (8, Some(2_000), "ann")] {
            let mut harness = without_preemption(policy, &[gpus]);
            harness.set_queue("default", |queue| queue.limit_milligpu = limit);
            harness.set_limits(|limits| limits.strict_backfill = Some(true));
            harness.start(1, |_| {});
            let large = harness.submit(2, user_job("ann", 40 * HOUR));
            // Seven half hours cover the maximum delay of two hours, plus the time that the jobs running by then take.
            for _ in 0..7 {
                if harness.is_running(large) {
                    break;
                }
                harness.submit(1, user_job(user, MINUTE));
                harness.submit(1, user_job(user, MINUTE));
                harness.advance(30 * MINUTE);
                harness.complete_oldest_unless(large);
            }
            assert!(
                harness.is_running(large),
                "behind {user}, with the limit {limit:?}"
            );
        }
    }
}

#[test]
fn users_alternate_regardless_of_their_estimates() {
    for policy in policies() {
        let mut harness = PolicyHarness::new(policy, &[1]);
        for name in ["oak", "elm", "ash"] {
            harness.submit(1, |spec| {
                user_job("bo", 1_000)(spec);
                name.clone_into(&mut spec.name);
            });
        }
        for _ in 0..3 {
            harness.submit(1, user_job("cy", 10 * HOUR));
        }
        let mut users = Vec::new();
        // The first job is half as long as the rest, so that the lead in usage changes after every job.
        for minutes in [10, 20, 20, 20, 20, 20] {
            harness.advance(SETTLE_MS);
            let running = harness.cluster.state.active_jobs().next();
            let job = running.expect("a job is running").clone();
            harness.cluster.now_ms += minutes * MINUTE;
            harness.cluster.report_exit(job.id, 0);
            users.push(job.spec.user.clone());
        }
        assert_eq!(users, ["bo", "cy", "bo", "cy", "bo", "cy"]);
    }
}

#[test]
fn estimates_are_trusted_by_past_accuracy_without_fair_share() {
    for (ran_ms, is_trusted) in [(MINUTE, true), (3 * HOUR, false)] {
        let mut harness = PolicyHarness::new("learned", &[1]);
        harness.set_queue("default", |queue| queue.fair_share = Some(false));
        for _ in 0..3 {
            let job = harness.start(1, user_job("bo", MINUTE));
            harness.cluster.now_ms += ran_ms;
            harness.cluster.report_exit(job, 0);
        }
        harness.submit(1, user_job("cy", 10 * MINUTE));
        // The name is new, so only the user's record can speak for or against the estimate.
        let renamed = harness.submit(1, |spec| {
            user_job("bo", MINUTE)(spec);
            "other".clone_into(&mut spec.name);
        });
        harness.round();
        assert_eq!(harness.is_running(renamed), is_trusted);
    }
}

#[test]
fn jobs_start_in_the_displayed_order() {
    for policy in ["learned", "fifo", "sjf"] {
        let mut harness = PolicyHarness::new(policy, &[1]);
        let mut running = harness.start(1, |_| {});
        for (user, hours) in [("bo", 20), ("bo", 5), ("bo", 1), ("cy", 9)] {
            harness.submit(1, user_job(user, hours * HOUR));
        }
        harness.submit(1, |spec| spec.priority = -1);
        harness.cluster.now_ms += MINUTE;
        let order = harness.round().order.expect("the queue order is due");
        let shown = Vec::from_iter(order.pending_jobs(&harness.cluster.state));
        // The order must differ from that of submission, or the test would prove nothing.
        assert!(shown.len() == 5 && !shown.is_sorted());
        for job in shown {
            let state = &harness.cluster.state;
            assert_eq!(order.jobs_ahead(state, &state.jobs[&job]), 0);
            harness.cluster.now_ms += MINUTE;
            harness.cluster.report_exit(running, 0);
            harness.round();
            assert!(harness.is_running(job), "job {job} is next");
            running = job;
        }
    }
}

/// More jobs fit (520) than one plan can start (512), but their GPUs are held for a gang.
#[test]
fn round_without_starts_requests_no_immediate_rerun() {
    let mut harness = PolicyHarness::new("learned", &[8; 66]);
    harness.start(1, |spec| spec.priority = 1);
    harness.submit(66 * 8, |spec| spec.priority = 1);
    for _ in 0..520 {
        harness.submit(1, |_| {});
    }
    harness.cluster.now_ms += HOUR;
    let plan = harness.round();
    assert!(plan.bundles.is_empty() && !plan.stats.truncated);
    let wake_ms = plan.wake_ms.expect("another round is scheduled");
    assert!(wake_ms >= harness.cluster.now_ms + MINUTE, "{wake_ms}");
}

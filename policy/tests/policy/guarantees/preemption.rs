//! Tests of which jobs may preempt which.

use std::sync::Arc;

use berth_planner::{Plan, decide};
use berth_types::pods::JobPods;
use berth_types::{JobId, JobSpec};

use super::{HOUR, MINUTE, PolicyHarness, SETTLE_MS, policies};

const PREEMPTING_POLICIES: [&str; 4] = ["learned", "fifo:preempt=yes,patience=0", "las", "flow"];

/// Whether a long job is preempted for a short one, after six hours and a checkpoint. The functions edit their specs.
fn is_preempted(
    harness: &mut PolicyHarness,
    long: fn(&mut JobSpec),
    short: fn(&mut JobSpec),
) -> bool {
    let job = harness.start(1, |spec| {
        spec.expected_ms = 90 * HOUR;
        long(spec);
    });
    harness.advance(6 * HOUR);
    harness.cluster.report_checkpoint(job);
    harness.submit(1, |spec| {
        spec.expected_ms = MINUTE;
        short(spec);
    });
    harness.advance(SETTLE_MS);
    !harness.is_undisturbed(job)
}

/// Plans a round in which `job` is a pod. Only the snapshot is changed, since a real pod would need a kubelet.
fn plan_as_pod(harness: &mut PolicyHarness, job: JobId, pods: JobPods) -> Plan {
    let mut view = harness.cluster.view();
    let record = Arc::make_mut(&mut view.state.jobs[&job]);
    Arc::make_mut(&mut record.spec).pods = Some(pods.into());
    decide(&mut *harness.policy, &view, &harness.cluster.limits)
}

#[test]
fn non_restartable_job_is_never_preempted_for_a_shorter_one() {
    let preempts = |policy: &str, long: fn(&mut JobSpec)| {
        is_preempted(&mut PolicyHarness::new(policy, &[1]), long, |_| {})
    };
    // As a control, a restartable job is preempted.
    for policy in ["learned", "las", "srtf:preempt=yes", "flow"] {
        assert!(preempts(policy, |_| {}));
    }
    for policy in policies() {
        assert!(!preempts(policy, |spec| spec.restart.requeue = Some(false)));
        assert!(!preempts(policy, |spec| spec.preemptible = Some(false)));
    }
}

#[test]
fn priority_preempts_only_after_the_minimum_run_time() {
    for policy in PREEMPTING_POLICIES {
        for (hours, is_stopped) in [(5, true), (7, false)] {
            let mut harness = PolicyHarness::new(policy, &[1]);
            harness.set_queue("default", |queue| queue.min_run_ms = Some(hours * HOUR));
            assert_eq!(
                is_preempted(&mut harness, |_| {}, |spec| spec.priority = 1),
                is_stopped
            );
        }
    }
}

#[test]
fn priority_never_preempts_in_another_queue() {
    for policy in policies() {
        let mut harness = PolicyHarness::new(policy, &[1]);
        harness.set_queue("other", |queue| queue.weight = Some(1));
        let urgent_elsewhere = |spec: &mut JobSpec| {
            spec.priority = 100;
            spec.queue = "other".into();
        };
        assert!(!is_preempted(&mut harness, |_| {}, urgent_elsewhere));
    }
}

#[test]
fn priority_preempts_no_more_than_needed_at_the_queue_limit() {
    for policy in PREEMPTING_POLICIES {
        let mut harness = PolicyHarness::new(policy, &[8]);
        harness.set_queue("default", |queue| queue.limit_milligpu = Some(3_000));
        let low = [(); 3].map(|()| harness.start(1, |_| {}));
        for job in low {
            harness.cluster.report_checkpoint(job);
        }
        let urgent = harness.submit(2, |spec| spec.priority = 5);
        // The victims take several rounds to leave.
        for _ in 0..3 {
            harness.round();
        }
        harness.advance(MINUTE);
        assert!(harness.is_running(urgent));
        assert_eq!(harness.count_undisturbed(&low), 1);
    }
}

#[test]
fn pod_with_never_preempts_evicts_nothing() {
    for policy in PREEMPTING_POLICIES {
        for never_preempts in [true, false] {
            let mut harness = PolicyHarness::new(policy, &[1]);
            harness.start(1, |_| {});
            let job = harness.submit(1, |spec| spec.priority = 5);
            let pods = JobPods {
                never_preempts,
                ..JobPods::default()
            };
            let plan = plan_as_pod(&mut harness, job, pods);
            assert_eq!(plan.stats.evictions == 0, never_preempts);
        }
    }
}

#[test]
fn light_user_is_not_preempted_for_a_heavy_one() {
    for policy in policies() {
        let mut harness = PolicyHarness::new(policy, &[3]);
        harness.start(2, |spec| {
            spec.user = "bo".into();
            spec.preemptible = Some(false);
        });
        let by_heavy_user = |spec: &mut JobSpec| spec.user = "bo".into();
        assert!(!is_preempted(&mut harness, |_| {}, by_heavy_user));
    }
}

#[test]
fn node_held_for_a_higher_priority_does_not_block_preemption_elsewhere() {
    for policy in ["learned", "fifo:preempt=yes,patience=0"] {
        let mut harness = PolicyHarness::new(policy, &[1, 1]);
        let low = [(); 2].map(|()| harness.submit(1, |_| ()));
        harness.advance(MINUTE);
        let non_preempting = harness.submit(1, |spec| spec.priority = 9);
        let urgent = harness.submit(1, |spec| spec.priority = 5);
        let pods = JobPods {
            never_preempts: true,
            ..JobPods::default()
        };
        let plan = plan_as_pod(&mut harness, non_preempting, pods);
        let [bundle] = &plan.bundles[..] else {
            panic!("{policy}: {plan:?}")
        };
        assert_eq!(bundle.starts[0].job, urgent);
        // The first node is held for the job that does not preempt.
        assert_eq!(bundle.evictions[0].job, low[1]);
    }
}

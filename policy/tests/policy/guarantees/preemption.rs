//! Tests of which jobs may preempt which.

use berth_types::JobSpec;
use berth_types::pods::JobPods;

use super::{HOUR, MINUTE, PolicyHarness, policies};

const PREEMPTING_POLICIES: [&str; 4] = ["learned", "fifo:preempt=yes,patience=0", "las", "flow"];

/// Whether a long job with a checkpoint is preempted for a short one.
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
    harness.advance(7 * MINUTE);
    !harness.is_undisturbed(job)
}

#[test]
fn non_restartable_job_is_never_preempted_for_a_shorter_one() {
    for policy in ["learned", "las", "srtf:preempt=yes", "flow"] {
        assert!(is_preempted(
            &mut PolicyHarness::new(policy, &[1]),
            |_| {},
            |_| {}
        ));
    }
    for policy in policies() {
        assert!(!is_preempted(
            &mut PolicyHarness::new(policy, &[1]),
            |spec| spec.restart.requeue = Some(false),
            |_| {}
        ));
        assert!(!is_preempted(
            &mut PolicyHarness::new(policy, &[1]),
            |spec| spec.preemptible = Some(false),
            |_| {}
        ));
    }
}

#[test]
fn priority_preempts_only_in_its_queue_after_the_minimum_run_time() {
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
    for policy in policies() {
        let mut harness = PolicyHarness::new(policy, &[1]);
        harness.set_queue("other", |queue| queue.weight = Some(1));
        assert!(!is_preempted(
            &mut harness,
            |_| {},
            |spec| (spec.priority, spec.queue) = (100, "other".to_owned())
        ));
    }
}

#[test]
fn priority_preempts_no_more_than_needed_at_the_queue_limit() {
    for policy in PREEMPTING_POLICIES {
        let mut harness = PolicyHarness::new(policy, &[8]);
        harness.set_queue("default", |queue| queue.limit_milligpu = Some(3_000));
        let low = [(); 3].map(|()| harness.start(1, |_| {}));
        low.iter()
            .for_each(|job| harness.cluster.report_checkpoint(*job));
        let urgent = harness.submit(2, |spec| spec.priority = 5);
        // The victims take several rounds to leave.
        for _ in 0..3 {
            harness.round();
        }
        harness.advance(MINUTE);
        assert!(harness.is_running(urgent));
        assert_eq!(
            low.iter()
                .filter(|job| harness.is_undisturbed(**job))
                .count(),
            1
        );
    }
}

#[test]
fn pod_with_never_preempts_evicts_nothing() {
    for policy in PREEMPTING_POLICIES {
        for never_preempts in [true, false] {
            let mut harness = PolicyHarness::new(policy, &[1]);
            harness.start(1, |_| {});
            let pod = harness.submit(1, |spec| spec.priority = 5);
            // Mark the job as a pod in the snapshot only, since a real pod would need a kubelet.
            let mut view = harness.cluster.view();
            let record = std::sync::Arc::make_mut(&mut view.state.jobs[&pod]);
            std::sync::Arc::make_mut(&mut record.spec).pods = Some(
                JobPods {
                    never_preempts,
                    ..JobPods::default()
                }
                .into(),
            );
            let plan = berth_planner::decide(&mut *harness.policy, &view, &harness.cluster.limits);
            assert_eq!(plan.stats.evictions == 0, never_preempts);
        }
    }
}

#[test]
fn light_user_is_not_preempted_for_a_heavy_one() {
    for policy in policies() {
        let mut harness = PolicyHarness::new(policy, &[3]);
        harness.start(2, |spec| {
            (spec.user, spec.preemptible) = ("bo".to_owned(), Some(false))
        });
        assert!(!is_preempted(
            &mut harness,
            |_| {},
            |spec| spec.user = "bo".to_owned()
        ));
    }
}

#[test]
fn node_held_for_a_higher_priority_does_not_block_preemption_elsewhere() {
    for policy in ["learned", "fifo:preempt=yes,patience=0"] {
        let mut harness = PolicyHarness::new(policy, &[1, 1]);
        let low = [(); 2].map(|()| harness.submit(1, |_| ()));
        harness.advance(MINUTE);
        let [non_preempting, urgent] =
            [9, 5].map(|priority| harness.submit(1, |spec| spec.priority = priority));
        let mut view = harness.cluster.view();
        let record = std::sync::Arc::make_mut(&mut view.state.jobs[&non_preempting]);
        std::sync::Arc::make_mut(&mut record.spec).pods = Some(
            JobPods {
                never_preempts: true,
                ..JobPods::default()
            }
            .into(),
        );
        let plan = berth_planner::decide(&mut *harness.policy, &view, &harness.cluster.limits);
        let [bundle] = &plan.bundles[..] else {
            panic!("{policy}: {plan:?}")
        };
        assert_eq!(
            (bundle.starts[0].job, bundle.evictions[0].job),
            (urgent, low[1])
        );
    }
}

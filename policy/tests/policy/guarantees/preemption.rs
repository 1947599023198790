//! Who is preempted for whom.

use berth_types::JobSpec;
use berth_types::pods::Pods;

use super::{HOUR, MINUTE, Site, policies};

const BY_PRIORITY: [&str; 4] = ["learned", "fifo:preempt=yes,patience=0", "las", "flow"];

/// Whether a long job that saves is stopped for a short one.
fn is_preempted(site: &mut Site, long: fn(&mut JobSpec), short: fn(&mut JobSpec)) -> bool {
    let job = site.start(1, |spec| {
        spec.expected_ms = 90 * HOUR;
        long(spec);
    });
    site.pass(6 * HOUR);
    site.lab.save(job);
    site.submit(1, |spec| {
        spec.expected_ms = MINUTE;
        short(spec);
    });
    site.pass(7 * MINUTE);
    !site.is_undisturbed(job)
}

#[test]
fn a_job_that_must_not_restart_is_never_preempted_for_speed() {
    for policy in ["learned", "las", "srtf:preempt=yes", "flow"] {
        assert!(is_preempted(&mut Site::new(policy, &[1]), |_| {}, |_| {}));
    }
    for policy in policies() {
        assert!(!is_preempted(
            &mut Site::new(policy, &[1]),
            |spec| spec.restart.requeue = Some(false),
            |_| {}
        ));
        assert!(!is_preempted(
            &mut Site::new(policy, &[1]),
            |spec| spec.preemptible = Some(false),
            |_| {}
        ));
    }
}

#[test]
fn a_priority_preempts_in_its_own_queue_after_the_minimum_run_time() {
    for policy in BY_PRIORITY {
        for (hours, is_stopped) in [(5, true), (7, false)] {
            let mut site = Site::new(policy, &[1]);
            site.set_queue("default", |queue| queue.min_run_ms = Some(hours * HOUR));
            assert_eq!(
                is_preempted(&mut site, |_| {}, |spec| spec.priority = 1),
                is_stopped
            );
        }
    }
    for policy in policies() {
        let mut site = Site::new(policy, &[1]);
        site.set_queue("other", |queue| queue.weight = Some(1));
        assert!(!is_preempted(
            &mut site,
            |_| {},
            |spec| (spec.priority, spec.queue) = (100, "other".to_owned())
        ));
    }
}

#[test]
fn a_priority_preempts_in_a_queue_at_its_limit_and_no_more_than_it_needs() {
    for policy in BY_PRIORITY {
        let mut site = Site::new(policy, &[8]);
        site.set_queue("default", |queue| queue.limit_milligpu = Some(3_000));
        let low = [(); 3].map(|()| site.start(1, |_| {}));
        low.iter().for_each(|job| site.lab.save(*job));
        let urgent = site.submit(2, |spec| spec.priority = 5);
        // The victims take several rounds to leave.
        for _ in 0..3 {
            site.round();
        }
        site.pass(MINUTE);
        assert!(site.runs(urgent));
        assert_eq!(
            low.iter().filter(|job| site.is_undisturbed(**job)).count(),
            1
        );
    }
}

#[test]
fn a_pod_that_may_not_preempt_does_not() {
    for policy in BY_PRIORITY {
        for never_preempts in [true, false] {
            let mut site = Site::new(policy, &[1]);
            site.start(1, |_| {});
            let pod = site.submit(1, |spec| spec.priority = 5);
            // A real one would need a kubelet.
            let mut view = site.lab.view();
            let record = std::sync::Arc::make_mut(&mut view.state.jobs[&pod]);
            std::sync::Arc::make_mut(&mut record.spec).pods = Some(
                Pods {
                    never_preempts,
                    ..Pods::default()
                }
                .into(),
            );
            let plan = berth_planner::decide(&mut *site.policy, &view, &site.lab.limits);
            assert_eq!(plan.stats.evictions == 0, never_preempts);
        }
    }
}

#[test]
fn a_light_user_is_not_preempted_for_a_heavy_one() {
    for policy in policies() {
        let mut site = Site::new(policy, &[3]);
        site.start(2, |spec| {
            (spec.user, spec.preemptible) = ("bo".to_owned(), Some(false))
        });
        assert!(!is_preempted(
            &mut site,
            |_| {},
            |spec| spec.user = "bo".to_owned()
        ));
    }
}

#[test]
fn a_node_that_is_held_for_a_higher_priority_prevents_no_preemption_elsewhere() {
    for policy in ["learned", "fifo:preempt=yes,patience=0"] {
        let mut site = Site::new(policy, &[1, 1]);
        let low = [(); 2].map(|()| site.submit(1, |_| ()));
        site.pass(MINUTE);
        let [patient, urgent] =
            [9, 5].map(|priority| site.submit(1, |spec| spec.priority = priority));
        let mut view = site.lab.view();
        let record = std::sync::Arc::make_mut(&mut view.state.jobs[&patient]);
        std::sync::Arc::make_mut(&mut record.spec).pods = Some(
            Pods {
                never_preempts: true,
                ..Pods::default()
            }
            .into(),
        );
        let plan = berth_planner::decide(&mut *site.policy, &view, &site.lab.limits);
        let [bundle] = &plan.bundles[..] else {
            panic!("{policy}: {plan:?}")
        };
        assert_eq!(
            (bundle.starts[0].job, bundle.evictions[0].job),
            (urgent, low[1])
        );
    }
}

//! Tests that a job cannot indirectly overtake one that precedes it.

use berth_planner::policy::{PolicyAction, Proposal, ProposedBundle};
use berth_types::{JobSpec, QueueChange};

use crate::lab::{self, TestCluster, started_jobs};

#[test]
fn refused_two_user_bundle_preserves_order_between_users() {
    let mut cluster = TestCluster::new();
    cluster.add_node(lab::node("n1", 1, "a100"));
    let mut specs = ["ann", "bob", "cy"].map(|user| JobSpec {
        user: user.into(),
        ..lab::job(1, 1_000)
    });
    specs[0].starts.begin_ms = cluster.now_ms + 60_000;
    let [delayed, next, last] = specs.map(|spec| cluster.submit(spec).unwrap());
    // The pair is refused, since Ann's job may not begin yet. Cy's job must not inherit its place ahead of Bob's.
    let mut pair = ProposedBundle::start(delayed);
    pair.actions.extend(ProposedBundle::start(last).actions);
    let proposal = Proposal {
        bundles: vec![pair, ProposedBundle::start(next)],
        ..Proposal::default()
    };
    assert_eq!(started_jobs(&cluster.plan(&proposal)), [next]);
}

#[test]
fn borrower_is_not_restarted_if_new_time_limit_delays_higher_priority() {
    let mut cluster = TestCluster::new();
    cluster.add_node(lab::node("n1", 4, "a100"));
    let mut spec = JobSpec {
        borrow: Some(true),
        time_limit_ms: 1_000_000,
        ..lab::job(2, 1_000)
    };
    spec.groups[0].max_workers = 4;
    let borrower = cluster.submit(spec).unwrap();
    cluster.apply_plan(&cluster.plan_all());
    cluster.report_running(borrower);
    cluster.now_ms += 500_000;
    cluster.report_checkpoint(borrower);

    // The borrower restarts with fewer workers to make room for a short job.
    let short_spec = JobSpec {
        time_limit_ms: 60_000,
        ..lab::job(1, 1_000)
    };
    let short = cluster.submit(short_spec).unwrap();
    assert_eq!(started_jobs(&cluster.plan_all()), [borrower, short]);

    // The short job itself would end in time for an urgent one, but the restart would renew the borrower's time limit.
    let urgent = JobSpec {
        priority: 1,
        ..lab::job(4, 1_000)
    };
    cluster.submit(urgent).unwrap();
    assert_eq!(cluster.plan_all().bundles, []);
}

/// Otherwise the queue would reclaim its GPU at once, and the two queues would preempt each other for ever.
#[test]
fn job_within_quota_is_not_evicted_along_with_borrower() {
    // With a quota of one GPU, the smaller victim is protected, and so the whole bundle is refused.
    for (quota_milligpu, evictions) in [(0, 2), (1_000, 0)] {
        let mut cluster = TestCluster::new();
        cluster.add_node(lab::node("n1", 8, "a100"));
        let change = QueueChange {
            quota_milligpu: Some(quota_milligpu),
            ..QueueChange::default()
        };
        cluster.set_queue("vision", change);
        let vision = |milligpu, priority| JobSpec {
            queue: "vision".into(),
            priority,
            ..lab::job(1, milligpu)
        };
        let victims = [1_000, 6_000].map(|milligpu| cluster.submit(vision(milligpu, 0)).unwrap());
        cluster.apply_and_run(&cluster.plan_all());

        // The policy may stop the victims only if the bundle starts a higher priority of their own queue.
        let urgent = cluster.submit(vision(0, 1)).unwrap();
        let outsider = cluster.submit(lab::job(1, 8_000)).unwrap();
        let mut bundle = ProposedBundle::start(urgent);
        bundle
            .actions
            .extend(ProposedBundle::start(outsider).actions);
        bundle.actions.extend(victims.map(PolicyAction::Stop));
        let plan = cluster.plan(&Proposal {
            bundles: vec![bundle],
            ..Proposal::default()
        });
        assert_eq!(plan.stats.evictions, evictions, "quota {quota_milligpu}");
    }
}

//! Indirect ways in which a job could get ahead of one that precedes it.

use berth_planner::Plan;
use berth_planner::policy::{Action, Backfill, Proposal, ProposedBundle};
use berth_state::Command;
use berth_types::{JobId, JobSpec, QueueChange};

use crate::lab::{self, Lab};

fn plan_in_order(lab: &Lab) -> Plan {
    lab.plan(&lab::in_order(&lab.state, Backfill::BehindReservation))
}

fn started(plan: &Plan) -> Vec<JobId> {
    let starts = plan.bundles.iter().flat_map(|bundle| &bundle.starts);
    starts.map(|start| start.job).collect()
}

#[test]
fn a_refused_bundle_of_two_users_gives_neither_the_turn_of_the_other() {
    let mut lab = Lab::new();
    lab.add_node(lab::node("n1", 1, "a100"));
    let mut specs = ["ann", "bob", "cy"].map(|user| JobSpec {
        user: user.into(),
        ..lab::job(1, 1_000)
    });
    specs[0].starts.begin_ms = lab.now_ms + 60_000;
    let [not_yet, next, last] = specs.map(|spec| lab.submit(spec).unwrap());
    let mut pair = ProposedBundle::start(not_yet);
    pair.actions.extend(ProposedBundle::start(last).actions);
    let proposal = Proposal {
        bundles: vec![pair, ProposedBundle::start(next)],
        ..Proposal::default()
    };
    assert_eq!(started(&lab.plan(&proposal)), [next]);
}

#[test]
fn a_borrower_is_not_restarted_where_its_new_time_limit_delays_a_higher_priority() {
    let mut lab = Lab::new();
    lab.add_node(lab::node("n1", 4, "a100"));
    let mut spec = JobSpec {
        borrow: Some(true),
        time_limit_ms: 1_000_000,
        ..lab::job(2, 1_000)
    };
    spec.groups[0].max_workers = 4;
    let borrower = lab.submit(spec).unwrap();
    lab.carry_out(&plan_in_order(&lab));
    lab.run(borrower);
    lab.now_ms += 500_000;
    lab.save(borrower);

    let short = JobSpec {
        time_limit_ms: 60_000,
        ..lab::job(1, 1_000)
    };
    let short = lab.submit(short).unwrap();
    assert_eq!(started(&plan_in_order(&lab)), [borrower, short]);
    // The short job itself would end long before the node is free for the urgent one.
    let urgent = JobSpec {
        priority: 1,
        ..lab::job(4, 1_000)
    };
    lab.submit(urgent).unwrap();
    assert_eq!(plan_in_order(&lab).bundles, []);
}

/// The quota would take its GPU back at once, and the two queues would preempt each other for ever.
#[test]
fn a_job_within_its_quota_is_not_evicted_for_another_queue_together_with_a_borrower() {
    for (quota_milligpu, expected) in [(0, 2), (1_000, 0)] {
        let mut lab = Lab::new();
        lab.add_node(lab::node("n1", 8, "a100"));
        let change = QueueChange {
            quota_milligpu: Some(quota_milligpu),
            ..QueueChange::default()
        };
        lab.commit(Command::SetQueue {
            name: "vision".into(),
            change,
        });
        let vision = |milligpu, priority| JobSpec {
            queue: "vision".into(),
            priority,
            ..lab::job(1, milligpu)
        };
        let victims = [1_000, 6_000].map(|milligpu| lab.submit(vision(milligpu, 0)).unwrap());
        lab.carry_out(&plan_in_order(&lab));
        victims.iter().for_each(|job| lab.run(*job));
        // Without a higher priority of their own queue in the bundle, the policy may not stop them at all.
        let urgent = lab.submit(vision(0, 1)).unwrap();
        let outsider = lab.submit(lab::job(1, 8_000)).unwrap();
        let mut bundle = ProposedBundle::start(urgent);
        bundle
            .actions
            .extend(ProposedBundle::start(outsider).actions);
        bundle.actions.extend(victims.map(Action::Stop));
        let plan = lab.plan(&Proposal {
            bundles: vec![bundle],
            ..Proposal::default()
        });
        assert_eq!(plan.stats.evictions, expected, "quota {quota_milligpu}");
    }
}

//! What a round need not look at.

use berth_planner::{Backfill, Plan, PlanLimits, Planner, Proposal, Rest};
use berth_types::{JobId, JobSpec};

use crate::lab::{Lab, job, node};

fn round(lab: &mut Lab, planner: &mut Planner, backfill: Backfill) -> Plan {
    let proposal = Proposal {
        rest: Rest::InTurn,
        backfill,
        ..Proposal::default()
    };
    let plan = planner.plan(
        &lab.view(),
        &proposal,
        &PlanLimits {
            explain: false,
            ..PlanLimits::default()
        },
    );
    lab.carry_out(&plan);
    plan
}

#[test]
fn a_request_sleeps_until_a_node_has_room_for_it() {
    let (mut lab, mut planner) = (Lab::new(), Planner::new().audited(true));
    let mut all_cpus = job(1, 0);
    all_cpus.groups[0].resources.millicpu = node("any", 0, "").millicpu;
    for number in 0..50 {
        lab.add_node(node(&format!("n{number}"), 0, ""));
        lab.submit(all_cpus.clone()).unwrap();
    }
    assert_eq!(
        round(&mut lab, &mut planner, Backfill::Greedy).stats.starts,
        50
    );
    let waiting = lab.submit(all_cpus).unwrap();
    assert!(
        round(&mut lab, &mut planner, Backfill::Greedy)
            .stats
            .node_checks
            >= 50
    );
    assert_eq!(
        round(&mut lab, &mut planner, Backfill::Greedy)
            .stats
            .node_checks,
        0
    );
    lab.end(JobId(17), 0);
    assert_eq!(
        round(&mut lab, &mut planner, Backfill::Greedy).bundles[0].starts[0].job,
        waiting
    );
}

#[test]
fn backfill_skips_a_line_until_it_has_a_job_that_is_short_enough() {
    let (mut lab, mut planner) = (Lab::new(), Planner::new().audited(true));
    let limited = |minutes: u64| JobSpec {
        time_limit_ms: minutes * 60_000,
        ..job(1, 1_000)
    };
    lab.add_node(node("n1", 2, "a100"));
    for spec in [limited(60), job(2, 1_000)]
        .into_iter()
        .chain(vec![limited(120); 200])
    {
        lab.submit(spec).unwrap();
    }
    round(&mut lab, &mut planner, Backfill::BehindReservation);
    let stats = round(&mut lab, &mut planner, Backfill::BehindReservation).stats;
    assert_eq!((stats.starts, stats.looked_at), (0, 2));
    let short = lab.submit(limited(10)).unwrap();
    assert_eq!(
        round(&mut lab, &mut planner, Backfill::BehindReservation).bundles[0].starts[0].job,
        short
    );
}

//! What a round need not look at.

use std::sync::Arc;

use berth_planner::{Backfill, Plan, PlanLimits, Planner, Proposal, Rest};
use berth_state::Command;
use berth_types::{Booking, JobId, JobSpec, Window};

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

const HOUR_MS: u64 = 3_600_000;

/// Two nodes with one GPU each, and 200 such jobs.
fn pile(change: impl Fn(&mut JobSpec, u64)) -> (Lab, Planner) {
    let mut lab = Lab::new();
    lab.add_node(node("n1", 1, "a100"));
    lab.add_node(node("n2", 1, "a100"));
    for _ in 0..200 {
        let mut spec = job(1, 1_000);
        change(&mut spec, lab.now_ms);
        lab.submit(spec).expect("a valid job");
    }
    (lab, Planner::new().audited(true))
}

fn reserve(lab: &mut Lab, nodes: &[&str]) {
    lab.commit(Command::SetWindow(Arc::new(Window {
        name: "course".into(),
        from_ms: lab.now_ms + HOUR_MS,
        until_ms: lab.now_ms + 2 * HOUR_MS,
        nodes: nodes.iter().map(ToString::to_string).collect(),
        users: vec![job(1, 0).user],
        ..Window::default()
    })));
}

/// The jobs that start, and how many were looked at.
fn starts(lab: &mut Lab, planner: &mut Planner) -> (Vec<u64>, usize) {
    let plan = round(lab, planner, Backfill::BehindReservation);
    let starts = plan.bundles.iter().flat_map(|bundle| &bundle.starts);
    (
        starts.map(|start| start.job.0).collect(),
        plan.stats.looked_at,
    )
}

#[test]
fn jobs_cost_nothing_before_their_begin_time_and_are_one_line_after_it() {
    let (mut lab, mut planner) = pile(|spec, now_ms| spec.starts.begin_ms = now_ms + HOUR_MS);
    lab.submit(job(1, 1_000)).unwrap();
    assert_eq!(starts(&mut lab, &mut planner), (vec![201], 1));
    let wake_ms = round(&mut lab, &mut planner, Backfill::Greedy).wake_ms;
    lab.now_ms += HOUR_MS;
    assert_eq!(wake_ms, Some(lab.now_ms));
    assert_eq!(starts(&mut lab, &mut planner), (vec![1], 2));
}

#[test]
fn a_line_that_does_not_fit_beside_a_reservation_is_skipped_until_it_has_a_short_job() {
    for (nodes, expected) in [(&["n1"][..], (vec![1], 2)), (&[], (vec![], 1))] {
        let (mut lab, mut planner) = pile(|_, _| {});
        reserve(&mut lab, nodes);
        assert_eq!(starts(&mut lab, &mut planner), expected);
        lab.submit(JobSpec {
            time_limit_ms: HOUR_MS,
            ..job(1, 1_000)
        })
        .unwrap();
        let plan = round(&mut lab, &mut planner, Backfill::Greedy);
        assert_eq!(plan.bundles[0].starts[0].job, JobId(201));
    }
}

#[test]
fn jobs_that_wait_for_their_reservation_are_a_line_of_their_own() {
    let (mut lab, mut planner) = pile(|spec, _| {
        spec.booking = Some(Arc::new(Booking {
            reservation: "course".into(),
            ..Booking::default()
        }));
    });
    reserve(&mut lab, &["n1"]);
    lab.submit(job(1, 1_000)).unwrap();
    assert_eq!(starts(&mut lab, &mut planner), (vec![201], 2));
}

#[test]
fn a_job_starts_behind_any_number_of_requests_that_differ_in_memory() {
    let checks = |requests: u64| {
        let mut lab = Lab::new();
        let with_memory = |mem_bytes| {
            let mut spec = job(1, 0);
            spec.groups[0].resources.mem_bytes = mem_bytes;
            spec
        };
        let most = node("any", 0, "").mem_bytes - (1 << 20);
        for number in 0..20 {
            lab.add_node(node(&format!("n{number}"), 0, ""));
            lab.submit(with_memory(most)).unwrap();
        }
        round(&mut lab, &mut Planner::new(), Backfill::Greedy);
        for number in 0..requests {
            lab.submit(with_memory(most - number)).unwrap();
        }
        let proposal = Proposal {
            rest: Rest::InTurn,
            backfill: Backfill::Greedy,
            ..Proposal::default()
        };
        let limits = PlanLimits {
            explain: false,
            max_looked_at: 10,
            max_node_checks: 10,
            ..PlanLimits::default()
        };
        let checks = berth_planner::plan(&lab.view(), &proposal, &limits)
            .stats
            .node_checks;
        let small = lab.submit(with_memory(1 << 20)).unwrap();
        assert_eq!(
            berth_planner::plan(&lab.view(), &proposal, &limits).bundles[0].starts[0].job,
            small
        );
        checks
    };
    assert_eq!(checks(300), checks(600));
}

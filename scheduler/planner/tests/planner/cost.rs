//! Tests that rounds skip jobs and nodes that cannot affect the plan.

use std::sync::Arc;

use berth_planner::{BackfillMode, Plan, PlanLimits, Planner, Proposal, RemainingJobs};
use berth_state::Command;
use berth_types::{JobAccounting, JobId, JobSpec, NodeReservation};

use crate::lab::{TestCluster, job, node};

fn run_round(cluster: &mut TestCluster, planner: &mut Planner, backfill: BackfillMode) -> Plan {
    let proposal = Proposal {
        remaining: RemainingJobs::InQueueOrder,
        backfill,
        ..Proposal::default()
    };
    let plan = planner.plan(
        &cluster.view(),
        &proposal,
        &PlanLimits {
            explain: false,
            ..PlanLimits::default()
        },
    );
    cluster.apply_plan(&plan);
    plan
}

#[test]
fn blocked_request_is_not_searched_until_node_frees_up() {
    let mut cluster = TestCluster::new();
    let mut planner = Planner::new().audited(true);
    let mut all_cpus = job(1, 0);
    all_cpus.groups[0].resources.millicpu = node("any", 0, "").millicpu;
    for number in 0..50 {
        cluster.add_node(node(&format!("n{number}"), 0, ""));
        cluster.submit(all_cpus.clone()).unwrap();
    }
    assert_eq!(
        run_round(&mut cluster, &mut planner, BackfillMode::Greedy)
            .stats
            .starts,
        50
    );
    let waiting = cluster.submit(all_cpus).unwrap();
    assert!(
        run_round(&mut cluster, &mut planner, BackfillMode::Greedy)
            .stats
            .node_checks
            >= 50
    );
    assert_eq!(
        run_round(&mut cluster, &mut planner, BackfillMode::Greedy)
            .stats
            .node_checks,
        0
    );
    cluster.report_exit(JobId(17), 0);
    assert_eq!(
        run_round(&mut cluster, &mut planner, BackfillMode::Greedy).bundles[0].starts[0].job,
        waiting
    );
}

#[test]
fn backfill_skips_request_group_until_it_has_short_job() {
    let mut cluster = TestCluster::new();
    let mut planner = Planner::new().audited(true);
    let with_time_limit = |minutes: u64| JobSpec {
        time_limit_ms: minutes * 60_000,
        ..job(1, 1_000)
    };
    cluster.add_node(node("n1", 2, "a100"));
    for spec in [with_time_limit(60), job(2, 1_000)]
        .into_iter()
        .chain(vec![with_time_limit(120); 200])
    {
        cluster.submit(spec).unwrap();
    }
    run_round(&mut cluster, &mut planner, BackfillMode::BehindReservation);
    let stats = run_round(&mut cluster, &mut planner, BackfillMode::BehindReservation).stats;
    assert_eq!((stats.starts, stats.examined), (0, 2));
    let short = cluster.submit(with_time_limit(10)).unwrap();
    assert_eq!(
        run_round(&mut cluster, &mut planner, BackfillMode::BehindReservation).bundles[0].starts[0]
            .job,
        short
    );
}

const HOUR_MS: u64 = 3_600_000;

/// Returns a cluster of two single-GPU nodes with 200 pending single-GPU jobs, each modified by `edit`.
fn cluster_with_backlog(edit: impl Fn(&mut JobSpec, u64)) -> (TestCluster, Planner) {
    let mut cluster = TestCluster::new();
    cluster.add_node(node("n1", 1, "a100"));
    cluster.add_node(node("n2", 1, "a100"));
    for _ in 0..200 {
        let mut spec = job(1, 1_000);
        edit(&mut spec, cluster.now_ms);
        cluster.submit(spec).expect("a valid job");
    }
    (cluster, Planner::new().audited(true))
}

fn reserve_nodes(cluster: &mut TestCluster, nodes: &[&str]) {
    cluster.commit(Command::SetWindow(Arc::new(NodeReservation {
        name: "course".into(),
        from_ms: cluster.now_ms + HOUR_MS,
        until_ms: cluster.now_ms + 2 * HOUR_MS,
        nodes: nodes.iter().map(ToString::to_string).collect(),
        users: vec![job(1, 0).user],
        ..NodeReservation::default()
    })));
}

/// Runs a round. Returns the ids of the started jobs and the number of jobs examined.
fn started_and_examined(cluster: &mut TestCluster, planner: &mut Planner) -> (Vec<u64>, usize) {
    let plan = run_round(cluster, planner, BackfillMode::BehindReservation);
    let starts = plan.bundles.iter().flat_map(|bundle| &bundle.starts);
    (
        starts.map(|start| start.job.0).collect(),
        plan.stats.examined,
    )
}

#[test]
fn delayed_jobs_are_ignored_until_begin_time_then_form_one_group() {
    let (mut cluster, mut planner) =
        cluster_with_backlog(|spec, now_ms| spec.starts.begin_ms = now_ms + HOUR_MS);
    cluster.submit(job(1, 1_000)).unwrap();
    assert_eq!(
        started_and_examined(&mut cluster, &mut planner),
        (vec![201], 1)
    );
    let wake_ms = run_round(&mut cluster, &mut planner, BackfillMode::Greedy).wake_ms;
    cluster.now_ms += HOUR_MS;
    assert_eq!(wake_ms, Some(cluster.now_ms));
    assert_eq!(
        started_and_examined(&mut cluster, &mut planner),
        (vec![1], 2)
    );
}

#[test]
fn group_blocked_by_reservation_is_skipped_until_it_has_short_job() {
    for (nodes, expected) in [(&["n1"][..], (vec![1], 2)), (&[], (vec![], 1))] {
        let (mut cluster, mut planner) = cluster_with_backlog(|_, _| {});
        reserve_nodes(&mut cluster, nodes);
        assert_eq!(started_and_examined(&mut cluster, &mut planner), expected);
        cluster
            .submit(JobSpec {
                time_limit_ms: HOUR_MS,
                ..job(1, 1_000)
            })
            .unwrap();
        let plan = run_round(&mut cluster, &mut planner, BackfillMode::Greedy);
        assert_eq!(plan.bundles[0].starts[0].job, JobId(201));
    }
}

#[test]
fn jobs_awaiting_their_reservation_form_separate_group() {
    let (mut cluster, mut planner) = cluster_with_backlog(|spec, _| {
        spec.accounting = Some(Arc::new(JobAccounting {
            reservation: "course".into(),
            ..JobAccounting::default()
        }));
    });
    reserve_nodes(&mut cluster, &["n1"]);
    cluster.submit(job(1, 1_000)).unwrap();
    assert_eq!(
        started_and_examined(&mut cluster, &mut planner),
        (vec![201], 2)
    );
}

#[test]
fn job_starts_behind_any_number_of_requests_differing_in_memory() {
    let checks = |requests: u64| {
        let mut cluster = TestCluster::new();
        let with_memory = |mem_bytes| {
            let mut spec = job(1, 0);
            spec.groups[0].resources.mem_bytes = mem_bytes;
            spec
        };
        let max_mem = node("any", 0, "").mem_bytes - (1 << 20);
        for number in 0..20 {
            cluster.add_node(node(&format!("n{number}"), 0, ""));
            cluster.submit(with_memory(max_mem)).unwrap();
        }
        run_round(&mut cluster, &mut Planner::new(), BackfillMode::Greedy);
        for number in 0..requests {
            cluster.submit(with_memory(max_mem - number)).unwrap();
        }
        let proposal = Proposal {
            remaining: RemainingJobs::InQueueOrder,
            backfill: BackfillMode::Greedy,
            ..Proposal::default()
        };
        let limits = PlanLimits {
            explain: false,
            max_examined: 10,
            max_node_checks: 10,
            ..PlanLimits::default()
        };
        let checks = berth_planner::plan(&cluster.view(), &proposal, &limits)
            .stats
            .node_checks;
        let small = cluster.submit(with_memory(1 << 20)).unwrap();
        assert_eq!(
            berth_planner::plan(&cluster.view(), &proposal, &limits).bundles[0].starts[0].job,
            small
        );
        checks
    };
    assert_eq!(checks(300), checks(600));
}

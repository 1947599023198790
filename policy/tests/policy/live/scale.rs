//! Tests that a leader's work scales with the amount of change, not with the size of the cluster, and that the caches
//! behind this change no plan.

use berth_planner::{BackgroundPlanner, ClusterSnapshot, Plan, PlanLimits, Planner};

use super::busy::{BusyLeader, USERS, default_policy};

fn run_background_pass(
    background: &mut BackgroundPlanner,
    planner: &mut Planner,
    view: &ClusterSnapshot,
) {
    if let Some(request) = planner.background_request(view) {
        planner.accept_background_result(background.run_pass(request, &PlanLimits::default()));
    }
}

/// The mean number of records and nodes that replica, policy and planner visit when one job ends and another arrives.
fn visits_per_job_end(nodes: u64, waiting: usize, users: u64) -> u64 {
    const ENDS: u64 = 100;
    let mut cluster = BusyLeader::new(nodes, crate::large_cluster_planner());
    cluster.users = users;
    cluster.warm_up(waiting, |_, _| {});
    // The learned policy takes over after a background pass. Its first round reads all jobs, so it is not measured.
    cluster.tick(1_000);
    let first_round = cluster.round(
        |planner, view| {
            run_background_pass(&mut BackgroundPlanner::new(default_policy()), planner, view)
        },
        |_| (),
    );
    assert!(first_round.is_some(), "pending jobs trigger a round");

    let before = berth_state::visit_count();
    let mut checks = 0;
    let mut starts = 0;
    for _ in 0..ENDS {
        cluster.end_random_job();
        cluster.submit();
        cluster.tick(25);
        while let Some(stats) = cluster.round(|_, _| {}, |plan| plan.stats) {
            checks += stats.node_checks;
            starts += stats.starts as u64;
        }
    }
    // The measurement means something only if jobs kept starting and the queue stayed long.
    assert!(starts > ENDS / 2, "{starts}");
    assert!(cluster.replica.state().pending.len() > waiting * 9 / 10);
    let visits = berth_state::visit_count() - before;
    assert!(visits > 0, "counting visits needs debug assertions");
    (visits + checks) / ENDS
}

/// Slow tests, which `.config/nextest.toml` selects by this module's name.
mod full_size {
    use super::*;

    #[test]
    fn job_end_costs_about_the_same_on_a_100x_cluster() {
        let small = visits_per_job_end(100, 1_000, USERS);
        let large = visits_per_job_end(10_000, 100_000, USERS);
        println!("{small} visits on 100 nodes, {large} on 10,000");
        assert!(large <= 3 * small);
    }

    #[test]
    fn job_end_costs_about_the_same_on_a_10x_cluster() {
        let small = visits_per_job_end(100, 1_000, USERS);
        let large = visits_per_job_end(1_000, 10_000, USERS);
        assert!(large <= 3 * small, "{large} visits against {small}");
    }

    #[test]
    fn job_end_visits_fewer_records_than_there_are_users() {
        let visits = visits_per_job_end(300, 10_000, 10_000);
        assert!(visits < 10_000, "{visits}");
    }

    /// The audited planner does the comparison, and panics on a mismatch.
    #[test]
    fn incremental_planner_matches_a_fresh_one() {
        // With background passes at every cluster size, and then at none.
        for background_threshold in [0, usize::MAX] {
            let planner = Planner::with_background_passes(background_threshold).audited(true);
            let mut cluster = BusyLeader::new(20, planner);
            let mut background = BackgroundPlanner::new(default_policy());
            cluster.warm_up(300, |_, _| {});
            let mut evictions = 0;
            let mut has_reserved = false;
            for number in 0..60 {
                for _ in 0..3 {
                    cluster.end_random_job();
                }
                cluster.submit();
                // Long enough in total for jobs to become overdue, and to reach their time limits.
                cluster.tick(290_000);
                let mut count = |plan: &Plan| {
                    evictions += plan.stats.evictions;
                    has_reserved |= plan.reservation.is_some();
                };
                cluster.round(
                    |planner, view| {
                        if number % 3 == 0 {
                            run_background_pass(&mut background, planner, view)
                        }
                    },
                    &mut count,
                );
                while cluster.round(|_, _| {}, &mut count).is_some() {}
            }
            assert!(evictions > 0, "no eviction was compared");
            assert!(has_reserved, "no backfill reservation was compared");
        }
    }
}

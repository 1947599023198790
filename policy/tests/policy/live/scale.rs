//! A leader's work follows the change, not the size of the cluster.

use berth_planner::{Plan, PlanLimits, Planner, Reviewer, View};

use super::busy::{Busy, USERS, default_policy};

fn review(reviewer: &mut Reviewer, planner: &mut Planner, view: &View) {
    if let Some(request) = planner.review_request(view) {
        planner.heed(reviewer.review(request, &PlanLimits::default()));
    }
}

/// The mean number of records and nodes that replica, policy and planner look at when one job ends and another arrives.
fn visits_per_end(nodes: u64, waiting: usize, users: u64) -> u64 {
    const ENDS: u64 = 100;
    let mut busy = Busy::new(nodes, Planner::with_reviews(0));
    busy.users = users;
    busy.warm_up(waiting, |_, _| {});
    // After a review, the network decides. Its first round reads all jobs.
    busy.tick(1_000);
    busy.round(
        |planner, view| review(&mut Reviewer::new(default_policy()), planner, view),
        |_| (),
    )
    .expect("jobs wait");
    let (before, mut checks, mut starts) = (berth_state::visits(), 0, 0);
    for _ in 0..ENDS {
        busy.end_one();
        busy.submit();
        busy.tick(25);
        while let Some(stats) = busy.round(|_, _| {}, |plan| plan.stats) {
            checks += stats.node_checks;
            starts += stats.starts as u64;
        }
    }
    assert!(starts > ENDS / 2, "{starts}");
    assert!(busy.replica.state().pending.len() > waiting * 9 / 10);
    let visits = berth_state::visits() - before;
    assert!(visits > 0, "only builds with debug assertions count");
    (visits + checks) / ENDS
}

mod full_size {
    use super::*;

    #[test]
    fn one_end_costs_about_the_same_on_a_hundred_times_the_cluster() {
        let (small, large) = (
            visits_per_end(100, 1_000, USERS),
            visits_per_end(10_000, 100_000, USERS),
        );
        println!("{small} visits on 100 nodes, {large} on 10,000");
        assert!(large <= 3 * small);
    }

    #[test]
    fn one_end_costs_about_the_same_on_ten_times_the_cluster() {
        assert!(visits_per_end(1_000, 10_000, USERS) <= 3 * visits_per_end(100, 1_000, USERS));
    }

    #[test]
    fn one_end_visits_fewer_records_than_there_are_users() {
        let visits = visits_per_end(300, 10_000, 10_000);
        assert!(visits < 10_000, "{visits}");
    }

    /// An audited planner panics otherwise.
    #[test]
    fn a_warm_planner_makes_the_plans_of_a_fresh_one() {
        for reviews_from in [0, usize::MAX] {
            let mut busy = Busy::new(20, Planner::with_reviews(reviews_from).audited(true));
            let mut reviewer = Reviewer::new(default_policy());
            busy.warm_up(300, |_, _| {});
            let (mut evictions, mut promises) = (0, 0);
            for number in 0..60 {
                (0..3).for_each(|_| busy.end_one());
                busy.submit();
                // Long enough in all for jobs to become overdue, and to reach their time limits.
                busy.tick(290_000);
                let mut count = |plan: &Plan| {
                    evictions += plan.stats.evictions;
                    promises += usize::from(plan.reservation.is_some());
                };
                busy.round(
                    |planner, view| {
                        if number % 3 == 0 {
                            review(&mut reviewer, planner, view)
                        }
                    },
                    &mut count,
                );
                while busy.round(|_, _| {}, &mut count).is_some() {}
            }
            assert!(evictions > 0 && promises > 0, "{evictions} {promises}");
        }
    }
}

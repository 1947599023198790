//! Priorities, the bound on delays, fair share, and the order that is shown.

use berth_types::JobSpec;

use super::{HOUR, MINUTE, Site, policies};

/// No job is preempted in these tests.
pub(super) fn site(policy: &str, nodes: &[u16]) -> Site {
    let mut site = Site::new(policy, nodes);
    site.set_queue("default", |queue| queue.min_run_ms = Some(1_000 * HOUR));
    site
}

pub(super) fn of(user: &str, expected_ms: u64) -> impl Fn(&mut JobSpec) {
    move |spec| (spec.user, spec.expected_ms) = (user.to_owned(), expected_ms)
}

#[test]
fn backfill_delays_no_higher_priority_whatever_it_claims() {
    for policy in policies() {
        let mut site = site(policy, &[4]);
        let first = site.start(2, |spec| spec.time_limit_ms = HOUR);
        let urgent = site.submit(4, |spec| spec.priority = 9);
        let long = site.submit(1, |spec| {
            (spec.expected_ms, spec.time_limit_ms) = (MINUTE, 50 * HOUR)
        });
        site.pass(7 * MINUTE);
        assert!(!site.runs(long));
        site.lab.end(first, 0);
        site.pass(7 * MINUTE);
        assert!(site.runs(urgent));
    }
}

#[test]
fn the_second_higher_priority_is_not_delayed_either_and_harmless_jobs_pass() {
    for policy in ["learned", "fifo", "fifo:backfill=greedy"] {
        let mut site = site(policy, &[4, 4]);
        for _ in 0..2 {
            site.start(3, |spec| spec.time_limit_ms = 2 * HOUR);
        }
        for _ in 0..2 {
            site.submit(4, |spec| spec.priority = 9);
        }
        let long = site.submit(1, |_| {});
        let short = site.submit(1, |spec| spec.time_limit_ms = HOUR);
        let without_gpu = site.submit(1, |spec| {
            let resources = &mut spec.groups[0].resources;
            (resources.milligpu, resources.millicpu) = (0, 4_000);
        });
        site.pass(MINUTE);
        assert_eq!(
            [long, short, without_gpu].map(|job| site.runs(job)),
            [false, true, true]
        );
        assert!(
            site.round().waiting[&long]
                .text
                .contains("has a higher priority")
        );
    }
}

#[test]
fn small_jobs_do_not_use_up_a_limit_that_a_higher_priority_waits_for() {
    for policy in policies() {
        for by_user in [false, true] {
            let mut site = site(policy, &[8]);
            site.set_queue("default", |queue| match by_user {
                true => queue.user_limit_milligpu = Some(4_000),
                false => queue.limit_milligpu = Some(4_000),
            });
            let first = site.start(2, |_| {});
            let urgent = site.submit(4, |spec| spec.priority = 1);
            let small = site.submit(1, |_| {});
            site.pass(7 * MINUTE);
            site.lab.end(first, 0);
            site.pass(7 * MINUTE);
            assert!(site.runs(urgent) && !site.runs(small));
        }
    }
}

#[test]
fn a_job_that_can_never_start_holds_nobody_up_and_says_so() {
    let mut site = site("learned", &[4]);
    let large = site.submit(3, |spec| spec.priority = 1);
    site.set_queue("default", |queue| queue.limit_milligpu = Some(2_000));
    site.start(1, |_| {});
    let state = &site.lab.state;
    let why = berth_planner::why(state, &state.jobs[&large], None, site.lab.now_ms);
    assert!(
        why.unblock
            .starts_with("only a higher limit (`berth queue set default --limit 3`)"),
        "{why:?}"
    );
}

#[test]
fn with_strict_backfill_an_endless_stream_of_small_jobs_delays_an_earlier_one_by_the_bound() {
    for policy in policies() {
        for (gpus, limit, user) in [(2, None, "ann"), (2, None, "bo"), (8, Some(2_000), "ann")] {
            let mut site = site(policy, &[gpus]);
            site.set_queue("default", |queue| queue.limit_milligpu = limit);
            site.set_terms(|terms| terms.strict_backfill = Some(true));
            site.start(1, |_| {});
            let large = site.submit(2, of("ann", 40 * HOUR));
            // Two hours past its turn, and the half hours for which the two jobs that run by then go on.
            for _ in 0..7 {
                if site.runs(large) {
                    break;
                }
                site.submit(1, of(user, MINUTE));
                site.submit(1, of(user, MINUTE));
                site.pass(30 * MINUTE);
                if let Some(oldest) = site.lab.state.active.get_min().filter(|job| **job != large) {
                    site.lab.end(*oldest, 0);
                }
            }
            assert!(site.runs(large), "behind {user}, with the limit {limit:?}");
        }
    }
}

#[test]
fn users_take_turns_whatever_they_claim() {
    for policy in policies() {
        let mut site = Site::new(policy, &[1]);
        for name in ["oak", "elm", "ash"] {
            site.submit(1, |spec| {
                of("bo", 1_000)(spec);
                name.clone_into(&mut spec.name);
            });
        }
        for _ in 0..3 {
            site.submit(1, of("cy", 10 * HOUR));
        }
        let mut users = Vec::new();
        for minutes in [10, 20, 20, 20, 20, 20] {
            site.pass(7 * MINUTE);
            let job = site
                .lab
                .state
                .active_jobs()
                .next()
                .expect("one runs")
                .clone();
            site.lab.now_ms += minutes * MINUTE;
            site.lab.end(job.id, 0);
            users.push(job.spec.user.clone());
        }
        assert_eq!(users, ["bo", "cy", "bo", "cy", "bo", "cy"]);
    }
}

#[test]
fn without_fair_share_estimates_count_as_far_as_they_have_held() {
    for (ran_ms, is_believed) in [(MINUTE, true), (3 * HOUR, false)] {
        let mut site = Site::new("learned", &[1]);
        site.set_queue("default", |queue| queue.fair_share = Some(false));
        for _ in 0..3 {
            let job = site.start(1, of("bo", MINUTE));
            site.lab.now_ms += ran_ms;
            site.lab.end(job, 0);
        }
        site.submit(1, of("cy", 10 * MINUTE));
        let renamed = site.submit(1, |spec| {
            of("bo", MINUTE)(spec);
            "other".clone_into(&mut spec.name);
        });
        site.round();
        assert_eq!(site.runs(renamed), is_believed);
    }
}

#[test]
fn jobs_start_in_the_order_that_is_shown() {
    for policy in ["learned", "fifo", "sjf"] {
        let mut site = Site::new(policy, &[1]);
        let mut running = site.start(1, |_| {});
        for (user, hours) in [("bo", 20), ("bo", 5), ("bo", 1), ("cy", 9)] {
            site.submit(1, of(user, hours * HOUR));
        }
        site.submit(1, |spec| spec.priority = -1);
        site.lab.now_ms += MINUTE;
        let order = site.round().order.expect("it is due");
        let shown = Vec::from_iter(order.all(&site.lab.state));
        assert!(shown.len() == 5 && !shown.is_sorted());
        for job in shown {
            assert_eq!(order.ahead(&site.lab.state, &site.lab.state.jobs[&job]), 0);
            site.lab.now_ms += MINUTE;
            site.lab.end(running, 0);
            site.round();
            assert!(site.runs(job), "job {job} is next");
            running = job;
        }
    }
}

/// More jobs than a plan starts would fit, but their GPUs are kept for a gang.
#[test]
fn a_round_that_starts_nothing_does_not_ask_for_the_next_at_once() {
    let mut site = Site::new("learned", &[8; 66]);
    site.start(1, |spec| spec.priority = 1);
    site.submit(66 * 8, |spec| spec.priority = 1);
    for _ in 0..520 {
        site.submit(1, |_| {});
    }
    site.lab.now_ms += HOUR;
    let plan = site.round();
    assert!(plan.bundles.is_empty() && !plan.stats.cut);
    assert!(
        plan.wake_ms >= Some(site.lab.now_ms + MINUTE),
        "{:?}",
        plan.wake_ms
    );
}

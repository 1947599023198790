//! What teams cost: two leaders with the same 10,000 users and the same jobs, one of them with 1,000 teams, in turns.

use std::time::Duration;

use berth_api::Request;
use berth_planner::{LARGE_CLUSTER, Planner, Reviewer};
use berth_types::{Budget, Period, SiteConfig, Team};
use rustix::time::{ClockId, clock_gettime};

use crate::busy::{Busy, default_policy};

const USERS_PER_TEAM: u64 = 10;
const TEAMS_PER_DEPARTMENT: u64 = 25;
const ROUNDS: u32 = 200;
const REVIEWS: u32 = 5;
/// Batches of submissions, and the size of each.
const SUBMISSIONS: (u32, u32) = (200, 64);

/// Teams have weights, limits and budgets, and their departments quotas.
fn site(teams: u64) -> SiteConfig {
    let mut site = SiteConfig::default();
    for number in 0..teams {
        let parent = format!("department{}", number / TEAMS_PER_DEPARTMENT);
        let department = site.teams.entry(parent.clone()).or_default();
        department.quota.insert("gpus".into(), 64_000);
        let users = number * USERS_PER_TEAM..(number + 1) * USERS_PER_TEAM;
        let mut team = Team {
            parent,
            members: users.map(|user| format!("user{user}")).collect(),
            weight: 1 + (number % 3) as u32,
            budget: Some(Budget {
                gpu_ms: 10_000 * 3_600_000,
                period: Period::Month,
                is_strict: false,
            }),
            ..Team::default()
        };
        team.limits.total.insert("gpus".into(), 128_000);
        site.teams.insert(format!("team{number}"), team);
    }
    site
}

/// A master has its reviewer on another thread. Here it runs between rounds, and is timed on its own.
struct Leader {
    busy: Busy,
    reviewer: Reviewer,
}

impl Leader {
    /// With a node and ten waiting jobs for each team, whether or not the teams are configured.
    fn new(teams: u64, config: SiteConfig) -> Self {
        let mut leader = Self {
            busy: Busy::new(teams, Planner::with_reviews(LARGE_CLUSTER)),
            reviewer: Reviewer::new(default_policy()),
        };
        leader.busy.users = teams * USERS_PER_TEAM;
        leader.apply(config);
        leader.busy.warm_up(10 * teams as usize, |_, _| ());
        let state = leader.busy.replica.state();
        println!(
            "{} teams, {} jobs running, {} waiting",
            state.teams.config.teams.len(),
            state.active.len(),
            state.pending.len()
        );
        leader
    }

    fn apply(&mut self, config: SiteConfig) {
        self.busy.call(Request::ApplyConfig {
            config: config.into(),
            revision: None,
        });
        self.busy.tick(20);
    }

    fn replace_job(&mut self, with_review: bool) {
        let (busy, reviewer) = (&mut self.busy, &mut self.reviewer);
        busy.end_one();
        busy.submit();
        busy.tick(25);
        let limits = busy.limits.clone();
        busy.round(
            |planner, view| {
                if with_review && let Some(request) = planner.review_request(view) {
                    planner.heed(reviewer.review(request, &limits));
                }
            },
            |_| (),
        );
    }
}

fn cpu_time() -> Duration {
    Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).expect("it is positive")
}

fn compare(what: &str, leaders: &mut [Leader; 2], turns: u32, step: impl Fn(&mut Leader)) {
    let mut times: [Vec<Duration>; 2] = Default::default();
    for _ in 0..turns {
        for (leader, times) in leaders.iter_mut().zip(&mut times) {
            let began = cpu_time();
            step(leader);
            times.push(cpu_time() - began);
        }
    }
    let [(without, plain), (with, teams)] = times.map(|mut times| {
        times.sort_unstable();
        let [median, tail] = [50, 99].map(|percent| times[times.len() * percent / 100]);
        let mean = times.iter().sum::<Duration>() / turns;
        (
            median,
            format!("mean {mean:.2?}, 99th percentile {tail:.2?}"),
        )
    });
    let ratio = with.div_duration_f64(without);
    println!(
        "{what}: median {without:.2?} without teams ({plain}), {with:.2?} with them ({teams}): {ratio:.2}"
    );
}

pub(crate) fn measure(teams: u64) {
    let mut leaders = [0, teams].map(|configured| Leader::new(teams, site(configured)));
    compare("a round with a review", &mut leaders, REVIEWS, |leader| {
        leader.replace_job(true)
    });
    compare(
        "a job's end and the round after it",
        &mut leaders,
        ROUNDS,
        |leader| leader.replace_job(false),
    );
    compare(
        &format!("{} submissions", SUBMISSIONS.1),
        &mut leaders,
        SUBMISSIONS.0,
        |Leader { busy, .. }| {
            (0..SUBMISSIONS.1).for_each(|_| busy.submit());
            busy.tick(1);
        },
    );
    let (config, began) = (site(teams + 1), cpu_time());
    leaders[1].apply(config);
    println!("adding a team: {:.2?}", cpu_time() - began);
}

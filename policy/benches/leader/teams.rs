//! What teams cost: two leaders with the same 10,000 users and the same jobs, one of them with 1,000 teams, in turns.

use std::time::{Duration, Instant};

use berth_api::Request;
use berth_planner::Planner;
use berth_types::{Budget, Period, SiteConfig, Team};

use crate::busy::Busy;

const USERS_PER_TEAM: u64 = 10;
const TEAMS_PER_DEPARTMENT: u64 = 25;
const ROUNDS: u32 = 200;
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

fn compare(what: &str, leaders: &mut [Busy; 2], turns: u32, step: impl Fn(&mut Busy)) {
    let mut times: [Vec<Duration>; 2] = Default::default();
    for _ in 0..turns {
        for (busy, times) in leaders.iter_mut().zip(&mut times) {
            let began = Instant::now();
            step(busy);
            times.push(began.elapsed());
        }
    }
    let [without, with] = times.map(|mut times| {
        times.sort_unstable();
        times[times.len() / 2]
    });
    let ratio = with.div_duration_f64(without);
    println!("{what}: median {without:.2?} without teams, {with:.2?} with them: {ratio:.2}");
}

/// With a node and ten waiting jobs for each team.
pub(crate) fn measure(teams: u64) {
    let mut leaders = [0, teams].map(|configured| {
        let mut busy = Busy::new(teams, Planner::new());
        busy.users = teams * USERS_PER_TEAM;
        busy.call(Request::ApplyConfig {
            config: site(configured).into(),
            revision: None,
        });
        busy.tick(20);
        busy.warm_up(10 * teams as usize, |_, _| ());
        let state = busy.replica.state();
        println!(
            "{} teams, {} jobs running, {} waiting",
            state.teams.config.teams.len(),
            state.active.len(),
            state.pending.len()
        );
        busy
    });
    compare(
        "a job's end and the round after it",
        &mut leaders,
        ROUNDS,
        |busy| {
            busy.end_one();
            busy.submit();
            busy.tick(25);
            busy.round(|_, _| (), |_| ());
        },
    );
    compare(
        &format!("{} submissions", SUBMISSIONS.1),
        &mut leaders,
        SUBMISSIONS.0,
        |busy| {
            (0..SUBMISSIONS.1).for_each(|_| busy.submit());
            busy.tick(1);
        },
    );
}

//! Measures the overhead of teams by alternating between two leaders with the same users and the same jobs, only one of
//! which has teams.

use std::time::Duration;

use berth_api::Request;
use berth_planner::{BackgroundPlanner, LARGE_CLUSTER_SIZE, Planner};
use berth_types::{CalendarPeriod, GpuBudget, SiteConfig, Team};
use rustix::time::{ClockId, clock_gettime};

use crate::busy::{BusyLeader, default_policy};

const USERS_PER_TEAM: u64 = 10;
const TEAMS_PER_DEPARTMENT: u64 = 25;
const DEPARTMENT_QUOTA_MILLIGPU: u64 = 64_000;
const TEAM_LIMIT_MILLIGPU: u64 = 128_000;
const TEAM_BUDGET_GPU_HOURS: u64 = 10_000;
const JOB_END_INTERVAL_MS: u64 = 25;
const ROUNDS: u32 = 200;
const BACKGROUND_PASSES: u32 = 5;
const SUBMISSION_BATCHES: u32 = 200;
const BATCH_SIZE: u32 = 64;

/// Builds teams with weights, limits and budgets, under departments with quotas.
fn site_config(teams: u64) -> SiteConfig {
    let mut site = SiteConfig::default();
    for number in 0..teams {
        let parent = format!("department{}", number / TEAMS_PER_DEPARTMENT);
        let department = site.teams.entry(parent.clone()).or_default();
        department
            .quota
            .insert("gpus".into(), DEPARTMENT_QUOTA_MILLIGPU);
        let users = number * USERS_PER_TEAM..(number + 1) * USERS_PER_TEAM;
        let mut team = Team {
            parent,
            members: users.map(|user| format!("user{user}")).collect(),
            weight: 1 + (number % 3) as u32,
            budget: Some(GpuBudget {
                gpu_ms: TEAM_BUDGET_GPU_HOURS * 3_600_000,
                period: CalendarPeriod::Month,
                is_strict: false,
            }),
            ..Team::default()
        };
        team.limits.total.insert("gpus".into(), TEAM_LIMIT_MILLIGPU);
        site.teams.insert(format!("team{number}"), team);
    }
    site
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum BackgroundPass {
    Run,
    Skip,
}

/// A master runs background passes on another thread. Here they run between rounds, and are timed separately.
struct BenchLeader {
    cluster: BusyLeader,
    background: BackgroundPlanner,
}

impl BenchLeader {
    /// Creates one node and ten pending jobs per team, whether or not `config` defines the teams.
    fn new(teams: u64, config: SiteConfig) -> Self {
        let mut leader = Self {
            cluster: BusyLeader::new(teams, Planner::with_background_passes(LARGE_CLUSTER_SIZE)),
            background: BackgroundPlanner::new(default_policy()),
        };
        leader.cluster.users = teams * USERS_PER_TEAM;
        leader.apply_config(config);
        leader.cluster.warm_up(10 * teams as usize, |_, _| ());
        let state = leader.cluster.replica.state();
        println!(
            "{} teams, {} jobs running, {} waiting",
            state.teams.config.teams.len(),
            state.active.len(),
            state.pending.len()
        );
        leader
    }

    fn apply_config(&mut self, config: SiteConfig) {
        self.cluster.call(Request::ApplyConfig {
            config: config.into(),
            revision: None,
            known_version: SiteConfig::VERSION,
        });
        self.cluster.tick(20);
    }

    /// Ends one job, submits another, and runs a round.
    fn replace_job(&mut self, pass: BackgroundPass) {
        let cluster = &mut self.cluster;
        let background = &mut self.background;
        cluster.end_random_job();
        cluster.submit();
        cluster.tick(JOB_END_INTERVAL_MS);
        let limits = cluster.limits.clone();
        cluster.round(
            |planner, view| {
                if pass == BackgroundPass::Run
                    && let Some(request) = planner.background_request(view)
                {
                    planner.accept_background_result(background.run_pass(request, &limits));
                }
            },
            |_| (),
        );
    }
}

fn cpu_time() -> Duration {
    Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).expect("CPU time is not negative")
}

/// Returns the median, and the other statistics as text.
fn summarise(mut times: Vec<Duration>) -> (Duration, String) {
    times.sort_unstable();
    let [median, p99] = [50, 99].map(|percent| times[times.len() * percent / 100]);
    let mean = times.iter().sum::<Duration>() / times.len() as u32;
    let details = format!("mean {mean:.2?}, 99th percentile {p99:.2?}");
    (median, details)
}

/// Times `step` alternately on the leader without teams and on the one with them.
fn compare(
    label: &str,
    leaders: &mut [BenchLeader; 2],
    iterations: u32,
    step: impl Fn(&mut BenchLeader),
) {
    let mut times: [Vec<Duration>; 2] = Default::default();
    for _ in 0..iterations {
        for (leader, times) in leaders.iter_mut().zip(&mut times) {
            let started = cpu_time();
            step(leader);
            times.push(cpu_time() - started);
        }
    }
    let [(without, plain_stats), (with, team_stats)] = times.map(summarise);
    let ratio = with.div_duration_f64(without);
    println!(
        "{label}: median {without:.2?} without teams ({plain_stats}), {with:.2?} with them ({team_stats}): {ratio:.2}"
    );
}

pub(crate) fn measure(teams: u64) {
    let mut leaders = [0, teams].map(|configured| BenchLeader::new(teams, site_config(configured)));
    compare(
        "a round with a review",
        &mut leaders,
        BACKGROUND_PASSES,
        |leader| leader.replace_job(BackgroundPass::Run),
    );
    compare(
        "a job's end and the round after it",
        &mut leaders,
        ROUNDS,
        |leader| leader.replace_job(BackgroundPass::Skip),
    );
    compare(
        &format!("{BATCH_SIZE} submissions"),
        &mut leaders,
        SUBMISSION_BATCHES,
        |BenchLeader { cluster, .. }| {
            for _ in 0..BATCH_SIZE {
                cluster.submit();
            }
            cluster.tick(1);
        },
    );

    let [_, with_teams] = &mut leaders;
    let config = site_config(teams + 1);
    let started = cpu_time();
    with_teams.apply_config(config);
    println!("adding a team: {:.2?}", cpu_time() - started);
}

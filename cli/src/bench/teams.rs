//! `berth bench submit --teams N`: the same users submit to two temporary clusters alternately, one of which has teams.

use std::time::{Duration, Instant};

use berth_types::{CalendarPeriod, GpuBudget, SiteConfig, Team};
use serde_json::json;

use super::load::{self, LoadConfig, RequestMix, StopCondition, trivial_job};
use super::submit::{pick_master, temporary_cluster};
use super::target::BenchTarget;
use crate::args::BenchSubmitArgs;
use crate::context::CommandContext;
use crate::failure::CliError;
use crate::show::{CommandOutput, field_list};

const USERS_PER_TEAM: u64 = 10;
const TEAMS_PER_DEPARTMENT: u64 = 25;
/// Rounds are bounded by count, not time, so that both queues grow equally.
const ROUND_SUBMISSIONS: u64 = 5_000;

fn site_with_teams(teams: u64) -> SiteConfig {
    let mut site = SiteConfig::default();
    for number in 0..teams {
        let mut team = Team {
            parent: format!("department{}", number / TEAMS_PER_DEPARTMENT),
            members: (0..USERS_PER_TEAM)
                .map(|user| load::user_name(number * USERS_PER_TEAM + user))
                .collect(),
            budget: Some(GpuBudget {
                gpu_ms: 10_000 * 3_600_000,
                period: CalendarPeriod::Month,
                is_strict: false,
            }),
            ..Team::default()
        };
        team.limits.total.insert("gpus".into(), 128_000);
        site.teams
            .entry(team.parent.clone())
            .or_default()
            .quota
            .insert("gpus".into(), 64_000);
        site.teams.insert(format!("team{number}"), team);
    }
    site
}

/// Runs until the cluster without teams has been under load for `--seconds`.
pub(super) async fn compare(
    context: &CommandContext,
    args: &BenchSubmitArgs,
    teams: u64,
) -> Result<CommandOutput, CliError> {
    if !context.address()?.is_default {
        return Err(CliError::usage(
            "--teams would replace the cluster's configuration",
            "select no cluster to use temporary ones",
        ));
    }
    let mut clusters = Vec::new();
    for team_count in [0, teams] {
        let target = BenchTarget::new(context, &temporary_cluster(args)).await?;
        let client = target.client(context)?;
        client
            .apply_config(site_with_teams(team_count), None)
            .await?;
        let load = LoadConfig {
            master: pick_master(&client, args.follower).await?,
            dialler: client.dialler(),
            connections: args.connections,
            clients: args.clients,
            spec: trivial_job("", 0),
            measure_from: Instant::now(),
            until: StopCondition::Accepted(ROUND_SUBMISSIONS),
        };
        clusters.push((target, load));
    }
    let mut times = [Duration::ZERO; 2];
    let mut submitted = 0;
    while times[0].as_secs() < args.seconds {
        for index in [0, 1, 1, 0] {
            let start = Instant::now();
            load::run_with(
                &clusters[index].1,
                RequestMix::RandomUsers(teams * USERS_PER_TEAM),
            )
            .await?;
            times[index] += start.elapsed();
        }
        submitted += 2 * ROUND_SUBMISSIONS;
    }
    let [without, with] = times.map(|time| submitted as f64 / time.as_secs_f64());
    let ratio = with / without;
    Ok(CommandOutput {
        text: field_list(&[
            ("users", (teams * USERS_PER_TEAM).to_string()),
            (
                "without teams",
                format!("{without:.0} submissions a second"),
            ),
            ("with teams", format!("{with:.0} submissions a second")),
            ("ratio", format!("{ratio:.2}")),
        ]),
        json: json!({ "teams": teams, "rate": without, "rate_with_teams": with, "ratio": ratio }),
        names: vec![format!("{ratio:.2}")],
    })
}

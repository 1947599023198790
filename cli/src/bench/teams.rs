//! `berth bench submit --teams N`: the same users submit to two temporary clusters in turns, one of which has teams.

use std::time::{Duration, Instant};

use berth_types::{Budget, Period, SiteConfig, Team};
use serde_json::json;

use super::load::{self, Calls, Load, Until, trivial_job};
use super::submit::{own_cluster, pick_master};
use super::target::Target;
use crate::args::BenchSubmit;
use crate::context::Context;
use crate::failure::Failure;
use crate::show::{View, facts};

const USERS_PER_TEAM: u64 = 10;
const TEAMS_PER_DEPARTMENT: u64 = 25;
/// Submissions in one turn. With a number instead of a time, both queues grow alike.
const TURN: u64 = 5_000;

fn site(teams: u64) -> SiteConfig {
    let mut site = SiteConfig::default();
    for number in 0..teams {
        let mut team = Team {
            parent: format!("department{}", number / TEAMS_PER_DEPARTMENT),
            members: (0..USERS_PER_TEAM)
                .map(|user| load::user_name(number * USERS_PER_TEAM + user))
                .collect(),
            budget: Some(Budget {
                gpu_ms: 10_000 * 3_600_000,
                period: Period::Month,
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

/// Ends once the cluster without teams has had `--seconds`.
pub(super) async fn compare(
    context: &Context,
    args: &BenchSubmit,
    teams: u64,
) -> Result<View, Failure> {
    if !context.address()?.default {
        return Err(Failure::usage(
            "--teams would replace the cluster's configuration",
            "select no cluster to use temporary ones",
        ));
    }
    let mut sides = Vec::new();
    for configured in [0, teams] {
        let target = Target::new(context, &own_cluster(args)).await?;
        let client = target.client(context)?;
        client.apply_config(site(configured), None).await?;
        let load = Load {
            master: pick_master(&client, args.follower).await?,
            dialler: client.dialler(),
            connections: args.connections,
            clients: args.clients,
            spec: trivial_job("", 0),
            count_from: Instant::now(),
            until: Until::Accepted(TURN),
        };
        sides.push((target, load));
    }
    let (mut times, mut each) = ([Duration::ZERO; 2], 0);
    while times[0].as_secs() < args.seconds {
        for side in [0, 1, 1, 0] {
            let began = Instant::now();
            load::run_with(&sides[side].1, Calls::OfUsers(teams * USERS_PER_TEAM)).await?;
            times[side] += began.elapsed();
        }
        each += 2 * TURN;
    }
    let [without, with] = times.map(|time| each as f64 / time.as_secs_f64());
    let ratio = with / without;
    Ok(View {
        text: facts(&[
            ("users", (teams * USERS_PER_TEAM).to_string()),
            (
                "without teams",
                format!("{without:.0} submissions a second"),
            ),
            ("with teams", format!("{with:.0} submissions a second")),
            ("ratio", format!("{ratio:.2}")),
        ]),
        value: json!({ "teams": teams, "rate": without, "rate_with_teams": with, "ratio": ratio }),
        names: vec![format!("{ratio:.2}")],
    })
}

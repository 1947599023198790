//! `sshare`. Usage is the thousandths of GPUs that a team has held on average.

use std::collections::BTreeMap;

use berth_types::allotment::CLUSTER_NAME;
use berth_types::{SiteConfig, Team, TeamView};

use super::teams::{Association, associations, passes};
use super::units::or;
use super::{Site, format};
use crate::Refusal;
use crate::options::Options;

/// Its fields.
pub const FIELDS: &str = "Account -20 Account\nUser 10 User\nRawShares 10 RawShares\nNormShares 11 NormShares\nRawUsage 11 RawUsage
    NormUsage 11 NormUsage\nEffectvUsage 13 EffectvUsage\nFairShare 10 FairShare\nLevelFS 10 LevelFS\nCluster 10 Cluster\nPartition 12 Partition
    GrpTRESMins 30 GrpTRESMins\nGrpTRESRaw 30 GrpTRESRaw\nTRESRunMins 30 TRESRunMins";

/// What competes directly below a team.
#[derive(Clone, Copy, Default)]
struct Level {
    weights: u64,
    usage: u64,
    /// Of the jobs of a parent itself, which have a weight of 1.
    own_usage: u64,
}

/// By parent, with `""` for the top.
fn levels<'c>(config: &'c SiteConfig, usage: &dyn Fn(&str) -> u64) -> BTreeMap<&'c str, Level> {
    let mut levels = BTreeMap::<&str, Level>::new();
    for (name, team) in &config.teams {
        let level = levels.entry(&team.parent).or_default();
        level.weights += u64::from(team.weight);
        level.usage += usage(name);
    }
    for (name, level) in &mut levels {
        level.weights += u64::from(config.teams.get(*name).is_some_and(has_members));
        level.own_usage = usage(name).saturating_sub(level.usage);
        level.usage += level.own_usage;
    }
    levels
}

fn has_members(team: &Team) -> bool {
    team.members.len() + team.groups.len() > 0
}

/// The rank of each team with members, from 1 for the first down to 1/N: by usage for weight, from the top of the tree down.
fn ranks<'c>(
    config: &'c SiteConfig,
    levels: &BTreeMap<&str, Level>,
    usage: &dyn Fn(&str) -> u64,
) -> BTreeMap<&'c str, f64> {
    let served = |usage: u64, weight: u32| (u128::from(usage) << 32) / u128::from(weight.max(1));
    let teams = config.teams.iter().filter(|(_, team)| has_members(team));
    let mut paths = Vec::from_iter(teams.map(|(name, _)| {
        let own = levels
            .get(name.as_str())
            .map(|level| served(level.own_usage, 1));
        let above = config
            .lineage(name)
            .map(|(name, team)| served(usage(name), team.weight));
        // Teams without usage are equal, whatever their depth.
        let mut path = Vec::from_iter(
            own.into_iter()
                .chain(above)
                .skip_while(|served| *served == 0),
        );
        path.reverse();
        (path, name.as_str())
    }));
    paths.sort();
    let ahead = |path: &Vec<u128>| paths.partition_point(|(other, _)| other < path) as f64;
    paths
        .iter()
        .map(|(path, name)| (*name, 1.0 - ahead(path) / paths.len() as f64))
        .collect()
}

/// Its text.
///
/// # Errors
/// For an unknown field.
pub fn text(
    config: &SiteConfig,
    views: &[TeamView],
    options: &Options,
    site: &Site,
) -> Result<String, Refusal> {
    let partition = if options.has("partition") {
        "Partition"
    } else {
        ""
    };
    let usual = match options.has("long") {
        true => "NormUsage,EffectvUsage,FairShare,LevelFS,GrpTRESMins,TRESRunMins",
        false => "EffectvUsage,FairShare",
    };
    let usual = format!("Account,User,{partition},RawShares,NormShares,RawUsage,{usual}");
    let columns = format::sized_columns(FIELDS, &or(options.list("format").join(","), &usual))?;
    let (accounts, mut users) = (options.list("accounts"), options.list("users"));
    users.extend(users.is_empty().then_some(site.user.as_str()));
    let is_shown = |team: &str| !options.has("Users") && passes(&accounts, team);
    let mut rows = associations(config, &users);
    rows.retain(|row| match row.user {
        "" => is_shown(row.account),
        user => passes(&accounts, row.account) && (options.has("all") || users.contains(&user)),
    });
    let views = BTreeMap::from_iter(views.iter().map(|view| (view.name.as_str(), view)));
    let usage = |team: &str| views.get(team).map_or(0, |view| view.average_milligpu);
    let levels = levels(config, &usage);
    let ranks = ranks(config, &levels, &usage);
    let part = |part: u64, whole: u64| part as f64 / whole.max(1) as f64;
    let value = |row: &Association<'_>, field: &str| {
        let (team, usage) = (&config.teams[row.account], usage(row.account));
        let siblings = levels[team.parent.as_str()];
        let (share, used) = (
            part(team.weight.into(), siblings.weights),
            part(usage, siblings.usage),
        );
        match (field, row.user, team.budget.zip(views.get(row.account))) {
            ("Account", ..) => row.indented(config, is_shown),
            ("User", ..) => row.user.to_owned(),
            ("Partition", ..) => row.partition.to_owned(),
            ("Cluster", ..) => CLUSTER_NAME.to_owned(),
            ("RawShares", "", _) => team.weight.to_string(),
            // Members have equal shares.
            ("RawShares", ..) => "1".to_owned(),
            ("NormShares", "", _) => format!("{share:.6}"),
            ("RawUsage", "", _) => usage.to_string(),
            ("NormUsage", "", _) => format!("{:.6}", part(usage, levels[""].usage)),
            ("EffectvUsage", "", _) => format!("{used:.6}"),
            ("FairShare", user, _) if !user.is_empty() => format!("{:.6}", ranks[row.account]),
            ("LevelFS", "", _) => format!("{:.6}", share / used),
            ("GrpTRESMins", "", Some((budget, _))) => {
                format!("gres/gpu={}", budget.gpu_ms / 60_000)
            }
            ("GrpTRESRaw", "", Some((_, view))) => {
                format!("gres/gpu={}", view.spent_gpu_ms / 60_000)
            }
            _ => String::new(),
        }
    };
    Ok(format::lay_out_sized(&columns, &rows, options, value))
}

//! `sshare`. Usage is the thousandths of GPUs that a team has held on average.

use std::collections::{BTreeMap, BTreeSet};

use berth_types::slurm_env::CLUSTER_NAME;
use berth_types::{QueueView, SiteConfig, Team, TeamView};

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

fn columns(options: &Options) -> Result<Vec<format::Sized>, Refusal> {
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
    format::sized_columns(FIELDS, &or(options.list("format").join(","), &usual))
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
    let columns = columns(options)?;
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

/// The text for a cluster without teams, where queues share the cluster and users share a queue.
///
/// # Errors
/// For an unknown field.
pub fn of_queues(queues: &[QueueView], options: &Options, site: &Site) -> Result<String, Refusal> {
    let columns = columns(options)?;
    // Snakemake asks so for the accounts that a user may name, and would reject all others.
    let asks_for_members = columns
        .iter()
        .all(|column| ["Account", "User"].contains(&column.0.name));
    let (accounts, users) = (options.list("accounts"), options.list("users"));
    let is_shown = |user: &str| match users.is_empty() {
        true => options.has("all") || user == site.user,
        false => users.contains(&user),
    };
    let weights: f64 = queues
        .iter()
        .map(|queue| f64::from(queue.rules.weight))
        .sum();
    // Masters report 1000 for every queue while all usage rounds to 0.
    let has_usage = queues.iter().any(|queue| {
        queue.served_per_mille != 1_000 || queue.averages.values().any(|usage| *usage > 0)
    });
    let served = |queue: &QueueView| f64::from(queue.rules.weight) * queue.served_per_mille as f64;
    let all_served = queues.iter().map(served).sum::<f64>().max(1.0);
    let mut rows = Vec::new();
    for queue in queues.iter().filter(|queue| passes(&accounts, &queue.name)) {
        let total: u64 = queue.averages.values().sum();
        if !options.has("Users") {
            let share = f64::from(queue.rules.weight) / weights;
            let used = if has_usage {
                served(queue) / all_served
            } else {
                0.0
            };
            rows.push((queue, "", share, total, used));
        }
        if asks_for_members || !queue.terms.fair_share {
            continue;
        }
        let names = BTreeSet::from_iter(queue.averages.keys().chain([&site.user]));
        for &user in names.iter().filter(|user| is_shown(user)) {
            let usage = queue.averages.get(user).copied().unwrap_or(0);
            let used = usage as f64 / total.max(1) as f64;
            rows.push((queue, user.as_str(), 1.0 / names.len() as f64, usage, used));
        }
    }
    Ok(format::lay_out_sized(
        &columns,
        &rows,
        options,
        |&(queue, user, share, usage, used), field| match (field, user) {
            ("Account", "") | ("Partition", _) => queue.name.clone(),
            ("Account", _) => format!(" {}", queue.name),
            ("User", _) => user.to_owned(),
            ("Cluster", _) => CLUSTER_NAME.to_owned(),
            ("RawShares", "") => queue.rules.weight.to_string(),
            ("RawShares", _) => "1".to_owned(),
            ("NormShares", _) => format!("{share:.6}"),
            ("RawUsage", _) if queue.terms.fair_share => usage.to_string(),
            ("NormUsage" | "EffectvUsage", _) => format!("{used:.6}"),
            // Slurm's classic formula.
            ("FairShare", _) if !user.is_empty() => format!("{:.6}", (-used / share).exp2()),
            _ => String::new(),
        },
    ))
}

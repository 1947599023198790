//! `sshare`. Usage is the thousandths of GPUs that a team has held on average.

use std::collections::BTreeMap;

use berth_types::allotment::CLUSTER_NAME;
use berth_types::{SiteConfig, TeamView};

use super::teams::{Association, associations, passes};
use super::units::or;
use super::{Site, format};
use crate::Refusal;
use crate::options::Options;

/// Its fields.
pub const FIELDS: &str = "Account -20 Account\nUser 10 User\nRawShares 10 RawShares\nNormShares 11 NormShares\nRawUsage 11 RawUsage
    NormUsage 11 NormUsage\nEffectvUsage 13 EffectvUsage\nFairShare 10 FairShare\nLevelFS 10 LevelFS\nCluster 10 Cluster\nPartition 12 Partition
    GrpTRESMins 30 GrpTRESMins\nGrpTRESRaw 30 GrpTRESRaw\nTRESRunMins 30 TRESRunMins";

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
    let usage = |team: &str| {
        views
            .get(team)
            .map_or(0.0, |view| view.average_milligpu as f64)
    };
    // The weights and the usage of each team's children.
    let mut sums = BTreeMap::<&str, (f64, f64)>::from([("", (0.0, 0.0))]);
    for (name, team) in &config.teams {
        let sum = sums.entry(&team.parent).or_default();
        *sum = (sum.0 + f64::from(team.weight), sum.1 + usage(name));
    }
    let value = |row: &Association<'_>, field: &str| {
        let (team, usage) = (&config.teams[row.account], usage(row.account));
        let siblings = sums[team.parent.as_str()];
        let (share, used) = (
            f64::from(team.weight) / siblings.0,
            usage / siblings.1.max(1.0),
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
            ("NormUsage", "", _) => format!("{:.6}", usage / sums[""].1.max(1.0)),
            ("EffectvUsage", "", _) => format!("{used:.6}"),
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

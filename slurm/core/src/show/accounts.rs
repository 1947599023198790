//! `sacctmgr` and `sshare`. Berth has no database of accounts: they are the names that queues allow, and those of users.

use std::collections::BTreeSet;

use berth_types::QueueView;
use berth_types::allotment::{CLUSTER_NAME, USUAL_QOS};

use super::units::or;
use super::{Site, format};
use crate::Refusal;
use crate::options::Options;

const FIELDS: &str = "Account 10 Account\nAdminLevel 9 Admin None\nCluster 10 Cluster\nControlHost 15 ControlHost\nControlPort 12 ControlPort\nRPC 5 RPC
    DefaultAccount 10 Def_Acct\nDefaultQOS 9 Def_QOS\nDescription 20 Descr\nFlags 20 Flags\nGraceTime 10 GraceTime 00:00:00\nGrpJobs 7 GrpJobs
    GrpSubmitJobs 9 GrpSubmit\nGrpTRES 13 GrpTRES\nGrpTRESMins 13 GrpTRESMins\nGrpTRESRunMins 13 GrpTRESRunMins\nGrpWall 11 GrpWall\nMaxCPUs 8 MaxCPUs
    MaxCPUMins 11 MaxCPUMins\nMaxJobs 7 MaxJobs\nMaxJobsPerAccount|MaxJobsPA 9 MaxJobsPA\nMaxJobsPerUser|MaxJobsPU 9 MaxJobsPU\nMaxNodes 8 MaxNodes
    MaxSubmitJobs|MaxSubmit 9 MaxSubmit\nMaxSubmitJobsPerAccount|MaxSubmitPA 11 MaxSubmitPA\nMaxSubmitJobsPerUser|MaxSubmitPU|MaxSubmitJobsPU 11 MaxSubmitPU
    MaxTRES|MaxTRESPerJob 13 MaxTRES\nMaxTRESMins 13 MaxTRESMins\nMaxTRESPerAccount|MaxTRESPA 13 MaxTRESPA\nMaxTRESPerNode 14 MaxTRESPerNode
    MaxTRESPerUser|MaxTRESPU 13 MaxTRESPU\nMaxTRESRunMinsPA 16 MaxTRESRunMinsPA\nMaxTRESRunMinsPU 16 MaxTRESRunMinsPU
    MaxWall|MaxWallDurationPerJob 11 MaxWall\nMinTRES 13 MinTRES\nName 10 Name\nOrganization 20 Org\nPartition 10 Partition\nPreempt 10 Preempt
    PreemptExemptTime 19 PreemptExemptTime\nPreemptMode 11 PreemptMode cluster\nPriority 10 Priority\nQOS|QOSLevel 20 QOS\nShare|Fairshare 9 Share 1
    UsageFactor 11 UsageFactor 1.000000\nUsageThreshold 10 UsageThres\nUser 10 User";
/// Those of `sshare`.
pub const SHARE_FIELDS: &str = "Account -20 Account\nUser 10 User\nRawShares 10 RawShares\nNormShares 11 NormShares\nRawUsage 11 RawUsage
    NormUsage 11 NormUsage\nEffectvUsage 13 EffectvUsage\nFairShare 10 FairShare\nLevelFS 10 LevelFS \"\"\nCluster 10 Cluster\nPartition 12 Partition";
/// What is listed, by the beginning of its name, and its usual fields.
const ENTITIES: [(&str, &str); 5] = [
    ("accounts", "Account,Description,Organization"),
    (
        "associations",
        "Cluster,Account,User,Partition,Share,Priority,GrpJobs,GrpTRES,GrpSubmitJobs,GrpWall,GrpTRESMins,MaxJobs,MaxTRES,MaxTRESPerNode,MaxSubmit,\
        MaxWall,MaxTRESMins,QOS,DefaultQOS,GrpTRESRunMins",
    ),
    (
        "clusters",
        "Cluster,ControlHost,ControlPort,RPC,Share,GrpJobs,GrpTRES,GrpSubmitJobs,MaxJobs,MaxTRES,MaxSubmit,MaxWall,QOS,DefaultQOS",
    ),
    (
        "qos",
        "Name,Priority,GraceTime,Preempt,PreemptExemptTime,PreemptMode,Flags,UsageThreshold,UsageFactor,GrpTRES,GrpTRESMins,GrpTRESRunMins,GrpJobs,\
        GrpSubmitJobs,GrpWall,MaxTRES,MaxTRESPerNode,MaxTRESMins,MaxWall,MaxTRESPU,MaxJobsPU,MaxSubmitPU,MaxTRESPA,MaxTRESRunMinsPA,MaxTRESRunMinsPU,MaxJobsPA,\
        MaxSubmitPA,MinTRES",
    ),
    ("users", "User,DefaultAccount,AdminLevel"),
];
const WITH_ASSOCIATIONS: &str = ",Cluster,Account,Partition,Share,Priority,MaxJobs,MaxNodes,MaxCPUs,MaxSubmit,MaxWall,MaxCPUMins,QOS,DefaultQOS";

/// What a command lists, and its usual columns.
fn entity(words: &[String]) -> Result<(&'static str, &'static str), Refusal> {
    let word = |at: usize| {
        words
            .get(at)
            .map(|word| word.to_lowercase())
            .filter(|word| !word.is_empty())
    };
    if !word(0).is_some_and(|verb| "show".starts_with(&verb) || "list".starts_with(&verb)) {
        return Err(Refusal::new(
            "Berth's sacctmgr only shows and lists; `berth queue set` has --accounts, --qos and limits for users",
        ));
    }
    let found = ENTITIES
        .into_iter()
        .find(|(name, _)| word(1).is_some_and(|own| name.starts_with(&own)));
    found.ok_or_else(|| Refusal::new("Berth lists accounts, associations, clusters, qos and users"))
}

/// The values that words give for a key. Bare ones name the entity.
fn condition<'a>(words: &'a [String], entity: &str, key: &str) -> Vec<&'a str> {
    let is_it = |own: &str| key.starts_with(own) || ("names".starts_with(own) && key == entity);
    let rest = words.iter().filter(|word| {
        !word.to_lowercase().starts_with("with") && !word.eq_ignore_ascii_case("where")
    });
    rest.map(|word| word.split_once('=').unwrap_or(("name", word)))
        .filter(|(own, _)| is_it(&own.to_lowercase()))
        .flat_map(|(_, value)| value.split(','))
        .collect()
}

/// The text of `sacctmgr show ...`. `used` are accounts that jobs have named.
///
/// # Errors
/// For any other command.
pub fn list(
    words: &[String],
    (queues, used): (&[QueueView], &BTreeSet<String>),
    options: &Options,
    site: &Site,
) -> Result<String, Refusal> {
    let (entity, usual) = entity(words)?;
    let said = |key: &str| condition(&words[2..], entity, key);
    let named = |of: fn(&QueueView) -> &Vec<String>| {
        BTreeSet::from_iter(queues.iter().flat_map(of).map(String::as_str))
    };
    let (mut users, mut qos) = (named(|own| &own.terms.users), named(|own| &own.terms.qos));
    users.insert(&site.user);
    qos.insert(USUAL_QOS);
    let users = Some(said("users"))
        .filter(|own| !own.is_empty())
        .unwrap_or_else(|| users.into_iter().collect());
    let enforced = named(|own| &own.terms.accounts);
    let accounts = |user| match enforced.is_empty() {
        true => BTreeSet::from_iter(used.iter().map(String::as_str).chain([user])),
        false => enforced.clone(),
    };
    let is_wide = options.has("associations")
        || words
            .iter()
            .any(|word| word.to_lowercase().starts_with("withas"));
    let mut rows: Vec<(&str, &str)> = match entity {
        "clusters" => vec![("", "")],
        "qos" => qos
            .iter()
            .filter(|name| said("qos").is_empty() || said("qos").contains(name))
            .map(|name| ("", *name))
            .collect(),
        "users" if !is_wide => users.iter().map(|user| (*user, "")).collect(),
        "accounts" if !is_wide => accounts(&site.user)
            .into_iter()
            .map(|account| ("", account))
            .collect(),
        _ => users
            .iter()
            .flat_map(|user| accounts(user).into_iter().map(|account| (*user, account)))
            .collect(),
    };
    rows.retain(|(_, account)| said("accounts").is_empty() || said("accounts").contains(account));
    let usual = match is_wide && entity == "users" {
        true => format!("{usual}{WITH_ASSOCIATIONS}"),
        false => usual.to_owned(),
    };
    let columns = format::sized_columns(FIELDS, &or(said("format").join(","), &usual))?;
    Ok(format::lay_out_sized(
        &columns,
        &rows,
        options,
        |(user, name), field| match field {
            "User" => (*user).to_owned(),
            "Account" | "Name" | "Description" | "Organization" => (*name).to_owned(),
            "DefaultAccount" => enforced.first().unwrap_or(user).to_string(),
            "Cluster" => CLUSTER_NAME.to_owned(),
            "QOS" => Vec::from_iter(qos.iter().copied()).join(","),
            "Priority" if entity == "qos" => "0".to_owned(),
            _ => String::new(),
        },
    ))
}

/// The text of `sshare`. Queues stand for accounts, and use is the thousandths of GPUs that were held on average.
///
/// # Errors
/// For a field that is none.
pub fn shares(queues: &[QueueView], options: &Options, site: &Site) -> Result<String, Refusal> {
    let usual = "Account,User,RawShares,NormShares,RawUsage,EffectvUsage,FairShare";
    let columns =
        format::sized_columns(SHARE_FIELDS, &or(options.list("format").join(","), usual))?;
    let (accounts, users) = (options.list("accounts"), options.list("users"));
    let weights: f64 = queues
        .iter()
        .map(|queue| f64::from(queue.rules.weight))
        .sum();
    let mut rows = Vec::new();
    for queue in queues
        .iter()
        .filter(|queue| accounts.is_empty() || accounts.contains(&queue.name.as_str()))
    {
        let had = queue.averages.values().sum::<u64>();
        let share = f64::from(queue.rules.weight) / weights;
        if !options.has("Users") {
            rows.push((
                queue.name.clone(),
                "",
                queue.rules.weight,
                share,
                had,
                share * queue.served_per_mille as f64 / 1_000.0,
            ));
        }
        let names = BTreeSet::from_iter(
            queue
                .averages
                .keys()
                .chain([&site.user])
                .map(String::as_str),
        );
        let is_shown = |name: &&&str| match users.is_empty() {
            true => options.has("all") || **name == site.user,
            false => users.contains(name),
        };
        for name in names.iter().filter(is_shown) {
            let own = queue.averages.get(*name).copied().unwrap_or(0);
            rows.push((
                format!(" {}", queue.name),
                name,
                1,
                1.0 / names.len() as f64,
                own,
                own as f64 / had.max(1) as f64,
            ));
        }
    }
    Ok(format::lay_out_sized(
        &columns,
        &rows,
        options,
        |(account, user, weight, share, had, part), field| match field {
            "Account" => account.clone(),
            "Partition" => account.trim().to_owned(),
            "User" => (*user).to_owned(),
            "RawShares" => weight.to_string(),
            "NormShares" => format!("{share:.6}"),
            "RawUsage" => had.to_string(),
            "NormUsage" | "EffectvUsage" => format!("{part:.6}"),
            // Slurm's classic formula.
            "FairShare" if !user.is_empty() => format!("{:.6}", (-part / share).exp2()),
            "Cluster" => CLUSTER_NAME.to_owned(),
            _ => String::new(),
        },
    ))
}

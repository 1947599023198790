//! `sacctmgr`: teams as accounts, their members as associations, and QOS. Without teams there are no accounts and no users.

use std::collections::BTreeSet;

use berth_types::slurm_env::{CLUSTER_NAME, DEFAULT_QOS};
use berth_types::team::EVERYBODY;
use berth_types::{MILLI, Qos, ResourceAmounts, SiteConfig, TrackedResource, UsageLimits};

use super::format;
use super::teams::{AssociationRow, associations, default_teams, matches_filter};
use super::units::{format_size, long_duration, non_empty_or};
use crate::SlurmError;
use crate::options::SlurmOptions;
use crate::settings::abbreviates;

const FIELDS: &str = "Account 10 Account\nAdminLevel 9 Admin\nCluster 10 Cluster\nControlHost 15 ControlHost\nControlPort 12 ControlPort\nRPC 5 RPC
    DefaultAccount 10 Def_Acct\nDefaultQOS|DefQOS 9 Def_QOS\nDescription 20 Descr\nFlags 20 Flags\nGraceTime 10 GraceTime\nGrpJobs 7 GrpJobs
    GrpSubmitJobs 9 GrpSubmit\nGrpTRES 13 GrpTRES\nGrpTRESMins 13 GrpTRESMins\nGrpTRESRunMins 13 GrpTRESRunMins\nGrpWall 11 GrpWall\nMaxCPUs 8 MaxCPUs
    MaxCPUMins 11 MaxCPUMins\nMaxJobs 7 MaxJobs\nMaxJobsPerAccount|MaxJobsPA 9 MaxJobsPA\nMaxJobsPerUser|MaxJobsPU 9 MaxJobsPU\nMaxNodes 8 MaxNodes
    MaxSubmitJobs|MaxSubmit 9 MaxSubmit\nMaxSubmitJobsPerAccount|MaxSubmitPA 11 MaxSubmitPA\nMaxSubmitJobsPerUser|MaxSubmitPU|MaxSubmitJobsPU 11 MaxSubmitPU
    MaxTRES|MaxTRESPerJob 13 MaxTRES\nMaxTRESMins 13 MaxTRESMins\nMaxTRESPerAccount|MaxTRESPA 13 MaxTRESPA\nMaxTRESPerNode 14 MaxTRESPerNode
    MaxTRESPerUser|MaxTRESPU 13 MaxTRESPU\nMaxTRESRunMinsPA 16 MaxTRESRunMinsPA\nMaxTRESRunMinsPU 16 MaxTRESRunMinsPU
    MaxWall|MaxWallDurationPerJob 11 MaxWall\nMinTRES 13 MinTRES\nName 10 Name\nOrganization 20 Org\nPartition 10 Partition\nPreempt 10 Preempt
    PreemptExemptTime 19 PreemptExemptTime\nPreemptMode 11 PreemptMode\nPriority 10 Priority\nQOS|QOSLevel 20 QOS\nShare|Fairshare 9 Share
    UsageFactor 11 UsageFactor 1.000000\nUsageThreshold 10 UsageThres\nUser 10 User\nParentName 10 ParentName\nGrpCPUs 8 GrpCPUs\nGrpNodes 8 GrpNodes
    GrpMemory 7 GrpMem\nGrpCPUMins 11 GrpCPUMins";
/// The entities that can be listed, with their default fields. Any prefix of a name selects it.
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
/// The extra columns shown with `WithAssoc`.
const USER_ASSOC_COLUMNS: &str = "Cluster,Account,Partition,Share,Priority,MaxJobs,MaxNodes,MaxCPUs,MaxSubmit,MaxWall,MaxCPUMins,QOS,DefaultQOS";
const ACCOUNT_ASSOC_COLUMNS: &str = "Cluster,ParentName,User,Share,Priority,GrpJobs,GrpNodes,GrpCPUs,GrpMem,GrpSubmit,GrpWall,GrpCPUMins,MaxJobs,MaxNodes,MaxCPUs,\
    MaxSubmit,MaxWall,MaxCPUMins,QOS,DefaultQOS";
/// The keys of `key=value` arguments.
const CONDITIONS: [&str; 8] = [
    "accounts",
    "users",
    "clusters",
    "qos",
    "partitions",
    "parents",
    "defaultaccount",
    "format",
];

/// The parsed arguments of `sacctmgr show`.
#[derive(Debug)]
pub struct SacctmgrQuery<'a> {
    entity: &'static str,
    default_columns: &'static str,
    conditions: Vec<(&'static str, &'a str)>,
    has_associations: bool,
    has_subaccounts: bool,
    is_tree: bool,
}

impl<'a> SacctmgrQuery<'a> {
    /// Parses a command line.
    ///
    /// # Errors
    /// Fails on any subcommand but `show` and `list`, and on an unsupported condition.
    pub fn parse(words: &'a [String], options: &SlurmOptions) -> Result<Self, SlurmError> {
        let word_is = |index: usize, keyword: &str| {
            words
                .get(index)
                .is_some_and(|word| abbreviates(word, keyword, 1))
        };
        if !word_is(0, "show") && !word_is(0, "list") {
            return Err(SlurmError::new(
                "Berth's sacctmgr only shows and lists: change accounts and users with `berth team`, QOS with `berth qos`, or all at once with `berth config`",
            ));
        }
        let found = ENTITIES.into_iter().find(|(name, _)| word_is(1, name));
        let (entity, default_columns) = found.ok_or_else(|| {
            SlurmError::new("Berth lists accounts, associations, clusters, qos and users")
        })?;
        let has_associations = options.has("associations") || entity == "associations";
        let mut query = Self {
            entity,
            default_columns,
            conditions: Vec::new(),
            has_associations,
            has_subaccounts: false,
            is_tree: false,
        };
        for word in &words[2..] {
            let is_keyword = |keyword: &str| abbreviates(word, keyword, keyword.len().min(5));
            match word.split_once('=').unwrap_or(("name", word)) {
                _ if is_keyword("withassociations") => query.has_associations = true,
                _ if is_keyword("withsubaccounts") => query.has_subaccounts = true,
                _ if is_keyword("tree") => query.is_tree = true,
                _ if is_keyword("where")
                    || is_keyword("withcoordinators")
                    || is_keyword("withdeleted") => {}
                (key, value) => {
                    let key = if abbreviates(key, "names", 1) {
                        entity
                    } else {
                        key
                    };
                    let condition = CONDITIONS
                        .into_iter()
                        .find(|name| abbreviates(key, name, 1));
                    let unknown = || {
                        SlurmError::new(format!(
                            "Unknown condition: {word}; Berth has {}",
                            CONDITIONS.join(", ")
                        ))
                    };
                    query
                        .conditions
                        .push((condition.ok_or_else(unknown)?, value));
                }
            }
        }
        Ok(query)
    }

    fn values(&self, key: &str) -> Vec<&'a str> {
        let lists = self.conditions.iter().filter(|(name, _)| *name == key);
        lists.flat_map(|(_, list)| list.split(',')).collect()
    }

    fn columns(&self) -> Result<Vec<format::AccountingColumn>, SlurmError> {
        let extra = match (self.entity, self.has_associations) {
            ("users", true) => USER_ASSOC_COLUMNS,
            ("accounts", true) => ACCOUNT_ASSOC_COLUMNS,
            _ => "",
        };
        let list = non_empty_or(
            self.values("format").join(","),
            &format!("{},{extra}", self.default_columns),
        );
        let with_width = |name| {
            if self.is_tree && abbreviates(name, "account", 2) {
                "Account%-20"
            } else {
                name
            }
        };
        format::accounting_columns(
            FIELDS,
            &list
                .split(',')
                .map(with_width)
                .collect::<Vec<_>>()
                .join(","),
        )
    }

    /// Renders the table for the user `caller`. Fails on an unknown field.
    pub fn render(
        &self,
        config: &SiteConfig,
        options: &SlurmOptions,
        caller: &str,
    ) -> Result<String, SlurmError> {
        let columns = self.columns()?;
        let defaults = default_teams(config);
        let [
            accounts,
            users,
            _,
            qos,
            partitions,
            parents,
            default_accounts,
            _,
        ] = CONDITIONS.map(|key| self.values(key));
        if self.entity == "qos" {
            return Ok(qos_table(config, &qos, &columns, options));
        }
        let levels = if self.has_subaccounts { usize::MAX } else { 1 };
        let is_shown = |team: &str| {
            config
                .lineage(team)
                .take(levels)
                .any(|(name, _)| matches_filter(&accounts, name))
        };
        let value = |row: &AssociationRow<'_>, field: &str| match field {
            "Account" => row.indented_account(config, |team| self.is_tree && is_shown(team)),
            "DefaultAccount" if !row.user.is_empty() => defaults
                .get(row.user)
                .or(defaults.get(EVERYBODY))
                .unwrap_or(&"")
                .to_string(),
            _ => association_value(config, row, field),
        };
        let mut rows = associations(
            config,
            if users.is_empty() {
                std::slice::from_ref(&caller)
            } else {
                &users
            },
        );
        rows.retain(|row| {
            let filters = [
                (&users, "User"),
                (&partitions, "Partition"),
                (&parents, "ParentName"),
                (&default_accounts, "DefaultAccount"),
                (&qos, "QOS"),
            ];
            let is_match = |(filter, field): (&Vec<&str>, &str)| {
                filter.is_empty()
                    || value(row, field)
                        .split(',')
                        .any(|name| matches_filter(filter, name))
            };
            is_shown(row.account)
                && filters.into_iter().all(is_match)
                && !(self.entity == "users" && row.user.is_empty())
        });
        self.sort_and_dedup(&mut rows);
        Ok(format::render_accounting_table(
            &columns, &rows, options, value,
        ))
    }

    /// Sorts associations by the listed entity, and keeps one per entity unless associations were requested.
    fn sort_and_dedup(&self, rows: &mut Vec<AssociationRow<'_>>) {
        match self.entity {
            "users" => rows.sort_by_key(|row| row.user),
            "accounts" => rows.sort_by_key(|row| row.account),
            "clusters" => *rows = vec![AssociationRow::default()],
            _ => {}
        }
        if !self.has_associations {
            for row in rows.iter_mut().filter(|_| self.entity == "users") {
                row.account = "";
                row.partition = "";
            }
            rows.dedup_by_key(|row| {
                if self.entity == "users" {
                    row.user
                } else {
                    row.account
                }
            });
        }
    }
}

fn qos_table(
    config: &SiteConfig,
    filter: &[&str],
    columns: &[format::AccountingColumn],
    options: &SlurmOptions,
) -> String {
    let mut names = Vec::from_iter(qos_names(config));
    names.retain(|name| matches_filter(filter, name));
    names.sort_by_key(|name| *name != DEFAULT_QOS);
    format::render_accounting_table(columns, &names, options, |name, field| {
        qos_value(config, name, field)
    })
}

fn qos_names(config: &SiteConfig) -> BTreeSet<&str> {
    config
        .qos
        .keys()
        .map(String::as_str)
        .chain([DEFAULT_QOS])
        .collect()
}

/// Formats a TRES list or one resource's amount. `field` is the field's name without `Grp` or `Max`.
fn format_amounts(amounts: &ResourceAmounts, field: &str) -> String {
    let entries = TrackedResource::entries(amounts).map(|(resource, amount)| {
        let whole = (amount as f64 / f64::from(MILLI)).to_string();
        match resource {
            TrackedResource::Cpus => ("CPUs", "cpu".to_owned(), whole),
            TrackedResource::Gpus => ("GPUs", "gres/gpu".to_owned(), whole),
            TrackedResource::Model(model) => ("GPUs", format!("gres/gpu:{model}"), whole),
            TrackedResource::Memory => ("Memory", "mem".to_owned(), format_size(amount, false)),
            TrackedResource::Nodes => ("Nodes", "node".to_owned(), amount.to_string()),
            TrackedResource::Jobs => ("Jobs", String::new(), amount.to_string()),
            TrackedResource::Submitted => ("SubmitJobs", String::new(), amount.to_string()),
        }
    });
    let shown = entries.filter_map(|(name, tres, amount)| match field {
        "TRES" => (!tres.is_empty()).then(|| format!("{tres}={amount}")),
        _ => (name == field).then_some(amount),
    });
    Vec::from_iter(shown).join(",")
}

fn limit_value(limits: &UsageLimits, field: &str) -> String {
    match field.split_at_checked(3) {
        Some(("Grp", rest)) => format_amounts(&limits.total, rest),
        Some(("Max", "Wall")) if limits.time_limit_ms > 0 => {
            long_duration(limits.time_limit_ms / 1_000)
        }
        Some(("Max", rest)) if rest.ends_with("Jobs") || rest.ends_with("PerUser") => {
            format_amounts(&limits.per_user, rest.trim_end_matches("PerUser"))
        }
        Some(("Max", rest)) => format_amounts(&limits.per_job, rest),
        _ => String::new(),
    }
}

fn qos_value(config: &SiteConfig, name: &str, field: &str) -> String {
    let unset = Qos::default();
    let qos = config.qos.get(name).unwrap_or(&unset);
    let preempts = |(_, other): &(&String, &Qos)| {
        let preemptors = &other.preempted_by;
        other.preemptible == Some(true)
            && other.priority < qos.priority
            && (preemptors.is_empty() || preemptors.iter().any(|qos| qos == name))
    };
    match (field, qos.preemptible) {
        ("Name", _) => name.to_owned(),
        ("Priority", _) => qos.priority.to_string(),
        // A job that alone exceeds a limit is always refused.
        ("Flags", _) => "DenyOnLimit".to_owned(),
        ("Preempt", _) => config
            .qos
            .iter()
            .filter(preempts)
            .map(|(name, _)| name.as_str())
            .collect::<Vec<_>>()
            .join(","),
        ("PreemptMode", None) => "cluster".to_owned(),
        ("PreemptMode", Some(is_on)) => if is_on { "requeue" } else { "off" }.to_owned(),
        _ => match field.strip_suffix("PerAccount") {
            Some(field) => format_amounts(&qos.per_team, field.trim_start_matches("Max")),
            None => limit_value(&qos.limits, field),
        },
    }
}

/// Returns a field of an association, including inherited values. As in Slurm, a member's resource limits are shown as
/// `Grp` limits.
fn association_value(config: &SiteConfig, row: &AssociationRow<'_>, field: &str) -> String {
    let team = config.teams.get(row.account);
    let member = team.and_then(|team| team.overrides.get(row.user));
    let ancestors = config
        .lineage(row.account)
        .map(|(_, team)| (&team.limits, &team.qos, &team.default_qos));
    let levels = member
        .map(|member| (&member.limits, &member.qos, &member.default_qos))
        .into_iter()
        .chain(ancestors);
    match (field, team.filter(|_| row.user.is_empty())) {
        ("Cluster", _) => CLUSTER_NAME.to_owned(),
        ("User", _) => row.user.to_owned(),
        ("Name", _) => non_empty_or(row.user, row.account),
        ("Partition", _) => row.partition.to_owned(),
        _ if team.is_none() => String::new(),
        ("ParentName", Some(team)) => team.parent.clone(),
        ("Share", team) => team.map_or(1, |team| team.weight).to_string(),
        ("GrpTRESMins", Some(team)) => team
            .budget
            .map(|budget| format!("gres/gpu={}", budget.gpu_ms / 60_000))
            .unwrap_or_default(),
        ("DefaultQOS", _) => levels
            .map(|(.., name)| name)
            .find(|name| !name.is_empty())
            .cloned()
            .unwrap_or_default(),
        ("QOS", _) => {
            let listed = levels
                .map(|(_, names, _)| names)
                .find(|names| !names.is_empty());
            let mut names = listed.map_or_else(
                || qos_names(config),
                |names| names.iter().map(String::as_str).collect(),
            );
            let is_open = |qos: &Qos| {
                row.user.is_empty()
                    || qos.users.is_empty()
                    || qos.users.iter().any(|user| user == row.user)
            };
            names.retain(|name| config.qos.get(*name).is_none_or(is_open));
            Vec::from_iter(names).join(",")
        }
        ("GrpJobs" | "GrpSubmitJobs", None) => String::new(),
        (_, team) => {
            let mut limits = UsageLimits::default();
            for (level, ..) in Vec::from_iter(levels).into_iter().rev() {
                limits.per_user.extend(level.per_user.clone());
                limits.per_job.extend(level.per_job.clone());
                if level.time_limit_ms > 0 {
                    limits.time_limit_ms = level.time_limit_ms;
                }
            }
            limits.total = team
                .map_or(&limits.per_user, |team| &team.limits.total)
                .clone();
            limit_value(&limits, field)
        }
    }
}

//! Converts a site's Slurm configuration and accounts into a [`SiteConfig`] and per-node agent settings.
//!
//! Every `Key=Value` gets an [`ImportOutcome`]. The import fails closed: an unknown key, or a restriction that Berth
//! cannot enforce, closes the partition, account or QOS that it applies to.

mod accounts;
mod cluster;
mod commands;
mod ledger;
mod limits;
mod losses;
mod nodes;
mod parser;
mod partitions;
mod qos;

use std::collections::{BTreeMap, BTreeSet};

use berth_types::{DEFAULT_QUEUE, QueueChange, QueueLimits, QueueState, SiteConfig, Team};

use crate::SlurmError;
use cluster::ClusterRules;
use ledger::ImportLedger;
pub use ledger::{ImportOutcome, SettingReport};

/// The node label with the site's name for its GPUs.
pub const GPU_TYPE_LABEL: &str = "gpu-type";

#[derive(Clone, Debug, Default)]
pub struct ImportRequest {
    /// The path of `slurm.conf`.
    pub file: String,
    /// The path of a file from `sacctmgr dump`.
    pub accounts: Option<String>,
    /// The path of the output of `sacctmgr -P show qos`.
    pub qos: Option<String>,
    /// The restrictions that the admin has waived with `--accept-loss`.
    pub accepted_losses: Vec<String>,
    /// The site's GPU types, each with the model that agents report for it.
    pub gpu_types: Vec<(String, String)>,
}

/// Returns the content of a file, or `None` if there is no such file.
pub type FileReader<'a> = &'a dyn Fn(&str) -> Result<Option<Vec<u8>>, String>;

#[derive(Clone, Debug, Default)]
pub struct ImportedSite {
    /// Queues, teams and QOS.
    pub config: SiteConfig,
    /// Agent settings by node name.
    pub nodes: BTreeMap<String, ImportedNode>,
    /// Every key of the files, in the order of reading.
    pub settings: Vec<SettingReport>,
    /// Settings that are lost or keep something closed, with file and line. Omits those of Slurm's daemons.
    pub losses: Vec<String>,
    /// Partitions that are not `UP` in Slurm, or have no nodes.
    pub idle_partitions: BTreeSet<String>,
    /// Whether queues have fair share, if the files say so.
    fair_share: Option<bool>,
}

/// The settings of a node's agent.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct ImportedNode {
    /// The node's leaf switch.
    pub rack: String,
    /// Features, GPU type, higher switches, and partitions that are too large to name their nodes.
    pub labels: BTreeMap<String, String>,
    /// The agent's `[hooks]` table.
    pub hooks: BTreeMap<String, String>,
}

/// The working state of an import.
struct SiteImporter<'a> {
    request: &'a ImportRequest,
    ledger: ImportLedger<'a>,
    rules: ClusterRules,
    config: SiteConfig,
    nodes: BTreeMap<String, ImportedNode>,
    /// Nodes on which Slurm starts no jobs.
    closed_nodes: BTreeSet<String>,
    idle_partitions: BTreeSet<String>,
}

/// Reads and converts a site's files.
///
/// # Errors
/// Fails if a file or line cannot be read, or if the masters would reject the resulting configuration.
pub fn import(request: &ImportRequest, read: FileReader<'_>) -> Result<ImportedSite, SlurmError> {
    let mut ledger = ImportLedger::new(&request.accepted_losses);
    let mut files = parser::parse_files(request, read, &mut ledger)?;
    let mut importer = SiteImporter {
        request,
        ledger,
        rules: ClusterRules::default(),
        config: SiteConfig::default(),
        nodes: BTreeMap::new(),
        closed_nodes: BTreeSet::new(),
        idle_partitions: BTreeSet::new(),
    };
    let loss_report = losses::LossReport::new(&files);
    importer.read_rules(&mut files)?;
    importer.add_nodes(&mut files)?;
    importer.add_all_qos(&mut files)?;
    importer.add_accounts(&mut files)?;
    importer.add_partitions(files)?;
    let errors = importer.config.validate();
    if !errors.is_empty() {
        let errors: Vec<_> = errors.iter().take(10).map(ToString::to_string).collect();
        return Err(SlurmError::new(errors.join("\n")));
    }
    Ok(ImportedSite {
        config: importer.config,
        nodes: importer.nodes,
        losses: loss_report.render(&importer.idle_partitions),
        idle_partitions: importer.idle_partitions,
        settings: importer.ledger.finish()?,
        fair_share: importer.rules.fair_share,
    })
}

impl ImportedSite {
    /// Merges the import into a cluster's configuration. Entries that the import does not name are kept, as are
    /// Berth-only settings.
    pub fn merge_into(&self, config: &mut SiteConfig) {
        for (name, imported) in &self.config.queues {
            if imported.limits.is_default {
                config
                    .queues
                    .values_mut()
                    .for_each(|queue| queue.limits.is_default = false);
            }
            let limits = &mut config.queues.entry(name.clone()).or_default().limits;
            if name == DEFAULT_QUEUE {
                limits.state = QueueState::Closed;
                limits.is_default = false;
                continue;
            }
            *limits = QueueLimits {
                max_priority: limits.max_priority,
                users: std::mem::take(&mut limits.users),
                idle_limit_ms: limits.idle_limit_ms,
                share_gpus: limits.share_gpus,
                user_limit_milligpu: limits.user_limit_milligpu,
                user_limit_jobs: limits.user_limit_jobs,
                max_delay_ms: limits.max_delay_ms,
                strict_backfill: limits.strict_backfill,
                strict_fair_share: limits.strict_fair_share,
                fair_share: self.fair_share.unwrap_or(limits.fair_share),
                min_run_ms: Some(imported.limits.min_run_ms)
                    .filter(|ms| *ms > 0)
                    .unwrap_or(limits.min_run_ms),
                ..imported.limits.clone()
            };
        }
        for (name, imported) in &self.config.teams {
            let Team {
                quota,
                model_weights,
                groups,
                ..
            } = config.teams.remove(name).unwrap_or_default();
            let team = Team {
                quota,
                model_weights,
                groups,
                ..imported.clone()
            };
            config.teams.insert(name.clone(), team);
        }
        for (name, imported) in &self.config.qos {
            let qos = config.qos.entry(name.clone()).or_default();
            qos.users = std::mem::replace(qos, imported.clone()).users;
        }
        berth_job::site::drop_stale_defaults(&mut config.default_teams, &config.teams);
        config
            .default_teams
            .extend(self.config.default_teams.clone());
    }

    /// Returns, for each partition, the settings that masters without team support understand.
    pub fn queue_changes(&self) -> BTreeMap<&str, QueueChange> {
        let change = |limits: &QueueLimits| QueueChange {
            fair_share: self.fair_share,
            ..crate::partition::basic_change(limits)
        };
        let partitions = self
            .config
            .queues
            .iter()
            .filter(|(name, _)| *name != DEFAULT_QUEUE);
        partitions
            .map(|(name, queue)| (name.as_str(), change(&queue.limits)))
            .collect()
    }

    /// True if [`Self::queue_changes`] leaves out a restriction.
    pub fn needs_teams(&self) -> bool {
        let restricts = |limits: &QueueLimits| {
            limits.state != QueueState::Open
                || limits.preemptible == Some(true)
                || limits.groups.len() + limits.job_limit.len() > 0
        };
        let SiteConfig {
            queues, teams, qos, ..
        } = &self.config;
        teams.len() + qos.len() > 0 || queues.values().any(|queue| restricts(&queue.limits))
    }
}

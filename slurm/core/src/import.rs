//! A site's Slurm configuration and accounts as one [`SiteConfig`], and as the settings of each node's agent.
//!
//! Every `Key=Value` gets an [`Outcome`]. A restriction that Berth cannot enforce closes what it restricts, and so does an unknown key.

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

use berth_types::{DEFAULT_QUEUE, QueueChange, QueueState, QueueTerms, SiteConfig, Team};

use crate::Refusal;
use cluster::Rules;
use ledger::Ledger;
pub use ledger::{Outcome, Setting};

/// The node label with the site's name for its GPUs.
pub const GPU_TYPE_LABEL: &str = "gpu-type";

/// What to import.
#[derive(Clone, Debug, Default)]
pub struct Request {
    /// The path of `slurm.conf`.
    pub file: String,
    /// The path of a file from `sacctmgr dump`.
    pub accounts: Option<String>,
    /// The path of the output of `sacctmgr -P show qos`.
    pub qos: Option<String>,
    /// Restrictions that the admin gives up.
    pub accepted_losses: Vec<String>,
    /// The site's GPU types, each with the model that agents report for it.
    pub gpu_types: Vec<(String, String)>,
}

/// Returns the content of a file, or `None` if there is no such file.
pub type Reader<'a> = &'a dyn Fn(&str) -> Result<Option<Vec<u8>>, String>;

/// The result of an import.
#[derive(Clone, Debug, Default)]
pub struct Imported {
    /// Queues, teams and QOS.
    pub config: SiteConfig,
    /// By node.
    pub nodes: BTreeMap<String, Node>,
    /// Every key of the files, in the order of reading.
    pub settings: Vec<Setting>,
    /// What is lost or kept closed, each with its file and line, without the settings of Slurm's daemons.
    pub left: Vec<String>,
    /// Partitions that are not `UP` in Slurm, or have no nodes.
    pub idle_partitions: BTreeSet<String>,
    /// Whether queues have fair share, if the files say so.
    fair_share: Option<bool>,
}

/// The settings of a node's agent.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Node {
    /// Its lowest switch.
    pub rack: String,
    /// Features, GPU type, higher switches, and partitions that are too large to name their nodes.
    pub labels: BTreeMap<String, String>,
    /// Its `[hooks]`.
    pub hooks: BTreeMap<String, String>,
}

/// An import under way.
struct Importer<'a> {
    request: &'a Request,
    ledger: Ledger<'a>,
    rules: Rules,
    config: SiteConfig,
    nodes: BTreeMap<String, Node>,
    /// Nodes that Slurm gives no jobs.
    closed_nodes: BTreeSet<String>,
    idle_partitions: BTreeSet<String>,
}

/// Reads a site's files.
///
/// # Errors
/// For a file or a line that cannot be read, and for a configuration that masters would refuse.
pub fn import(request: &Request, read: Reader<'_>) -> Result<Imported, Refusal> {
    let mut ledger = Ledger::new(&request.accepted_losses);
    let mut files = parser::read(request, read, &mut ledger)?;
    let mut importer = Importer {
        request,
        ledger,
        rules: Rules::default(),
        config: SiteConfig::default(),
        nodes: BTreeMap::new(),
        closed_nodes: BTreeSet::new(),
        idle_partitions: BTreeSet::new(),
    };
    let lines = losses::Lines::of(&files);
    importer.read_rules(&mut files)?;
    importer.add_nodes(&mut files)?;
    importer.add_all_qos(&mut files)?;
    importer.add_accounts(&mut files)?;
    importer.add_partitions(files)?;
    let faults = importer.config.faults();
    if !faults.is_empty() {
        let faults = Vec::from_iter(faults.iter().take(10).map(ToString::to_string));
        return Err(Refusal::new(faults.join("\n")));
    }
    Ok(Imported {
        config: importer.config,
        nodes: importer.nodes,
        left: lines.left(&importer.idle_partitions),
        idle_partitions: importer.idle_partitions,
        settings: importer.ledger.finish()?,
        fair_share: importer.rules.fair_share,
    })
}

impl Imported {
    /// Adds the import to a cluster's configuration. What it does not name stays, and so do settings that only Berth has.
    pub fn merge_into(&self, config: &mut SiteConfig) {
        for (name, imported) in &self.config.queues {
            if imported.terms.is_default {
                (config.queues.values_mut()).for_each(|queue| queue.terms.is_default = false);
            }
            let terms = &mut config.queues.entry(name.clone()).or_default().terms;
            if name == DEFAULT_QUEUE {
                (terms.state, terms.is_default) = (QueueState::Closed, false);
                continue;
            }
            *terms = QueueTerms {
                max_priority: terms.max_priority,
                users: std::mem::take(&mut terms.users),
                idle_limit_ms: terms.idle_limit_ms,
                share_gpus: terms.share_gpus,
                user_limit_milligpu: terms.user_limit_milligpu,
                user_limit_jobs: terms.user_limit_jobs,
                max_delay_ms: terms.max_delay_ms,
                strict_backfill: terms.strict_backfill,
                strict_fair_share: terms.strict_fair_share,
                fair_share: self.fair_share.unwrap_or(terms.fair_share),
                min_run_ms: Some(imported.terms.min_run_ms)
                    .filter(|ms| *ms > 0)
                    .unwrap_or(terms.min_run_ms),
                ..imported.terms.clone()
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

    /// The settings of each partition that masters without teams know.
    pub fn queue_changes(&self) -> BTreeMap<&str, QueueChange> {
        let change = |terms: &QueueTerms| QueueChange {
            fair_share: self.fair_share,
            ..crate::partition::basic_change(terms)
        };
        let partitions = (self.config.queues.iter()).filter(|(name, _)| *name != DEFAULT_QUEUE);
        partitions
            .map(|(name, queue)| (name.as_str(), change(&queue.terms)))
            .collect()
    }

    /// True if [`Self::queue_changes`] leaves out a restriction.
    pub fn needs_teams(&self) -> bool {
        let restricts = |terms: &QueueTerms| {
            terms.state != QueueState::Open
                || terms.preemptible == Some(true)
                || terms.groups.len() + terms.job_limit.len() > 0
        };
        let SiteConfig {
            queues, teams, qos, ..
        } = &self.config;
        teams.len() + qos.len() > 0 || queues.values().any(|queue| restricts(&queue.terms))
    }
}

//! Teams and QOS (Slurm's quality-of-service classes): membership, allocations and limits.
//!
//! `admission` assigns a job its team. `charges` maintains the totals, `limits` checks them against the configuration,
//! and `tree` is that configuration with inheritance resolved. Nothing is counted unless some of this is configured.

pub(crate) mod admission;
mod charges;
mod limits;
mod reasons;
mod totals;
mod tree;

use std::collections::BTreeSet;
use std::sync::Arc;

use berth_types::{JobId, JobSpec, Qos, SiteConfig, TeamId};
use imbl::OrdMap;
use serde::{Deserialize, Serialize};

use crate::State;
use crate::ledger::UsageHistory;
use crate::records::persistent;
pub use charges::{JobCharge, TeamRecord};
pub use limits::{LimitExcess, LimitScope, TeamCapacity};
pub use totals::ResourceTotals;
pub use tree::{TeamNode, TeamTree};

/// The configuration of teams and QOS, and the usage under it.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct TeamAccounting {
    /// Grows with each change of queues, teams or QOS.
    pub revision: u64,
    /// The site configuration without the queues, which are in [`State::queues`].
    pub config: Arc<SiteConfig>,
    /// Team names by [`TeamId`]; empty for an unused id.
    pub(crate) names: Arc<Vec<String>>,
    /// The charges of jobs that have an allocation, or count against a limit of unfinished jobs.
    #[serde(with = "persistent::map")]
    pub charges: OrdMap<JobId, Arc<JobCharge>>,
    /// The totals of each team, including its descendants. The root's record has only the jobs without a team.
    #[serde(with = "persistent::map")]
    pub(crate) records: OrdMap<TeamId, Arc<TeamRecord>>,
    /// The totals of the other scopes that have limits.
    #[serde(with = "persistent::map")]
    pub(crate) sums: OrdMap<LimitScope, Arc<ResourceTotals>>,
    /// Allocated time up to each job's last change.
    pub periods: UsageHistory,
    /// Derived from `config`, `names` and the queues.
    #[serde(skip)]
    pub tree: Arc<TeamTree>,
    /// Jobs whose charges are out of date. Empty between entries.
    #[serde(skip)]
    dirty: BTreeSet<JobId>,
}

impl TeamAccounting {
    /// True if any team or QOS exists, or a queue has a tier, a preemption setting or a per-job limit.
    pub fn is_active(&self) -> bool {
        self.tree.is_active
    }

    /// The Unix groups that teams and queues name.
    pub fn unix_groups(&self) -> &BTreeSet<String> {
        &self.tree.unix_groups
    }

    /// The settings of a job's QOS.
    pub fn qos_of(&self, spec: &JobSpec) -> Option<&Qos> {
        self.config.qos.get(spec.qos())
    }

    /// Returns the names of a job's team and its ancestors.
    pub fn lineage_names(&self, spec: &JobSpec) -> Vec<&str> {
        let lineage = self.tree.lineage(spec.team());
        lineage.map(|team| team.name.as_str()).collect()
    }
}

/// A queue and a team. Priorities and ordering guarantees hold between the jobs of one team queue.
pub type TeamQueueKey<'a> = (&'a str, TeamId);

impl State {
    pub fn team_queue_of(&self, spec: &JobSpec) -> TeamQueueKey<'_> {
        (self.queue_name(spec), spec.team())
    }

    /// Returns a job's queue tier and QOS priority, which order jobs across team queues.
    pub fn priority_class(&self, spec: &JobSpec) -> (i32, i32) {
        let tier = self.limits_for(spec).map_or(0, |(_, limits)| limits.tier);
        (tier, spec.qos_priority())
    }

    /// Returns the `preemptible` setting of a job's QOS, or else of its queue.
    pub fn is_preemptible(&self, spec: &JobSpec) -> Option<bool> {
        if !self.teams.tree.has_preemption {
            return None;
        }
        let by_qos = self.teams.qos_of(spec).and_then(|qos| qos.preemptible);
        by_qos.or_else(|| {
            let (_, limits) = self.limits_for(spec)?;
            limits.preemptible
        })
    }

    /// True if `victim` is preemptible, and `job` is of a class that may preempt it.
    pub fn yields_to_class(&self, victim: &JobSpec, job: &JobSpec) -> bool {
        self.is_preemptible(victim) == Some(true)
            && self.priority_class(job) > self.priority_class(victim)
            && self.teams.qos_of(victim).is_none_or(|qos| {
                qos.preempted_by.is_empty() || qos.preempted_by.iter().any(|name| name == job.qos())
            })
    }

    pub(crate) fn derive_tree(&mut self) {
        self.teams.tree = Arc::new(TeamTree::build(self));
    }
}

//! Teams and QOS: who may submit to them, what their jobs hold, and what those may still take.
//!
//! `admission` gives a job its team. `charges` keeps the sums, `limits` holds them against the configuration, and `tree` is that
//! configuration with all inheritance worked out. Nothing is counted while nothing of it is configured.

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
use crate::ledger::Periods;
use crate::records::persistent;
pub use charges::{Charge, TeamRecord};
pub use limits::{Excess, Scope, TeamRoom};
pub use totals::Allocated;
pub use tree::{TeamNode, Tree};

/// The configuration, and the usage under it.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Teams {
    /// Grows with each change of queues, teams or QOS.
    pub revision: u64,
    /// Without the queues, which are in [`State::queues`].
    pub config: Arc<SiteConfig>,
    /// By [`TeamId`]; empty where a number is free.
    pub(crate) names: Arc<Vec<String>>,
    /// Of the jobs that hold something, or count against a limit of unfinished jobs.
    #[serde(with = "persistent::map")]
    pub charges: OrdMap<JobId, Arc<Charge>>,
    /// Each with the teams below it. That of the root has only the jobs without a team.
    #[serde(with = "persistent::map")]
    pub(crate) records: OrdMap<TeamId, Arc<TeamRecord>>,
    /// Of the other scopes that have limits.
    #[serde(with = "persistent::map")]
    pub(crate) sums: OrdMap<Scope, Arc<Allocated>>,
    /// Allocated time up to each job's last change.
    pub periods: Periods,
    /// Derived from `config`, `names` and the queues.
    #[serde(skip)]
    pub tree: Arc<Tree>,
    /// Jobs whose charges are out of date. Empty between entries.
    #[serde(skip)]
    due: BTreeSet<JobId>,
}

impl Teams {
    /// True if teams, QOS, or queue settings of their kind exist.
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

    /// The names of a job's team and of those above it.
    pub fn names_above(&self, spec: &JobSpec) -> Vec<&str> {
        let lineage = self.tree.lineage(spec.team());
        lineage.map(|team| team.name.as_str()).collect()
    }
}

/// A queue and a team. Priorities and the guarantees of order hold between the jobs of one lane.
pub type LaneKey<'a> = (&'a str, TeamId);

impl State {
    /// The lane of a job.
    pub fn lane_of(&self, spec: &JobSpec) -> LaneKey<'_> {
        (self.queue_name(spec), spec.team())
    }

    /// A job's queue tier and QOS priority, which count between lanes.
    pub fn class_of(&self, spec: &JobSpec) -> (i32, i32) {
        let tier = self.terms_of(spec).map_or(0, |(_, terms)| terms.tier);
        (tier, spec.qos_priority())
    }

    /// What a job's QOS, or else its queue, says of preemption.
    pub fn is_preemptible(&self, spec: &JobSpec) -> Option<bool> {
        if !self.teams.tree.has_preemption {
            return None;
        }
        let by_qos = self.teams.qos_of(spec).and_then(|qos| qos.preemptible);
        by_qos.or_else(|| self.terms_of(spec)?.1.preemptible)
    }

    /// True if `victim` is preemptible, and `job` is of a class that may preempt it.
    pub fn yields_to_class(&self, victim: &JobSpec, job: &JobSpec) -> bool {
        self.is_preemptible(victim) == Some(true)
            && self.class_of(job) > self.class_of(victim)
            && self.teams.qos_of(victim).is_none_or(|qos| {
                qos.preempted_by.is_empty() || qos.preempted_by.iter().any(|name| name == job.qos())
            })
    }

    pub(crate) fn derive_tree(&mut self) {
        self.teams.tree = Arc::new(Tree::of(self));
    }
}

//! Node reservations, as in Slurm: periods in which nodes are set aside for certain users or for maintenance.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::job::{MAX_ITEMS, validate_name};
use crate::validation::ErrorList;
use crate::{JobSpec, JobView, NodeState, NodeView, ValidationError};

/// Reserves nodes for a period. A job that could still be running at its start is not placed on them, unless it
/// requests the reservation.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeReservation {
    pub name: String,
    pub from_ms: u64,
    pub until_ms: u64,
    /// Names of the reserved nodes; all nodes if empty.
    pub nodes: Vec<String>,
    /// Users who may use the reservation.
    pub users: Vec<String>,
    /// Accounts that may use the reservation.
    pub accounts: Vec<String>,
    /// The reservation is shown as maintenance, and others may select the same nodes.
    pub maintenance: bool,
    /// The interval between the starts of a repeating reservation; 0 if it does not repeat.
    #[serde(default)]
    pub repeat_ms: u64,
}

/// The shortest time between the starts of a repeating reservation.
const MIN_REPEAT_MS: u64 = 3_600_000;

impl NodeReservation {
    /// Returns all validation errors.
    pub fn validate(&self) -> Vec<ValidationError> {
        let mut errors = Vec::new();
        validate_name("name", &self.name, &mut errors);
        if self.until_ms <= self.from_ms {
            errors.reject("end", "is not after the start", "give a later one");
        }
        let duration_ms = self.until_ms.saturating_sub(self.from_ms);
        if self.repeat_ms > 0 && self.repeat_ms < duration_ms.max(MIN_REPEAT_MS) {
            errors.reject("repeat", "too short", "at least its duration, and an hour");
        }
        for (field, names) in [
            ("nodes", &self.nodes),
            ("users", &self.users),
            ("accounts", &self.accounts),
        ] {
            if names.len() > MAX_ITEMS {
                let problem = format!("{} names", names.len());
                errors.reject(field, problem, format!("at most {MAX_ITEMS}"));
                continue;
            }
            for name in names {
                validate_name(field, name, &mut errors);
            }
        }
        errors
    }

    /// The next occurrence; `None` unless the reservation repeats and has ended.
    pub fn next_occurrence(&self, now_ms: u64) -> Option<Self> {
        if self.repeat_ms == 0 || now_ms < self.until_ms {
            return None;
        }
        let missed = (now_ms - self.until_ms) / self.repeat_ms;
        let shift_ms = self.repeat_ms.saturating_mul(missed.saturating_add(1));
        Some(Self {
            from_ms: self.from_ms.saturating_add(shift_ms),
            until_ms: self.until_ms.saturating_add(shift_ms),
            ..self.clone()
        })
    }

    /// Until when a running job would overlap this reservation: its time limit, or `u64::MAX` without one. `None` if
    /// it ends before the start, uses the reservation, or is a replica, since replicas are moved away in time.
    pub fn overlap_until_ms(&self, job: &JobView) -> Option<u64> {
        let started_ms = job.attempt.as_ref()?.started_ms;
        let end_ms = match job.spec.time_limit_ms {
            0 => u64::MAX,
            limit_ms => started_ms.saturating_add(limit_ms),
        };
        let named = job.spec.reservation();
        let belongs = !named.is_empty() && named == self.name;
        (end_ms > self.from_ms && !belongs && job.replica_of.is_none()).then_some(end_ms)
    }

    /// True if the two periods may overlap. A repeating reservation counts as endless.
    fn may_overlap(&self, other: &Self) -> bool {
        let lasts_into = |a: &Self, b: &Self| a.repeat_ms > 0 || b.from_ms < a.until_ms;
        lasts_into(self, other) && lasts_into(other, self)
    }

    /// Narrows the reservation to `count` nodes that are in service and not needed by an overlapping reservation.
    /// Prefers nodes that the running `jobs` will have left by the start, then those that become free soonest.
    ///
    /// # Errors
    /// Fails if too few nodes are available.
    pub fn select_nodes(
        &mut self,
        count: usize,
        nodes: &[NodeView],
        jobs: &[JobView],
        others: &[Self],
    ) -> Result<(), ValidationError> {
        let overlapping = others.iter().filter(|other| {
            other.name != self.name && !other.maintenance && self.may_overlap(other)
        });
        let mut free: Vec<_> = nodes
            .iter()
            .filter(|node| {
                let name = &node.spec.name;
                node.state == NodeState::Ready
                    && self.covers(name)
                    && !overlapping.clone().any(|other| other.covers(name))
            })
            .collect();
        if !(1..=free.len()).contains(&count) {
            let problem = format!("{count} cannot be reserved");
            let hint = format!("at least 1; {} are in service and not reserved", free.len());
            return Err(ValidationError::new("node count", problem, hint));
        }

        let ends: BTreeMap<_, _> = jobs
            .iter()
            .filter_map(|job| Some((job.id, self.overlap_until_ms(job)?)))
            .collect();
        free.sort_by_cached_key(|node| {
            // `None`, for a node that is free by the start, sorts first.
            let busy_until_ms = node.jobs.iter().filter_map(|job| ends.get(job)).max();
            (busy_until_ms, node.tasks, &node.spec.name)
        });
        self.nodes = free[..count]
            .iter()
            .map(|node| node.spec.name.clone())
            .collect();
        Ok(())
    }

    /// True if the job may use the reservation. `teams` are the job's team and its ancestors.
    pub fn admits(&self, spec: &JobSpec, teams: &[&str]) -> bool {
        let account = spec.account();
        let applies = |name: &String| name == account || teams.contains(&name.as_str());
        self.users.contains(&spec.user) || self.accounts.iter().any(applies)
    }

    pub fn is_active(&self, now_ms: u64) -> bool {
        (self.from_ms..self.until_ms).contains(&now_ms)
    }

    pub fn covers(&self, node: &str) -> bool {
        self.nodes.is_empty() || self.nodes.iter().any(|name| name == node)
    }

    /// True if a job that starts now must stay off the reserved nodes.
    pub fn excludes(&self, spec: &JobSpec, now_ms: u64) -> bool {
        let ends_before =
            spec.time_limit_ms > 0 && now_ms.saturating_add(spec.time_limit_ms) <= self.from_ms;
        now_ms < self.until_ms && !ends_before && spec.reservation() != self.name
    }
}

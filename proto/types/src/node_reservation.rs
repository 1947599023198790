//! Times for which nodes are set aside. Users call them reservations; in the code that word is a place kept during evictions.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::job::{MAX_ITEMS, name_faults};
use crate::{Fault, JobSpec, JobView, NodeState, NodeView};

/// No job starts on its nodes that could still run when it begins, unless the job names it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Window {
    /// What jobs name it by.
    pub name: String,
    /// Its start.
    pub from_ms: u64,
    /// Its end.
    pub until_ms: u64,
    /// Names of its nodes; all if empty.
    pub nodes: Vec<String>,
    /// Who may run in it.
    pub users: Vec<String>,
    /// Accounts that may.
    pub accounts: Vec<String>,
    /// It is for maintenance.
    pub maintenance: bool,
    /// Once it is over, it comes again so long after its start; never if 0.
    #[serde(default)]
    pub repeat_ms: u64,
}

/// The shortest time between the starts of a repeating reservation.
const LEAST_REPEAT_MS: u64 = 3_600_000;

impl Window {
    /// What is wrong with it.
    pub fn faults(&self) -> Vec<Fault> {
        let mut faults = Vec::new();
        name_faults("name", &self.name, &mut faults);
        if self.until_ms <= self.from_ms {
            faults.push(Fault::new(
                "end",
                "is not after the start",
                "give a later one",
            ));
        }
        if (1..LEAST_REPEAT_MS.max(self.until_ms.saturating_sub(self.from_ms)))
            .contains(&self.repeat_ms)
        {
            faults.push(Fault::new(
                "repeat",
                "too short",
                "at least its duration, and an hour",
            ));
        }
        for (field, names) in [
            ("nodes", &self.nodes),
            ("users", &self.users),
            ("accounts", &self.accounts),
        ] {
            if names.len() > MAX_ITEMS {
                let what = format!("{} names", names.len());
                faults.push(Fault::new(field, what, format!("at most {MAX_ITEMS}")));
                continue;
            }
            names
                .iter()
                .for_each(|name| name_faults(field, name, &mut faults));
        }
        faults
    }

    /// The next time of a repeating reservation that is over.
    pub fn renewed(&self, now_ms: u64) -> Option<Self> {
        let times = now_ms
            .checked_sub(self.until_ms)?
            .checked_div(self.repeat_ms)?;
        let later =
            |ms: u64| ms.saturating_add(self.repeat_ms.saturating_mul(times.saturating_add(1)));
        Some(Self {
            from_ms: later(self.from_ms),
            until_ms: later(self.until_ms),
            ..self.clone()
        })
    }

    /// When a running job reaches its time limit (`u64::MAX` without one), if that is after the start of this reservation.
    /// Replicas leave in time, and jobs that name the reservation belong there.
    pub fn overlap_until_ms(&self, job: &JobView) -> Option<u64> {
        let started_ms = job.attempt.as_ref()?.started_ms;
        let end_ms = match job.spec.time_limit_ms {
            0 => u64::MAX,
            limit_ms => started_ms.saturating_add(limit_ms),
        };
        let named = job.spec.booked(|booking| &booking.reservation);
        let belongs = !named.is_empty() && named == self.name;
        (end_ms > self.from_ms && !belongs && job.replica_of.is_none()).then_some(end_ms)
    }

    /// Keeps so many of its nodes, among those in service that no other reservation may need at the same time. Nodes that the running
    /// `jobs` will have left at its start come first, then those that are free soonest.
    ///
    /// # Errors
    /// If there are too few.
    pub fn keep_nodes(
        &mut self,
        count: usize,
        nodes: &[NodeView],
        jobs: &[JobView],
        others: &[Self],
    ) -> Result<(), Fault> {
        let lasts_into =
            |one: &Self, other: &Self| one.repeat_ms > 0 || other.from_ms < one.until_ms;
        let rivals = others.iter().filter(|other| {
            other.name != self.name
                && lasts_into(self, other)
                && lasts_into(other, self)
                && !other.maintenance
        });
        let mut free = Vec::from_iter(nodes.iter().filter(|node| {
            let name = &node.spec.name;
            node.state == NodeState::Ready
                && self.covers(name)
                && !rivals.clone().any(|other| other.covers(name))
        }));
        if !(1..=free.len()).contains(&count) {
            let hint = format!("at least 1; {} are in service and not reserved", free.len());
            return Err(Fault::new(
                "node count",
                format!("{count} cannot be reserved"),
                hint,
            ));
        }
        let ends = BTreeMap::from_iter(
            jobs.iter()
                .filter_map(|job| Some((job.id, self.overlap_until_ms(job)?))),
        );
        free.sort_by_cached_key(|node| {
            let busy_until_ms = node.jobs.iter().filter_map(|job| ends.get(job)).max();
            (busy_until_ms, node.tasks, &node.spec.name)
        });
        self.nodes = free[..count]
            .iter()
            .map(|node| node.spec.name.clone())
            .collect();
        Ok(())
    }

    /// True if this job may run in it. `teams` are its team and those above that.
    pub fn admits(&self, spec: &JobSpec, teams: &[&str]) -> bool {
        let account = spec.booked(|booking| &booking.account);
        let is_its = |name: &String| name == account || teams.contains(&name.as_str());
        self.users.contains(&spec.user) || self.accounts.iter().any(is_its)
    }

    /// True while it lasts.
    pub fn is_open(&self, now_ms: u64) -> bool {
        (self.from_ms..self.until_ms).contains(&now_ms)
    }

    /// True if it has the node of this name.
    pub fn covers(&self, node: &str) -> bool {
        self.nodes.is_empty() || self.nodes.iter().any(|own| own == node)
    }

    /// True if it keeps a job that would start now off its nodes.
    pub fn bars(&self, spec: &JobSpec, now_ms: u64) -> bool {
        let ends_before =
            spec.time_limit_ms > 0 && now_ms.saturating_add(spec.time_limit_ms) <= self.from_ms;
        now_ms < self.until_ms && !ends_before && spec.booked(|own| &own.reservation) != self.name
    }
}

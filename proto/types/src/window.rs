//! Times for which nodes are set aside. Users call them reservations; in the code that word is a place kept during evictions.

use serde::{Deserialize, Serialize};

use crate::job::{MAX_ITEMS, name_faults};
use crate::{Fault, JobSpec};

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
}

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

    /// True if this job may run in it.
    pub fn admits(&self, spec: &JobSpec) -> bool {
        let account = spec.booked(|own| &own.account);
        self.users.contains(&spec.user) || self.accounts.iter().any(|own| own == account)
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

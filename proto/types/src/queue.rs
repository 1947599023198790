//! Queues: how the cluster's GPUs are divided between those who submit.

use serde::{Deserialize, Serialize};

use crate::job::name_faults;
use crate::units::exact_duration;
use crate::{Fault, JobSpec};

/// The queue of jobs that name none, and of those that name one for which there are no rules.
pub const DEFAULT_QUEUE: &str = "default";
/// For [`QueueRules::limit_milligpu`]: there is none.
pub const NO_LIMIT: u64 = u64::MAX;
/// Largest weight.
pub const MAX_WEIGHT: u32 = 1_000_000;
/// Most users that a queue names.
pub const MAX_QUEUE_USERS: usize = 1_000;

/// What a queue may have. Amounts are thousandths of GPUs, whatever their model.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct QueueRules {
    /// It gets this much whenever it asks; others may borrow what it leaves idle.
    pub quota_milligpu: u64,
    /// Its part of what is beyond all quotas or idle, against the other queues' weights.
    pub weight: u32,
    /// It never gets more than this; [`NO_LIMIT`] if that is not bounded.
    pub limit_milligpu: u64,
}

impl Default for QueueRules {
    fn default() -> Self {
        Self {
            quota_milligpu: 0,
            weight: 1,
            limit_milligpu: NO_LIMIT,
        }
    }
}

/// Some of a queue's rules are to be others. What is `None` stays as it is.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct QueueChange {
    /// See [`QueueRules::quota_milligpu`].
    pub quota_milligpu: Option<u64>,
    /// See [`QueueRules::weight`].
    pub weight: Option<u32>,
    /// See [`QueueRules::limit_milligpu`].
    pub limit_milligpu: Option<u64>,
    /// See [`QueueTerms::time_limit_ms`].
    #[serde(default)]
    pub time_limit_ms: Option<u64>,
    /// See [`QueueTerms::max_priority`]; the largest number lifts it.
    #[serde(default)]
    pub max_priority: Option<i32>,
    /// See [`QueueTerms::users`].
    #[serde(default)]
    pub users: Option<Vec<String>>,
    /// See [`QueueTerms::idle_limit_ms`].
    #[serde(default)]
    pub idle_limit_ms: Option<u64>,
    /// See [`QueueTerms::share_gpus`].
    #[serde(default)]
    pub share_gpus: Option<Sharing>,
}

impl From<QueueRules> for QueueChange {
    fn from(rules: QueueRules) -> Self {
        Self {
            quota_milligpu: Some(rules.quota_milligpu),
            weight: Some(rules.weight),
            limit_milligpu: Some(rules.limit_milligpu),
            ..Self::default()
        }
    }
}

impl QueueChange {
    /// The first cluster version whose masters know all that it says.
    pub fn since(&self) -> u32 {
        if self.idle_limit_ms.is_some() || self.share_gpus.is_some() {
            crate::usage::USAGE_SINCE
        } else if self.time_limit_ms.is_some()
            || self.max_priority.is_some()
            || self.users.is_some()
        {
            crate::rules::TERMS_SINCE
        } else {
            3
        }
    }
}

/// With whom a job shares its GPUs. Written to the log: the list is append-only.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Sharing {
    /// With nobody.
    #[default]
    Off,
    /// With jobs of the same user.
    User,
    /// With anybody's.
    All,
}

impl Sharing {
    /// With their names.
    pub const ALL: [(&'static str, Sharing); 3] = [
        ("off", Sharing::Off),
        ("user", Sharing::User),
        ("all", Sharing::All),
    ];

    /// As written on the command line.
    pub fn name(self) -> &'static str {
        Self::ALL[self as usize].0
    }
}

/// Who may submit to a queue, and what their jobs may ask for.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct QueueTerms {
    /// Longest time limit, and that of jobs which name none; 0 if there is none.
    pub time_limit_ms: u64,
    /// Highest priority.
    pub max_priority: Option<i32>,
    /// Everybody if empty.
    pub users: Vec<String>,
    /// A job is evicted and held once one of its GPUs has run no kernel for so long; never if 0.
    #[serde(default)]
    pub idle_limit_ms: u64,
    /// With whom its jobs share GPUs, unless they say that they do not.
    #[serde(default)]
    pub share_gpus: Sharing,
}

impl QueueTerms {
    /// These terms with a change.
    pub fn with(self, change: &QueueChange) -> Self {
        let max_priority = change.max_priority.or(self.max_priority);
        Self {
            time_limit_ms: change.time_limit_ms.unwrap_or(self.time_limit_ms),
            max_priority: max_priority.filter(|most| *most < i32::MAX),
            users: change.users.clone().unwrap_or(self.users),
            idle_limit_ms: change.idle_limit_ms.unwrap_or(self.idle_limit_ms),
            share_gpus: change.share_gpus.unwrap_or(self.share_gpus),
        }
    }

    /// What is wrong with them.
    pub fn faults(&self) -> Vec<Fault> {
        let mut faults = Vec::new();
        if self.users.len() > MAX_QUEUE_USERS {
            let what = format!("{} names", self.users.len());
            let hint = format!("at most {MAX_QUEUE_USERS}");
            return vec![Fault::new("users", what, hint)];
        }
        for user in &self.users {
            name_faults("users", user, &mut faults);
        }
        faults
    }

    /// Why the queue of this name does not take a job.
    pub fn refusals(&self, name: &str, spec: &JobSpec) -> Vec<Fault> {
        let mut faults = Vec::new();
        if !self.users.is_empty() && !self.users.contains(&spec.user) {
            let what = format!("`{name}` is not open to {}", spec.user);
            let hint = "`berth queues` lists the queues and their users";
            faults.push(Fault::new("queue", what, hint));
        }
        if let Some(most) = self.max_priority.filter(|most| spec.priority > *most) {
            let what = format!("{} is more than queue `{name}` allows", spec.priority);
            faults.push(Fault::new("priority", what, format!("at most {most}")));
        }
        faults.extend(self.too_long(name, spec.time_limit_ms));
        faults
    }

    /// Why the queue of this name does not allow a time limit, where 0 is none.
    pub fn too_long(&self, name: &str, limit_ms: u64) -> Option<Fault> {
        let most_ms = self.time_limit_ms;
        (most_ms > 0 && !(1..=most_ms).contains(&limit_ms)).then(|| {
            let what = format!("longer than queue `{name}` allows");
            let most = exact_duration(most_ms);
            let hint = format!(
                "at most {most}; `restart.after_time_limit` lets a job go on from its checkpoint"
            );
            Fault::new("time_limit", what, hint)
        })
    }
}

impl QueueRules {
    /// These rules with a change.
    pub fn with(self, change: &QueueChange) -> Self {
        Self {
            quota_milligpu: change.quota_milligpu.unwrap_or(self.quota_milligpu),
            weight: change.weight.unwrap_or(self.weight),
            limit_milligpu: change.limit_milligpu.unwrap_or(self.limit_milligpu),
        }
    }

    /// Every fault of the rules of a queue of this name. Empty if they are sound.
    pub fn faults(&self, name: &str) -> Vec<Fault> {
        let mut faults = Vec::new();
        name_faults("name", name, &mut faults);
        if !(1..=MAX_WEIGHT).contains(&self.weight) {
            let hint = format!("from 1 to {MAX_WEIGHT}; queues of equal weight get equal parts");
            faults.push(Fault::new("weight", self.weight.to_string(), hint));
        }
        if self.quota_milligpu > self.limit_milligpu {
            let what = "more than the queue's limit";
            let hint = "lower the quota or raise the limit";
            faults.push(Fault::new("quota", what, hint));
        }
        faults
    }
}

/// A queue as shown to people and scripts.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct QueueView {
    /// Its name.
    pub name: String,
    /// Its rules.
    pub rules: QueueRules,
    /// What its jobs hold now, in thousandths of GPUs.
    pub used_milligpu: u64,
    /// Jobs that wait.
    pub pending: u64,
    /// What it has had up to now against what its weight entitles it to, in thousandths: who has less goes first.
    pub served_per_mille: u64,
    /// Who may submit what.
    #[serde(default)]
    pub terms: QueueTerms,
}

impl QueueView {
    /// What it holds beyond its quota.
    pub fn borrowed_milligpu(&self) -> u64 {
        self.used_milligpu.saturating_sub(self.rules.quota_milligpu)
    }
}

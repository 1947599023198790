//! Queues: how the cluster's GPUs are divided between those who submit.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::job::name_faults;
use crate::units::exact_duration;
use crate::{Amounts, Fault, JobSpec};

/// The queue of jobs that name none, and of those that name one for which there are no rules.
pub const DEFAULT_QUEUE: &str = "default";
/// For [`QueueRules::limit_milligpu`]: there is none.
pub const NO_LIMIT: u64 = u64::MAX;
/// Largest weight.
pub const MAX_WEIGHT: u32 = 1_000_000;
/// Most users that a queue names.
pub const MAX_QUEUE_USERS: usize = 1_000;
/// Most nodes that a queue names, since each of its jobs carries the names. Labels select any number.
pub const MAX_QUEUE_NODES: usize = 128;
/// The default of [`QueueTerms::max_delay_ms`].
pub const DEFAULT_MAX_DELAY_MS: u64 = 2 * 3_600_000;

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
    /// See [`QueueTerms::nodes`].
    #[serde(default)]
    pub nodes: Option<Vec<String>>,
    /// See [`QueueTerms::node_labels`].
    #[serde(default)]
    pub node_labels: Option<BTreeMap<String, String>>,
    /// See [`QueueTerms::is_default`].
    #[serde(default)]
    pub is_default: Option<bool>,
    /// See [`QueueTerms::default_time_ms`].
    #[serde(default)]
    pub default_time_ms: Option<u64>,
    /// See [`QueueTerms::mem_per_cpu_bytes`].
    #[serde(default)]
    pub mem_per_cpu_bytes: Option<u64>,
    /// See [`QueueTerms::accounts`].
    #[serde(default)]
    pub accounts: Option<Vec<String>>,
    /// See [`QueueTerms::qos`].
    #[serde(default)]
    pub qos: Option<Vec<String>>,
    /// See [`QueueTerms::user_limit_milligpu`].
    #[serde(default)]
    pub user_limit_milligpu: Option<u64>,
    /// See [`QueueTerms::user_limit_jobs`].
    #[serde(default)]
    pub user_limit_jobs: Option<u32>,
    /// See [`QueueTerms::fair_share`].
    #[serde(default)]
    pub fair_share: Option<bool>,
    /// See [`QueueTerms::min_run_ms`].
    #[serde(default)]
    pub min_run_ms: Option<u64>,
    /// See [`QueueTerms::max_delay_ms`].
    #[serde(default)]
    pub max_delay_ms: Option<u64>,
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
        let of_0_3 = [
            self.time_limit_ms.is_some(),
            self.max_priority.is_some(),
            self.users.is_some(),
            self.idle_limit_ms.is_some(),
            self.share_gpus.is_some(),
            self.nodes.is_some(),
            self.node_labels.is_some(),
            self.is_default.is_some(),
            self.default_time_ms.is_some(),
            self.mem_per_cpu_bytes.is_some(),
            self.accounts.is_some(),
            self.qos.is_some(),
            self.user_limit_milligpu.is_some(),
            self.user_limit_jobs.is_some(),
            self.fair_share.is_some(),
        ];
        if self.min_run_ms.or(self.max_delay_ms).is_some() {
            crate::job_rules::GUARANTEES_SINCE
        } else if of_0_3.contains(&true) {
            crate::job_rules::RELEASE_0_3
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
    /// Its jobs run on these nodes alone; on any if empty.
    #[serde(default)]
    pub nodes: Vec<String>,
    /// And only on nodes with these labels.
    #[serde(default)]
    pub node_labels: BTreeMap<String, String>,
    /// It takes the jobs that name no queue.
    #[serde(default)]
    pub is_default: bool,
    /// The time limit of jobs that name none; the longest if 0.
    #[serde(default)]
    pub default_time_ms: u64,
    /// For layouts that say nothing of memory; no limit if 0.
    #[serde(default)]
    pub mem_per_cpu_bytes: u64,
    /// The only accounts that it takes; any if empty.
    #[serde(default)]
    pub accounts: Vec<String>,
    /// The only classes of service that it takes; any if empty.
    #[serde(default)]
    pub qos: Vec<String>,
    /// Most that the jobs of one user hold at a time; no limit if 0.
    #[serde(default)]
    pub user_limit_milligpu: u64,
    /// Most jobs of one user that have places at a time; no limit if 0.
    #[serde(default)]
    pub user_limit_jobs: u32,
    /// Among equal priorities, the user goes first who has had fewer GPUs.
    #[serde(default)]
    pub fair_share: bool,
    /// An admin has switched fair share off since it became the default. Views show the result in `fair_share` alone.
    #[serde(default)]
    pub fair_share_off: bool,
    /// An attempt runs at least so long before it is preempted.
    #[serde(default)]
    pub min_run_ms: u64,
    /// How long later submissions may keep a job waiting past its first-come turn.
    #[serde(default)]
    pub max_delay_ms: Option<u64>,
    /// Whether it takes jobs, and starts them.
    #[serde(default)]
    pub state: QueueState,
    /// For layouts that say nothing of CPUs; 0 if there is no default.
    #[serde(default)]
    pub cpus_per_gpu: u32,
    /// For layouts with GPUs that say nothing of memory; 0 if there is no default.
    #[serde(default)]
    pub mem_per_gpu_bytes: u64,
    /// Unix groups that may submit, beside `users`.
    #[serde(default)]
    pub groups: Vec<String>,
    /// Teams that it does not take, nor those below them.
    #[serde(default)]
    pub denied_accounts: Vec<String>,
    /// QOS that it does not take.
    #[serde(default)]
    pub denied_qos: Vec<String>,
    /// A QOS whose limits hold for its jobs, beside those of their own; none if empty.
    #[serde(default)]
    pub limits_qos: String,
    /// The most that one job may have.
    #[serde(default)]
    pub job_limit: Amounts,
    /// Jobs of a higher tier go first, whatever their QOS and fair share.
    #[serde(default)]
    pub tier: i32,
    /// As for a QOS, for jobs whose QOS does not say.
    #[serde(default)]
    pub preemptible: Option<bool>,
    /// Only admins set a priority above 0.
    #[serde(default)]
    pub admins_raise: bool,
    /// Only time limits let a job backfill ahead of other users' jobs. If unset, that holds on clusters that began before 0.5.0.
    #[serde(default)]
    pub strict_backfill: Option<bool>,
    /// The user with the lowest usage always goes first. If unset, that holds on clusters that began before 0.5.0.
    #[serde(default)]
    pub strict_fair_share: Option<bool>,
}

/// Slurm's UP, DOWN, DRAIN and INACTIVE. Running jobs continue in all of them. Written to the log: the list is append-only.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum QueueState {
    /// It takes jobs and starts them.
    #[default]
    Open,
    /// It takes jobs, and starts none.
    Paused,
    /// It takes no jobs, and starts those that it has.
    Draining,
    /// It neither takes jobs nor starts them.
    Closed,
}

impl QueueState {
    /// With their names.
    pub const ALL: [(&'static str, Self); 4] = [
        ("open", Self::Open),
        ("paused", Self::Paused),
        ("draining", Self::Draining),
        ("closed", Self::Closed),
    ];

    /// As written on the command line.
    pub fn name(self) -> &'static str {
        Self::ALL[self as usize].0
    }
}

impl QueueTerms {
    /// True if they have a setting that masters before 0.5.0 would ignore.
    pub fn need_0_5(&self) -> bool {
        self.strict_backfill.or(self.strict_fair_share).is_some()
    }

    /// These terms with a change.
    pub fn with(self, change: &QueueChange) -> Self {
        let max_priority = change.max_priority.or(self.max_priority);
        Self {
            time_limit_ms: change.time_limit_ms.unwrap_or(self.time_limit_ms),
            max_priority: max_priority.filter(|most| *most < i32::MAX),
            users: change.users.clone().unwrap_or(self.users),
            idle_limit_ms: change.idle_limit_ms.unwrap_or(self.idle_limit_ms),
            share_gpus: change.share_gpus.unwrap_or(self.share_gpus),
            nodes: change.nodes.clone().unwrap_or(self.nodes),
            node_labels: change.node_labels.clone().unwrap_or(self.node_labels),
            is_default: change.is_default.unwrap_or(self.is_default),
            default_time_ms: change.default_time_ms.unwrap_or(self.default_time_ms),
            mem_per_cpu_bytes: change.mem_per_cpu_bytes.unwrap_or(self.mem_per_cpu_bytes),
            accounts: change.accounts.clone().unwrap_or(self.accounts),
            qos: change.qos.clone().unwrap_or(self.qos),
            user_limit_milligpu: change
                .user_limit_milligpu
                .unwrap_or(self.user_limit_milligpu),
            user_limit_jobs: change.user_limit_jobs.unwrap_or(self.user_limit_jobs),
            fair_share: change.fair_share.unwrap_or(self.fair_share),
            min_run_ms: change.min_run_ms.unwrap_or(self.min_run_ms),
            max_delay_ms: change.max_delay_ms.or(self.max_delay_ms),
            ..self
        }
    }

    /// What is wrong with them.
    pub fn faults(&self) -> Vec<Fault> {
        let mut faults = Vec::new();
        for (field, names, most) in [
            ("users", &self.users, MAX_QUEUE_USERS),
            ("accounts", &self.accounts, MAX_QUEUE_USERS),
            ("qos", &self.qos, MAX_QUEUE_USERS),
            ("nodes", &self.nodes, MAX_QUEUE_NODES),
            ("groups", &self.groups, MAX_QUEUE_USERS),
            ("denied_accounts", &self.denied_accounts, MAX_QUEUE_USERS),
            ("denied_qos", &self.denied_qos, MAX_QUEUE_USERS),
        ] {
            if names.len() > most {
                let what = format!("{} names", names.len());
                return vec![Fault::new(field, what, format!("at most {most}"))];
            }
            names
                .iter()
                .for_each(|name| name_faults(field, name, &mut faults));
        }
        crate::limits::job_limit_faults("job_limit", &self.job_limit, &mut faults);
        let labels = self
            .node_labels
            .iter()
            .map(|(name, value)| name.len() + value.len());
        if labels.sum::<usize>() > crate::job::MAX_ITEMS {
            let hint = format!("at most {} bytes", crate::job::MAX_ITEMS);
            faults.push(Fault::new("node_labels", "too long", hint));
        }
        if self.time_limit_ms > 0 && self.default_time_ms > self.time_limit_ms {
            let hint = "lower it, or raise the time limit";
            faults.push(Fault::new(
                "default_time",
                "longer than the time limit",
                hint,
            ));
        }
        faults
    }

    /// Why the queue of this name does not take a job. `teams` are the job's team and those above it.
    pub fn refusals(&self, name: &str, spec: &JobSpec, teams: &[&str]) -> Vec<Fault> {
        let mut faults = Vec::new();
        if matches!(self.state, QueueState::Draining | QueueState::Closed) {
            let what = match name {
                DEFAULT_QUEUE => "there is no default queue".to_owned(),
                _ => format!("`{name}` is {}", self.state.name()),
            };
            faults.push(Fault::new(
                "queue",
                what,
                "name an open one of `berth queues`",
            ));
        }
        let is_listed = self.users.contains(&spec.user)
            || (spec.unix_groups().iter()).any(|group| self.groups.contains(group));
        if !is_listed && self.users.len() + self.groups.len() > 0 {
            let what = format!("`{name}` is not open to {}", spec.user);
            let hint = "`berth queues` lists the queues and their users";
            faults.push(Fault::new("queue", what, hint));
        }
        faults.extend(self.too_high(name, spec));
        let account = crate::slurm_env::account(spec);
        for (field, [allowed, denied], own, above) in [
            (
                "account",
                [&self.accounts, &self.denied_accounts],
                account,
                teams,
            ),
            ("qos", [&self.qos, &self.denied_qos], spec.qos(), &[]),
        ] {
            let is_its = |name: &String| name == own || above.contains(&name.as_str());
            let hint = if denied.iter().any(is_its) {
                "name another one, or another queue".to_owned()
            } else if allowed.is_empty() || allowed.iter().any(is_its) {
                continue;
            } else {
                format!("it takes {}", allowed[..allowed.len().min(8)].join(", "))
            };
            let what = format!("queue `{name}` does not take `{}`", own.escape_debug());
            faults.push(Fault::new(field, what, hint));
        }
        faults.extend(self.too_long(name, spec.time_limit_ms));
        faults
    }

    /// Why the queue of this name does not allow a job's priority.
    pub fn too_high(&self, name: &str, spec: &JobSpec) -> Option<Fault> {
        let priority = spec.own_priority();
        let most = self.max_priority.filter(|most| priority > *most)?;
        let what = format!("{priority} is more than queue `{name}` allows");
        Some(Fault::new("priority", what, format!("at most {most}")))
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
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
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
    /// Under fair share: the thousandths of GPUs that each user has held on average.
    #[serde(default)]
    pub averages: BTreeMap<String, u64>,
}

impl QueueView {
    /// What it holds beyond its quota.
    pub fn borrowed_milligpu(&self) -> u64 {
        self.used_milligpu.saturating_sub(self.rules.quota_milligpu)
    }
}

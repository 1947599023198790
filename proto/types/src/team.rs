//! Teams (Slurm's accounts) and QOS, which limit usage independently of nodes.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::pool::CostReport;
use crate::slurm_env::DEFAULT_QOS;
use crate::{GpuBudget, JobSpec, ResourceAmounts, UsageLimits};

/// The member name that matches every user.
pub const EVERYBODY: &str = "*";

/// A team in the hierarchy. Its quota, total limits and budget also cover its descendants.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Team {
    /// Empty for a top-level team.
    pub parent: String,
    /// Users who may submit to this team. Membership does not extend to ancestors or descendants.
    pub members: Vec<String>,
    /// Unix groups whose users may submit to this team.
    pub groups: Vec<String>,
    /// Fair-share weight among sibling teams.
    pub weight: u32,
    /// Fair-share weights for individual GPU models, keyed by `gpus:MODEL`.
    pub model_weights: ResourceAmounts,
    /// Guaranteed GPUs: those of each `gpus:MODEL`, and in addition `gpus` of any model.
    pub quota: ResourceAmounts,
    /// Descendants inherit per-user and per-job limits, unless they set their own.
    pub limits: UsageLimits,
    /// No GPU job starts once the budget is spent.
    pub budget: Option<GpuBudget>,
    /// Allowed QOS. If empty, the parent's list applies; if no ancestor has one, any QOS is allowed.
    pub qos: Vec<String>,
    /// The QOS of jobs that specify none. If empty, the parent's applies, or `normal`.
    pub default_qos: String,
    /// Settings for individual members, by user.
    pub overrides: BTreeMap<String, MemberOverride>,
}

impl Default for Team {
    fn default() -> Self {
        Self {
            parent: String::new(),
            members: Vec::new(),
            groups: Vec::new(),
            weight: 1,
            model_weights: ResourceAmounts::new(),
            quota: ResourceAmounts::new(),
            limits: UsageLimits::default(),
            budget: None,
            qos: Vec::new(),
            default_qos: String::new(),
            overrides: BTreeMap::new(),
        }
    }
}

/// Settings of one user in one team, like a Slurm association. Empty fields default to the team's.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberOverride {
    /// `total` must be empty.
    pub limits: UsageLimits,
    /// See [`Team::qos`].
    pub qos: Vec<String>,
    /// See [`Team::default_qos`].
    pub default_qos: String,
    /// The only queues that the user may use for this team.
    pub queues: Vec<String>,
}

/// A quality-of-service class, as in Slurm.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Qos {
    /// Added to each job's priority. Unlike a job's own priority, it also applies across teams and queues.
    pub priority: i32,
    /// Limits across all teams.
    pub limits: UsageLimits,
    /// The limit for each team's jobs.
    pub per_team: ResourceAmounts,
    /// Users who may use this QOS; all if empty.
    pub users: Vec<String>,
    /// If true, jobs of a higher QOS priority or queue tier preempt this QOS's jobs, and no quota protects them. If
    /// false, nothing preempts them. If `None`, the queue's setting applies.
    pub preemptible: Option<bool>,
    /// The QOS whose jobs may preempt this one's; all if empty.
    pub preempted_by: Vec<String>,
}

/// A team's number, which it keeps until it is deleted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct TeamId(pub u32);

impl TeamId {
    /// The top of the tree, and the team of jobs that have none.
    pub const ROOT: Self = Self(0);

    /// The index into per-team vectors.
    pub fn index(self) -> usize {
        self.0 as usize
    }
}

/// Facts about a job's submitter that masters have verified. The type is not on the wire, so clients cannot set it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobAuthorization {
    /// The user's Unix groups at submission, limited to those that the configuration mentions.
    pub groups: Vec<String>,
    /// The submitter is not an admin. Set only for jobs with a raised priority.
    pub is_unprivileged: bool,
    /// The team that the job's account names.
    pub team: TeamId,
    /// The user has lost access to the team since submission.
    pub lost_team: bool,
    /// The user has lost access to the QOS since submission.
    pub lost_qos: bool,
}

impl JobSpec {
    /// The team that the job is charged to.
    pub fn team(&self) -> TeamId {
        self.authorization
            .as_ref()
            .map_or(TeamId::ROOT, |auth| auth.team)
    }

    /// See [`JobAuthorization::groups`].
    pub fn unix_groups(&self) -> &[String] {
        self.authorization.as_ref().map_or(&[], |auth| &auth.groups)
    }

    /// The name of the job's QOS.
    pub fn qos(&self) -> &str {
        match self.named_qos() {
            "" => DEFAULT_QOS,
            name => name,
        }
    }

    /// The part of the job's priority that comes from its QOS.
    pub fn qos_priority(&self) -> i32 {
        self.requested
            .as_ref()
            .map_or(0, |requested| requested.qos_priority)
    }

    /// The job's priority without the QOS's part.
    pub fn base_priority(&self) -> i32 {
        self.priority.saturating_sub(self.qos_priority())
    }
}

/// The status of a team, including its descendants.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TeamView {
    pub name: String,
    /// Currently allocated resources. A GPU model is listed only if some setting mentions it.
    pub used: ResourceAmounts,
    /// Jobs that wait for resources.
    pub pending: u64,
    /// Average allocation in thousandths of GPUs, decayed with a half-life of a week.
    pub average_milligpu: u64,
    /// GPU time used in the current budget period; 0 without a budget.
    pub spent_gpu_ms: u64,
    /// When the budget resets; 0 if never.
    pub renews_ms: u64,
}

/// Allocated time by team and user.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TeamUsage {
    /// The start of the covered period: the requested one, widened to the whole hours, days or months that are stored.
    pub from_ms: u64,
    /// The end of the covered period; never in the future.
    pub to_ms: u64,
    /// By team, then by user. A team's rows do not include the teams below it.
    pub rows: Vec<TeamUsageRow>,
    /// `None` if no node was rented in the period.
    #[serde(default)]
    pub cost: Option<CostReport>,
}

/// Allocated time of one user in one team.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TeamUsageRow {
    /// Empty for jobs without a team.
    pub team: String,
    pub user: String,
    /// GPUs times milliseconds.
    pub gpu_ms: u64,
    /// CPUs times milliseconds.
    pub cpu_ms: u64,
    /// The parts of `gpu_ms` whose GPU model was recorded.
    #[serde(default)]
    pub gpu_ms_by_model: BTreeMap<String, u64>,
}

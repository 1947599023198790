//! Teams (Slurm's accounts) and QOS: who may use how much, whatever the nodes.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::{Amounts, Budget, JobSpec, UsageLimits};

/// As a member: every user.
pub const EVERYBODY: &str = "*";

/// A node of the tree. Its quota, total limits and budget cover the teams below it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Team {
    /// Empty at the top.
    pub parent: String,
    /// Users who may submit to this team, but not to those above or below it.
    pub members: Vec<String>,
    /// Unix groups whose users may.
    pub groups: Vec<String>,
    /// Its fair share among its siblings.
    pub weight: u32,
    /// The same for single GPU models, by `gpus:MODEL`.
    pub model_weights: Amounts,
    /// Guaranteed GPUs: those of each `gpus:MODEL`, and in addition `gpus` of any model.
    pub quota: Amounts,
    /// A limit by user or job holds for the teams below, unless they have their own.
    pub limits: UsageLimits,
    /// No job with GPUs starts once it is spent.
    pub budget: Option<Budget>,
    /// The QOS that its jobs may use. If empty, those of its parent, or any.
    pub qos: Vec<String>,
    /// For jobs that name none. If empty, that of its parent, or `normal`.
    pub default_qos: String,
    /// What differs for single members.
    pub overrides: BTreeMap<String, MemberOverride>,
}

impl Default for Team {
    fn default() -> Self {
        Self {
            parent: String::new(),
            members: Vec::new(),
            groups: Vec::new(),
            weight: 1,
            model_weights: Amounts::new(),
            quota: Amounts::new(),
            limits: UsageLimits::default(),
            budget: None,
            qos: Vec::new(),
            default_qos: String::new(),
            overrides: BTreeMap::new(),
        }
    }
}

/// Settings of one user in one team, like a Slurm association. What is empty comes from the team.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberOverride {
    /// Without totals.
    pub limits: UsageLimits,
    /// See [`Team::qos`].
    pub qos: Vec<String>,
    /// See [`Team::default_qos`].
    pub default_qos: String,
    /// The only queues that the user may use for this team.
    pub queues: Vec<String>,
}

/// A service class.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Qos {
    /// Added to the priority of its jobs. Unlike that, it also counts between teams and queues.
    pub priority: i32,
    /// Over all teams.
    pub limits: UsageLimits,
    /// For the jobs of each team.
    pub per_team: Amounts,
    /// The only users who may use it; any if empty.
    pub users: Vec<String>,
    /// True: jobs of a higher QOS priority or queue tier preempt its jobs, and no quota protects them. False: nothing preempts them.
    pub preemptible: Option<bool>,
    /// The only QOS whose jobs do so; any if empty.
    pub preempted_by: Vec<String>,
}

/// A team's number, which it keeps until it is deleted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct TeamId(pub u32);

impl TeamId {
    /// The top of the tree, and the team of jobs that have none.
    pub const ROOT: Self = Self(0);

    /// For lists by team.
    pub fn index(self) -> usize {
        self.0 as usize
    }
}

/// What masters have verified about a job's submitter. It is not on the wire, so no caller can set it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Clearance {
    /// The user's Unix groups at submission, of those that the configuration names.
    pub groups: Vec<String>,
    /// The submitter is no admin. Set only for jobs with a raised priority.
    pub is_unprivileged: bool,
    /// The team that the job's account names.
    pub team: TeamId,
    /// Its user has since lost the right to the team.
    pub lost_team: bool,
    /// Its user has since lost the right to the QOS.
    pub lost_qos: bool,
}

impl JobSpec {
    /// The team that it counts for.
    pub fn team(&self) -> TeamId {
        (self.clearance.as_ref()).map_or(TeamId::ROOT, |clearance| clearance.team)
    }

    /// See [`Clearance::groups`].
    pub fn unix_groups(&self) -> &[String] {
        (self.clearance.as_ref()).map_or(&[], |clearance| &clearance.groups)
    }

    /// The name of its QOS.
    pub fn qos(&self) -> &str {
        match self.booked(|booking| &booking.qos) {
            "" => crate::slurm_env::USUAL_QOS,
            name => name,
        }
    }

    /// The part of its priority that comes from its QOS.
    pub fn qos_priority(&self) -> i32 {
        (self.requested.as_ref()).map_or(0, |requested| requested.qos_priority)
    }

    /// Its priority without that of its QOS.
    pub fn own_priority(&self) -> i32 {
        self.priority.saturating_sub(self.qos_priority())
    }
}

/// How a team stands, with the teams below it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TeamView {
    /// Its name.
    pub name: String,
    /// What its jobs hold now. Models are listed if some setting names them.
    pub used: Amounts,
    /// Jobs that wait for resources.
    pub pending: u64,
    /// Thousandths of GPUs that it has held on average, with a half-life of a week.
    pub average_milligpu: u64,
    /// GPUs times milliseconds in the current period of its budget; 0 without one.
    pub spent_gpu_ms: u64,
    /// When its budget is renewed; 0 if never.
    pub renews_ms: u64,
}

/// Allocated time by team and user.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TeamUsage {
    /// The period that the rows cover: the requested one, widened to the hours, days or months that are kept.
    pub from_ms: u64,
    /// See `from_ms`. Not in the future.
    pub to_ms: u64,
    /// By team, then by user. A team's rows do not include the teams below it.
    pub rows: Vec<TeamUsageRow>,
}

/// Allocated time of one user in one team.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TeamUsageRow {
    /// Empty for jobs without a team.
    pub team: String,
    /// The user.
    pub user: String,
    /// GPUs times milliseconds.
    pub gpu_ms: u64,
    /// CPUs times milliseconds.
    pub cpu_ms: u64,
    /// The parts of `gpu_ms` whose GPU model was recorded.
    #[serde(default)]
    pub gpu_ms_by_model: BTreeMap<String, u64>,
}

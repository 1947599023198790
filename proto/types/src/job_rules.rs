//! When a job may start, where, and what its tasks are told: settings that most jobs leave alone.

use serde::{Deserialize, Serialize};

use crate::{
    Amendment, Epoch, Fault, GroupSpec, Indices, JobId, JobSpec, Recipients, Revision, StepExit,
    StepRecord,
};

/// Most jobs that one job waits for.
pub const MAX_DEPENDENCIES: usize = 1_024;

/// The cluster version that brought these settings, and arrays.
const RULES_SINCE: u32 = 6;
/// The cluster version of release 0.3.0, which gates all that is new since 0.2.0: jobs as they were written, workflows, queue limits,
/// usage, services, metrics, notifications, resizing, batch jobs, revisions and pods. Versions 8 to 14 are [`crate::unreleased`].
pub const RELEASE_0_3: u32 = 15;
/// The cluster version that brought the scheduling guarantees, changes that wait for a checkpoint, and one record for all steps.
pub const GUARANTEES_SINCE: u32 = 16;
/// The cluster version from which on masters keep a job's request as it was submitted, and resolve its queues when they plan. It also
/// brought atomic updates, roles with their own launcher and world, warnings about hardware, the reboot and removal of nodes, and for
/// services restricted API keys, their usage, and models by replica; and teams, QOS and holds by admins.
pub const REQUESTS_SINCE: u32 = 17;
/// The cluster version of release 0.5.0. Commands and rules of `apply` that 0.4.0 lacks need it.
pub const RELEASE_0_5: u32 = 18;

impl JobSpec {
    fn needs_guarantees(&self) -> bool {
        self.preemptible.is_some()
            || self.groups.iter().any(|group| !group.sizes.is_empty())
            || self.checkpoint.inherits.is_some()
            || (self.checkpoint.resume.iter()).any(|word| word.contains(crate::job::RESUME_STEP))
    }

    /// True if it has a setting of [`RELEASE_0_3`] other than origin and dashboard, which older masters take in another form.
    pub fn has_settings_of_0_3(&self) -> bool {
        let is_open = |path: &str| !path.is_empty() && !path.starts_with('/');
        self.pods.is_some()
            || self.starts.one_of
            || self.starts.delay_ms > 0
            || self.batch.is_some()
            || self.booking.is_some()
            || self.restart.requeue.is_some()
            || self.restart.standby.is_some()
            || self.borrow.is_some()
            || self.gradient_compression.is_some()
            || self.notify.is_some()
            || self.service.is_some()
            || self.share_gpus.is_some()
            || self.launcher.is_some()
            || self.checkpoint.watch.is_some()
            || !self.checkpoint.resume.is_empty()
            || is_open(&self.work_dir)
            || is_open(&self.checkpoint.dir)
            || (self.groups.iter())
                .any(|group| group.layout.is_some() || group.resources.per_node > 0)
            || (self.array.as_ref())
                .is_some_and(|array| array.max_failures > 0 || array.part_of.is_some())
            || (self.dataset_sources()).any(|source| source.starts_with(['{', '$']))
    }

    fn has_rules(&self) -> bool {
        let places = |group: &GroupSpec| {
            let names = !group.nodes.is_empty() || !group.exclude_nodes.is_empty();
            names || group.within.is_some() || group.resources.ports > 0
        };
        self.array.is_some()
            || self.starts != StartRules::default()
            || self.ends_with.is_some()
            || self.tasks != TaskRules::default()
            || self.restart.after_time_limit.is_some()
            || self.groups.iter().any(places)
    }

    /// The first cluster version whose masters know all that it says. Older ones would pass over the rest.
    pub fn since(&self) -> u32 {
        if self.has_slices() {
            return RELEASE_0_5;
        }
        let is_limited = (self.service.as_ref()).is_some_and(|spec| spec.max_concurrency.is_some());
        if self.has_roles()
            || self.restart.change_gpu_type
            || is_limited
            || self
                .pods
                .as_ref()
                .is_some_and(|pods| pods.needs_workloads())
            || self.clearance.is_some()
        {
            return REQUESTS_SINCE;
        }
        if (self.groups.iter()).any(|group| !group.resources.counted.is_empty()) {
            return REQUESTS_SINCE;
        }
        if (self.batch.as_ref())
            .is_some_and(|batch| batch.deadline_ms > 0 || !batch.input.is_empty())
        {
            return REQUESTS_SINCE;
        }
        if self.needs_guarantees() {
            return GUARANTEES_SINCE;
        }
        if self.has_settings_of_0_3() || self.origin.is_some() || self.dashboard.is_some() {
            return RELEASE_0_3;
        }
        match (&self.setup, self.has_rules()) {
            (Some(_), _) => crate::job_environment::SETUP_SINCE,
            (None, true) => RULES_SINCE,
            (None, false) => 1,
        }
    }
}

/// What must have happened before a job starts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StartRules {
    /// Jobs that come first.
    pub after: Vec<Dependency>,
    /// What becomes of the job if that can never be.
    pub unmet: Unmet,
    /// Jobs of the same user and name run one at a time, in order.
    pub one_at_a_time: bool,
    /// Not before this time.
    pub begin_ms: u64,
    /// Not before somebody says so.
    pub held: bool,
    /// Jobs with the same text were submitted together.
    pub workflow: String,
    /// One of `after` is enough.
    #[serde(default)]
    pub one_of: bool,
    /// Not before a job whose start it waits for has run so long.
    #[serde(default)]
    pub delay_ms: u64,
}

/// A job that comes first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Dependency {
    /// Which; an array counts once all of its elements do.
    pub job: JobId,
    /// What it must have done.
    pub when: When,
}

/// What a job must have done.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum When {
    /// Ended well.
    #[default]
    Ok,
    /// Ended, in whatever way.
    Any,
    /// Ended badly.
    Failed,
    /// Started.
    Started,
    /// For each element of an array: the element with the same index has ended well.
    Each,
}

/// What becomes of a job that can never start.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Unmet {
    /// It ends as cancelled.
    #[default]
    End,
    /// It is held.
    Hold,
}

impl When {
    /// With their names.
    pub const ALL: [(&'static str, When); 5] = [
        ("ok", When::Ok),
        ("any", When::Any),
        ("failed", When::Failed),
        ("started", When::Started),
        ("each", When::Each),
    ];

    /// As written in job files.
    pub fn name(self) -> &'static str {
        let found = Self::ALL.into_iter().find(|(_, when)| *when == self);
        found.map_or("", |(name, _)| name)
    }
}

/// What somebody wants of a job that is not over.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum JobChange {
    /// It waits until it is released.
    Hold,
    /// It need not wait any more.
    Release,
    /// It is stopped and goes back to the queue.
    Requeue {
        /// And is held there.
        hold: bool,
    },
    /// So many elements of an array may have places at a time; 0 lifts the limit.
    Limit(u32),
    /// These elements of an array are cancelled.
    CancelElements(Indices),
    /// Something to be remembered of a step.
    Step(String),
    /// Its attempts, the current one included, may run for so long; without a limit if 0.
    TimeLimit {
        /// The new limit.
        limit_ms: u64,
        /// Masters vouch that an admin asks, who may give a running job more time and go beyond its queue's limit.
        by_admin: bool,
    },
    /// A step begins. The log gives it its number and its time.
    BeginStep(Box<StepRecord>),
    /// The step with this key is over.
    EndStep(String, StepExit),
    /// The caller for whom the nodes of this attempt are held is done.
    Finish(Epoch, StepExit),
    /// A signal for what runs now.
    Signal(u8, Recipients),
    /// Another name, comment or priority.
    Amend(Amendment),
    /// It waits for something else, or elsewhere.
    Revise(Box<Revision>),
    /// Several settings at once. `Limit`, `TimeLimit`, `Amend` and `Revise` are updates with one part.
    Update(Box<crate::JobUpdate>),
    /// Masters vouch that an admin asks for this.
    ByAdmin(AdminChange),
}

/// Written to the log: the list is append-only.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum AdminChange {
    /// A hold that only admins release, unless it is the admin's own job.
    Hold,
    /// The same after a requeue.
    RequeueAndHold,
    /// A hold that the owner can release, in the place of an admin's.
    HoldForOwner,
    /// Ends any hold.
    Release,
}

impl JobChange {
    /// The same change without an admin's rights.
    pub fn unprivileged(&self) -> &Self {
        match self {
            Self::ByAdmin(AdminChange::Hold | AdminChange::HoldForOwner) => &Self::Hold,
            Self::ByAdmin(AdminChange::RequeueAndHold) => &Self::Requeue { hold: true },
            Self::ByAdmin(AdminChange::Release) => &Self::Release,
            other => other,
        }
    }

    /// The first cluster version whose masters know it.
    pub fn since(&self) -> u32 {
        match self {
            JobChange::Update(_) | JobChange::ByAdmin(_) => REQUESTS_SINCE,
            JobChange::Revise(revision) if !revision.other_queues.is_empty() => REQUESTS_SINCE,
            JobChange::EndStep(_, exit) | JobChange::Finish(_, exit) if exit.timed_out => {
                GUARANTEES_SINCE
            }
            JobChange::BeginStep(_)
            | JobChange::EndStep(..)
            | JobChange::Finish(..)
            | JobChange::Signal(..)
            | JobChange::Amend(_)
            | JobChange::TimeLimit { .. }
            | JobChange::Revise(_) => RELEASE_0_3,
            _ => RULES_SINCE,
        }
    }
}

/// Which GPUs the tasks of a node see.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum GpuBinding {
    /// Each task its own, as if it were alone on its node.
    #[default]
    Task,
    /// Those of all tasks of the job on the node, in the order of `LOCAL_RANK`.
    Node,
}

/// A signal before the time limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LimitSignal {
    /// Its number.
    pub signal: u8,
    /// So long before.
    pub before_ms: u64,
}

/// What tasks are told and sent.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskRules {
    /// Which GPUs they see.
    pub gpu_binding: GpuBinding,
    /// Leaves Slurm's variables out.
    pub without_slurm: bool,
    /// Sent before the time limit.
    pub signal: Option<LimitSignal>,
    /// Rank 0 runs the command, and the others wait for steps. The job is over when rank 0 is.
    #[serde(default)]
    pub allocation: bool,
}

/// How near the tasks of a job must be.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Within {
    /// On one node.
    Node,
    /// On one node, or on nodes that NVLink joins: those with the same label `nvlink`.
    Nvlink,
    /// Below one switch of the rack.
    Rack,
    /// In one pod of racks.
    Pod,
    /// Below one core switch.
    Spine,
}

impl Within {
    /// With their names.
    pub const ALL: [(&'static str, Within); 5] = [
        ("node", Within::Node),
        ("nvlink", Within::Nvlink),
        ("rack", Within::Rack),
        ("pod", Within::Pod),
        ("spine", Within::Spine),
    ];

    /// As written in job files.
    pub fn name(self) -> &'static str {
        let found = Self::ALL.into_iter().find(|(_, within)| *within == self);
        found.map_or("", |(name, _)| name)
    }
}

impl StartRules {
    pub(crate) fn faults(&self, has_array: bool, faults: &mut Vec<Fault>) {
        if self.after.len() > MAX_DEPENDENCIES {
            let what = format!("{} jobs", self.after.len());
            faults.push(Fault::new(
                "after",
                what,
                format!("at most {MAX_DEPENDENCIES}"),
            ));
        }
        if !has_array && self.after.iter().any(|d| d.when == When::Each) {
            let what = "`each` is for the elements of an array, and this job is none";
            faults.push(Fault::new("after", what, "use `ok`, or add `array`"));
        }
        if self.one_of && (self.one_at_a_time || self.after.iter().any(|d| d.when == When::Each)) {
            let what = "goes with neither `each` nor `one_at_a_time`";
            faults.push(Fault::new("after_one_of", what, "drop one of them"));
        }
    }
}

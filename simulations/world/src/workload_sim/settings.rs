//! What a run consists of.

use std::collections::BTreeMap;
use std::sync::Arc;

use berth_planner::PlanLimits;
use berth_types::{JobSpec, PolicyChange, QueueChange, Sharing, TaskPlacement};

use super::{Cluster, Faults, GpuNeeds, Scaling, Speeds, Trace};

/// A run: a workload on a cluster, and the rules of the game. The policy is handed in beside it.
#[derive(Clone, Debug)]
pub struct Setting {
    /// What there is.
    pub cluster: Arc<Cluster>,
    /// What arrives.
    pub trace: Arc<Trace>,
    /// When the scheduler looks.
    pub rounds: Rounds,
    /// Where all randomness comes from.
    pub seed: u64,
    /// Bounds of one planning round. Plans explain nothing unless it is asked for here.
    pub limits: PlanLimits,
    /// What policies are told of rigid jobs.
    pub foresight: Foresight,
    /// What starts, restarts and checkpoints cost rigid jobs.
    pub overheads: Overheads,
    /// What more workers do for rigid jobs that take some.
    pub scaling: Scaling,
    /// How jobs get other GPUs.
    pub mechanism: super::Mechanism,
    /// What goes wrong.
    pub faults: Faults,
    /// Checks every invariant after every round; a broken one ends the run. For tests: it looks at everything.
    pub checks: bool,
    /// Whether the scheduling guarantees hold.
    pub guarantees: Guarantees,
    /// The cluster version whose defaults apply.
    pub initial_version: u32,
    /// Keeps who held which GPU when, for a Gantt chart.
    pub timeline: bool,
    /// Ends the run at this virtual time, if it has not ended by itself.
    pub until_ms: Option<u64>,
    /// The cluster is at work already when planning begins.
    pub outset: Option<Outset>,
    /// What is said to the learned policy beforehand. Only a [guarded](berth_planner::policy::Verdict) policy heeds it.
    pub rollout: Vec<PolicyChange>,
    /// What nodes do about the datasets of rigid jobs; nothing if `None`.
    pub datasets: Option<Datasets>,
    /// What jobs do to their GPUs.
    pub gpu_needs: GpuNeeds,
    /// With whom the jobs of each queue share GPUs; `default` stands for all that have no rules.
    pub share_gpus: BTreeMap<String, Sharing>,
    /// Further settings of queues, such as limits for each user and fair share.
    pub queue_settings: BTreeMap<String, QueueChange>,
    /// How fast each family is on each GPU model.
    pub speeds: Speeds,
}

/// The scheduling guarantees in a run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Guarantees {
    /// The cluster has the version before them, so a policy does what its paper says.
    Off,
    /// As on masters.
    #[default]
    On,
    /// And every plan is [checked](crate::guarantees) against them, as it also is with [`Setting::checks`].
    Checked,
}

/// The label of recorded jobs that ignore requests for a checkpoint, and save only on their own schedule.
pub const OWN_SCHEDULE: &str = "saves-on-own-schedule";
/// The label of recorded jobs that never save.
pub const NO_CHECKPOINTS: &str = "no-checkpoints";

/// Stores of datasets that are all of one size.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Datasets {
    /// What a node takes to fetch one.
    pub fetch_ms: u64,
    /// How many a node keeps.
    pub kept: usize,
    /// The scheduler is told where they are.
    pub told: bool,
}

/// Where a run takes up a cluster that is already at work. Jobs may have been submitted before; nothing is planned until
/// then.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Outset {
    /// When planning begins.
    pub at_ms: u64,
    /// What runs: jobs by their index in the trace, and where each of their tasks sits. The trace tells what is left of
    /// them from here on.
    pub placed: Vec<(usize, Vec<TaskPlacement>)>,
    /// Names of nodes that finish what they have and take nothing new.
    pub drained: Vec<String>,
}

impl Setting {
    /// A run with the defaults: rounds on events at once, no costs, no foresight, no faults, no checks.
    pub fn new(cluster: Arc<Cluster>, trace: Arc<Trace>) -> Self {
        Self {
            cluster,
            trace,
            rounds: Rounds::default(),
            seed: 0,
            limits: PlanLimits {
                explain: false,
                lends: false,
                ..PlanLimits::default()
            },
            foresight: Foresight::default(),
            overheads: Overheads::default(),
            scaling: Scaling::default(),
            mechanism: super::Mechanism::default(),
            faults: Faults::default(),
            checks: false,
            guarantees: Guarantees::default(),
            initial_version: berth_state::command::CLUSTER_VERSION,
            timeline: false,
            until_ms: None,
            outset: None,
            rollout: Vec::new(),
            datasets: None,
            gpu_needs: GpuNeeds::default(),
            share_gpus: BTreeMap::new(),
            queue_settings: BTreeMap::new(),
            speeds: Speeds::default(),
        }
    }
}

/// When the scheduler looks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rounds {
    /// Whenever something arrives, ends or changes, and jobs wait; and when the policy wanted to be asked again. If a round
    /// evicted, another one follows at the same instant.
    OnEvent {
        /// How long it waits for more events to share the round; 0 for the same millisecond only.
        coalesce_ms: u64,
    },
    /// At each multiple of `ms` after time 0, while there are unfinished jobs, once. What ends in between is seen then,
    /// and its GPUs are held until then.
    Every {
        /// Length of a round; more than 0.
        ms: u64,
    },
}

impl Default for Rounds {
    fn default() -> Self {
        Rounds::OnEvent { coalesce_ms: 0 }
    }
}

/// What policies are told of how long rigid jobs run, as [`Insight::duration`](berth_planner::estimate::Insight).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Foresight {
    /// Nothing but what the spec says.
    #[default]
    Blind,
    /// The recorded duration. For published policies that assume it.
    True,
}

/// Costs by family of jobs.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Overheads {
    /// Of families that are not listed.
    pub usual: Overhead,
    /// By family: the job's label `family`, or else its name.
    pub by_family: BTreeMap<String, Overhead>,
}

/// What starts, restarts and checkpoints cost a rigid job. The default costs nothing and loses nothing, since it saves
/// all the time; [`NEVER_SAVES`](Self::NEVER_SAVES) begins anew after each eviction.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Overhead {
    /// Before the first attempt makes progress.
    pub first_start_ms: u64,
    /// Before any further attempt makes progress.
    pub restart_ms: u64,
    /// Work between two checkpoints; 0 if it saves all the time, for nothing.
    pub checkpoint_every_ms: u64,
    /// What saving a checkpoint takes.
    pub save_ms: u64,
    /// True if an eviction loses what was done since the last checkpoint; otherwise its notice suffices to save. A lost
    /// node always loses it.
    pub eviction_loses: bool,
}

impl Overhead {
    /// A job that knows no checkpoints.
    pub const NEVER_SAVES: Overhead = Overhead {
        first_start_ms: 0,
        restart_ms: 0,
        checkpoint_every_ms: u64::MAX,
        save_ms: 0,
        eviction_loses: true,
    };
}

impl Overheads {
    /// What a job of this spec pays.
    pub fn of(&self, spec: &JobSpec) -> Overhead {
        let mut overhead = *self
            .by_family
            .get(super::family(spec))
            .unwrap_or(&self.usual);
        overhead.eviction_loses |= spec.labels.contains_key(OWN_SCHEDULE);
        if spec.labels.contains_key(NO_CHECKPOINTS) {
            (overhead.checkpoint_every_ms, overhead.eviction_loses) = (u64::MAX, true);
        }
        overhead
    }
}

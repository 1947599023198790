//! The port between the planner and whatever decides the order and shape of what runs.
//!
//! A policy reads a [`View`] and answers with a [`Proposal`]. It never changes state and never sees the log. What the
//! proposal leaves open (GPU slots), the [planner](crate) fills in; what it gets wrong, the planner refuses.

mod verdict;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use berth_types::{ExpectedStart, JobId, NodeId, NodeSpec, TaskPlacement};
use rand_chacha::ChaCha8Rng;

use crate::estimate::Insights;
use crate::{GpuModel, Placer, RuntimePredictions};
use berth_state::health::Telemetry;
use berth_state::{Notes, State};

pub use verdict::{Fallback, Verdict};

/// Decides. Implementations live in `berth-policy` and `berth-baselines`; the same object serves masters and the simulator.
pub trait Policy: Send {
    /// Name, as configured and shown.
    fn name(&self) -> &str;

    /// Proposes what should run next. All randomness comes from `rng`.
    fn propose(&mut self, view: &View, rng: &mut ChaCha8Rng) -> Proposal;

    /// Before a leader's first round: takes up what leaders before it have learned.
    fn recall(&mut self, _notes: &Notes) {}

    /// Adds what it has learned since it was asked last. True if it is one that learns.
    fn note(&mut self, _news: &mut Vec<Note>) -> bool {
        false
    }

    /// Which part of its work it does from now on. A policy that ignores this does all of it in every round.
    fn set_duty(&mut self, _duty: Duty) {}

    /// Right after `propose`, where people may ask: when waiting jobs will have their turn, and why then.
    fn foresee(&mut self, _view: &View) -> Option<Foreseen> {
        None
    }
}

/// On a large cluster, a second instance of the policy does the slow work in [reviews](crate::Reviewer), beside the rounds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Duty {
    /// Everything.
    #[default]
    All,
    /// Starts and preemptions, given the latest review's approval. It resizes no job, and judges no network.
    Starts(Option<Approval>),
    /// Only [`Proposal::resizes`], the verdict, the approval and expected starts are used.
    Review,
}

/// Which networks have passed the guard's latest comparison.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Approval {
    /// The rollout that this is about.
    pub serial: u64,
    /// The network in use.
    pub current: bool,
    /// The one on trial.
    pub candidate: bool,
}

/// A key of [`Notes`], and what is to stand there.
pub type Note = (String, Vec<u8>);

/// By waiting job.
pub type Foreseen = BTreeMap<JobId, Standing>;

/// Where a waiting job stands with a policy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Standing {
    /// Jobs before it in the planner's order, see [`arrange`](crate::arrange).
    pub ahead: u32,
    /// Why, for people.
    pub text: String,
    /// When it will start.
    pub expected: Option<ExpectedStart>,
}

/// An immutable, ordered snapshot of what a policy may know. Shares its records with the state.
#[derive(Clone, Debug)]
pub struct View {
    /// Round number of this leader.
    pub round: u64,
    /// Seed of this round's randomness.
    pub seed: u64,
    /// Now, by the leader's clock, at least state time.
    pub now_ms: u64,
    /// The replicated state.
    pub state: State,
    /// What is known or believed about jobs beyond their records; a job without an entry is unknown.
    pub insights: Insights,
    /// Pools whose size can be changed, by name; empty where nobody could change one.
    pub pools: Arc<[Pool]>,
    /// Newest readings of GPUs: utilisation, memory, temperature, throttling, errors. Empty where nothing reads them.
    pub telemetry: Telemetry,
}

/// Label that names a node's pool.
pub const POOL_LABEL: &str = "pool";

/// Equal nodes of which there can be more or fewer. Whose they are, [`Pool::owns`] says.
#[derive(Clone, Debug, PartialEq)]
pub struct Pool {
    /// Its name.
    pub name: String,
    /// A node of it as it registers, but for its name.
    pub node: Arc<NodeSpec>,
    /// Nodes that there are, those under repair included.
    pub nodes: u32,
    /// Nodes that were granted and are on their way.
    pub coming: u32,
    /// Fewest nodes that it may have.
    pub min_nodes: u32,
    /// Most nodes that it may have.
    pub max_nodes: u32,
    /// From asking for a node to its registration.
    pub boot_ms: u64,
    /// What a node costs for an hour, in whatever currency; comparable between pools.
    pub price_per_hour: f64,
    /// A request was denied; the next one is made no earlier than this. 0 if none was denied lately.
    pub denied_until_ms: u64,
}

impl Pool {
    /// True if this is one of its nodes.
    pub fn owns(&self, node: &NodeSpec) -> bool {
        is_of_pool(&self.name, node)
    }
}

/// A node belongs to the pool that its label [`POOL_LABEL`] names. So does one with a name that a leader gives to the pool's
/// nodes, label or not: whoever forgets the label must not be sent one machine after the other.
pub fn is_of_pool(pool: &str, node: &NodeSpec) -> bool {
    let label = node.labels.get(POOL_LABEL);
    label.is_some_and(|label| label == pool) || is_name_of_pool(pool, &node.name)
}

/// True if a leader gives this name to nodes of the pool: the pool's name and a number.
pub fn is_name_of_pool(pool: &str, node: &str) -> bool {
    let number = node.strip_prefix(pool);
    let number = number.and_then(|rest| rest.strip_prefix('-'));
    number.is_some_and(|number| number.parse::<u32>().is_ok())
}

/// What should run, in order of importance.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Proposal {
    /// Tried in order; each is an atomic unit.
    pub bundles: Vec<ProposedBundle>,
    /// What comes after the bundles.
    pub rest: Rest,
    /// What to do about pending jobs behind one that does not fit.
    pub backfill: Backfill,
    /// How many nodes pools should have, by name. A target above what the view showed holds until another one is given. One
    /// below it gives idle nodes back, once: what comes later was not meant. A pool that is not named stays as it is. Targets
    /// outside a pool's bounds are cut to them, and no node is taken from a job.
    pub pools: BTreeMap<String, u32>,
    /// Idle nodes that stay when their pool gets smaller, such as those that wait for the other nodes of a gang.
    pub keep_nodes: BTreeSet<NodeId>,
    /// When the policy wants to be asked again even if nothing happens until then.
    pub wake_ms: Option<u64>,
    /// What came of the learned policy, if it was asked.
    pub verdict: Option<Box<Verdict>>,
    /// The policy chooses the sizes of jobs that tell their speed, so the planner lends only to the others.
    pub sizes_jobs: bool,
    /// Whether a higher priority preempts. The planner needs to know for queues at their limit, where it chooses the victims.
    pub by_priority: ByPriority,
    /// Under [`Duty::Review`]: those of the bundles that [`Duty::Starts`] leaves out.
    pub resizes: Vec<ProposedBundle>,
    /// Set by the guard.
    pub approval: Option<Approval>,
    /// Chooses the placement of each start with GPUs that has no slots, or whose slots do not hold. Without one, that is the tightest fit.
    pub placer: Option<Arc<dyn Placer>>,
    /// GPU models on which a job should neither start nor get a backfill reservation, [if it may wait](crate::may_avoid_models).
    pub avoided_models: BTreeMap<JobId, Vec<GpuModel>>,
    /// Predictions for backfill.
    pub runtimes: Option<RuntimePredictions>,
    /// Jobs that go ahead of other users' while their own user is within their fair share; the lowest number first.
    pub expedited: BTreeMap<JobId, usize>,
}

/// Whether a policy preempts jobs for a higher priority.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ByPriority {
    /// It does not.
    #[default]
    Never,
    /// Unless that would [lose](crate::would_lose) much work.
    IfCheap,
    /// Whatever is lost.
    Always,
}

/// What a proposal says of pending jobs that are in none of its bundles.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Rest {
    /// They are looked at only where a guarantee puts them before a start that is proposed.
    #[default]
    Nothing,
    /// They start in the order of [`State::pending`] at the largest size that fits. Says the same as a bundle for each
    /// of them, and costs what kinds of requests there are instead of what jobs there are.
    InTurn,
}

/// Actions that belong together, with their reason.
#[derive(Clone, Debug, PartialEq)]
pub struct ProposedBundle {
    /// Carried out together or not at all.
    pub actions: Vec<Action>,
    /// How good the policy thinks this is; for explanation only.
    pub score: f64,
    /// In the policy's words.
    pub reason: String,
}

/// One decision about one job.
#[derive(Clone, Debug, PartialEq)]
pub enum Action {
    /// Leave a running job as it is.
    Keep(JobId),
    /// Let a pending job wait on purpose.
    Wait(JobId),
    /// Stop a running job; it goes back to the queue.
    Stop(JobId),
    /// Start a pending job.
    Start {
        /// The job.
        job: JobId,
        /// Workers per group; `None` for the largest size that fits.
        workers: Option<Vec<u32>>,
        /// Where each task goes; `None` leaves it to the planner.
        slots: Option<Vec<TaskPlacement>>,
    },
    /// Start a pending job on the GPUs of a running one. Alone in its bundle.
    Share {
        /// The job.
        job: JobId,
        /// The one that runs.
        beside: JobId,
    },
    /// Stop one of two jobs that share GPUs, for the sake of the other. Alone in its bundle.
    Part(JobId),
    /// Restart a running job from a checkpoint in exactly these slots. If they are not to be had, it stays. Alone in its bundle.
    Move {
        /// The job.
        job: JobId,
        /// Where each task goes. What the job holds now counts as free.
        slots: Vec<TaskPlacement>,
    },
    /// Run a running job with another number of workers per group, or elsewhere: stop it and start it anew.
    Resize {
        /// The job.
        job: JobId,
        /// Workers per group.
        workers: Vec<u32>,
        /// Where each task goes; `None` leaves it to the planner. What the job holds now counts as free.
        slots: Option<Vec<TaskPlacement>>,
    },
}

/// What happens behind a start that does not fit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Backfill {
    /// The first job that does not fit is promised its place; others start only where they do not delay it.
    #[default]
    BehindReservation,
    /// Whatever fits starts; nobody is promised anything.
    Greedy,
    /// Nothing starts behind a job that does not fit.
    Strict,
}

impl Action {
    /// The job that it is about.
    pub fn job(&self) -> JobId {
        match self {
            Action::Keep(job) | Action::Wait(job) | Action::Stop(job) | Action::Part(job) => *job,
            Action::Start { job, .. }
            | Action::Resize { job, .. }
            | Action::Move { job, .. }
            | Action::Share { job, .. } => *job,
        }
    }
}

impl ProposedBundle {
    /// Start a pending job at the largest size that fits, wherever the planner finds room.
    pub fn start(job: JobId) -> Self {
        Self {
            actions: vec![Action::Start {
                job,
                workers: None,
                slots: None,
            }],
            score: 0.0,
            reason: String::new(),
        }
    }
}

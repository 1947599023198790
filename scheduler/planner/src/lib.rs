//! The planner: turns a policy's proposal into a plan that holds, and says why the rest waits.
//!
//! A policy says what should run, in order; the planner finds the places and enforces the hard rules: capacity, gangs,
//! `min..max`, GPU model and memory, labels, CPU, memory, ports, nodes out of service, back-off times, limits and quotas
//! of queues, and evictions only inside a bundle whose starts are proven to fit. It reads a [`View`], writes a [`Plan`], and remembers nothing
//! that matters: the same view and proposal give the same plan, whatever a [`Planner`] has seen before.
//!
//! ```text
//! reservations that are ready -> drains, sizes asked for -> the proposal in order -> loans -> Plan
//!                                                             |  fits: a bundle
//!                                                             |  first that does not: a promise (see `backfill/reservation.rs`)
//!                                                             `  behind it: only what does not delay the promise
//! ```
//!
//! Start reading at `round.rs` (the walk), then `capacity.rs` (what is free), `place.rs` (where a job goes) and
//! `backfill/reservation.rs` (why a large gang never starves). Where queues have rules, `queues.rs` says whose turn it is, with `teams.rs`. `guarantees.rs`
//! lists what no policy can break. [`why()`] explains one job to people.

pub mod estimate;
pub mod goodput;
pub mod policy;

mod backfill;
mod background;
mod capacity;
mod evict;
mod explain;
mod gpu_sharing;
mod guarantees;
mod index;
mod node_reservations;
mod place;
mod queues;
mod resize;
mod round;
mod start;
mod teams;

use std::collections::{BTreeMap, BTreeSet};

use berth_types::job_rules::RELEASE_0_3;
use berth_types::{JobId, NodeId, TaskPlacement};
use rand_chacha::ChaCha8Rng;
use rand_chacha::rand_core::SeedableRng;

use crate::background::{Omitted, Reviews};
use crate::policy::{Foreseen, Note, Policy, Verdict};
use berth_state::command::Bundle;

pub use policy::{Action, Backfill, Pool, Proposal, Rest, View};

pub use backfill::predicted::RuntimePredictions;
pub use background::{LARGE_CLUSTER, Review, ReviewRequest, Reviewer};
pub use capacity::cache::CapacityCache;
pub use capacity::models::GpuModel;
pub use capacity::shape::{Shape, ShapeId, Shapes};
pub use capacity::what_if::WhatIf;
pub use capacity::{Capacity, Leeway};
pub use evict::cost::{lost_gpu_ms, resize_ms, start_ms, would_lose};
pub use evict::{held, is_evictable};
pub use explain::reason::{WaitCode, WaitReason};
pub use explain::why::{WhyParts, why};
pub use gpu_sharing::place_beside;
pub use guarantees::preemption::{Ground, Preemptions, can_restart, can_wait, may_preempt};
pub use guarantees::size::{kept_size, may_resize};
pub use index::JobIndex;
pub use node_reservations::barring;
pub use place::candidates::{
    Choice, Declined, Hardware, MAX_DECLINED, Offer, OfferSearch, Offers, Placer, Supply, Suspects,
    may_avoid_models,
};
pub use place::failover::Elsewhere;
pub use place::relocate::relocate;
pub use place::spare::{Spare, free_places, spare_places};
pub use place::{Placed, largest, place};
pub use queues::order::{QueueOrder, arrange};

/// What a view shows of the replicated state. Policies name nothing else of it.
pub use berth_state::{
    Asked, FRESH_MS, Job, JobEvent, MAX_NOTE_BYTES, Node, NodeEvent, NodeShape, Notes, Rollout,
    State, Table, Turns, health,
};

/// Most jobs whose reason to wait is told in full; those behind them wait for their turn.
pub const MAX_WAITING: usize = 1_000;

/// A policy is asked for its notes at most so often.
pub const NOTES_EVERY_MS: u64 = 5_000;

/// Most promises in one round, each over node classes of its own.
pub const MAX_PROMISES: usize = 8;
/// After a round that has changed nothing, a policy's own wish brings the next one no sooner than this.
pub const IDLE_PAUSE_MS: u64 = 1_000;
/// The order of waiting jobs is worked out for people at most so often, and less often with many jobs.
const ORDER_EVERY_MS: u64 = 200;
/// Expected starts are renewed at least so often.
const FORESEE_EVERY_MS: u64 = 120_000;

/// Bounds of one round.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PlanLimits {
    /// Most starts in one plan: keeps a plan at a few log entries and the time until it is applied short. The next
    /// round continues.
    pub max_starts: usize,
    /// Most jobs looked at after the first bundle is planned.
    pub max_looked_at: usize,
    /// Most node checks after that, about 20 ns each.
    pub max_node_checks: u64,
    /// True if the plan tells why jobs wait and sit where they sit, and what is promised. Without it the plan starts and
    /// stops the same jobs in the same places, and says less, which is most of a round's work when little fits.
    pub explain: bool,
    /// With strict backfill: while the head has waited for less than this, the `expected` of its user's jobs counts for its promise.
    pub patience_ms: u64,
    /// True if plans have what the policy has learned.
    pub keep_notes: bool,
    /// True if idle GPUs are lent to jobs that can grow, and taken back for those that wait.
    pub lends: bool,
}

impl Default for PlanLimits {
    fn default() -> Self {
        Self {
            max_starts: 512,
            max_looked_at: 100_000,
            max_node_checks: 20_000_000,
            patience_ms: 600_000,
            explain: true,
            keep_notes: false,
            lends: true,
        }
    }
}

/// What a round decided.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Plan {
    /// Jobs that go to another of their queues before the bundles are carried out.
    pub moves: Vec<(JobId, String)>,
    /// In order; each is carried out whole or not at all.
    pub bundles: Vec<Bundle>,
    /// Why jobs wait; the first [`MAX_WAITING`] in order. Any other pending job waits for its turn (`Priority`).
    pub waiting: BTreeMap<JobId, WaitReason>,
    /// The promise to the blocked head of the queue.
    pub reservation: Option<HeadReservation>,
    /// Promises to blocked jobs further back that can only use other classes of nodes.
    pub further: Vec<HeadReservation>,
    /// Jobs with `start_now` that could not start.
    pub rejects: Vec<(JobId, String)>,
    /// When the next back-off ends or the policy wants to be asked, whichever is first: a round is due then.
    pub wake_ms: Option<u64>,
    /// How many nodes pools should have, within their bounds; see [`Proposal::pools`].
    pub pools: BTreeMap<String, u32>,
    /// Idle nodes that stay all the same.
    pub keep_nodes: BTreeSet<NodeId>,
    /// What came of the learned policy, if it was asked.
    pub verdict: Option<Box<Verdict>>,
    /// What the policy has learned since it said so last; `None` if it does not learn, or nobody keeps it.
    pub notes: Option<Vec<Note>>,
    /// When waiting jobs will have their turn, if the policy has looked ahead.
    pub foreseen: Option<Foreseen>,
    /// The order of waiting jobs, if this round has worked it out.
    pub order: Option<QueueOrder>,
    /// Waiting jobs whose first-come turn has come with this plan.
    pub turns: Vec<JobId>,
    /// Waiting jobs whose backfill window opens with this plan, each with its predicted wait in milliseconds.
    pub backfill_windows: BTreeMap<JobId, u64>,
    /// Starts that only a predicted runtime lets use a backfill reservation.
    pub backfilled_by_prediction: BTreeSet<JobId>,
    /// The policy's [`Proposal::expedited`].
    pub expedited: BTreeMap<JobId, usize>,
    /// Jobs that wait for a better placement than they may have been offered.
    pub declined: BTreeSet<JobId>,
    /// What the round did.
    pub stats: PlanStats,
}

/// The place and time promised to a job that cannot start yet. Lives for one round and is found anew in the next.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HeadReservation {
    /// The job.
    pub job: JobId,
    /// When it can start, if the durations of what it waits for are known.
    pub start_ms: Option<u64>,
    /// Nodes that it will use, ascending.
    pub nodes: Vec<NodeId>,
    /// Where it will sit.
    pub placements: Vec<TaskPlacement>,
    /// Jobs that must end first, in the order in which they are expected to.
    pub waits_for: Vec<JobId>,
}

/// Counters of one round.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PlanStats {
    /// Proposed bundles looked at.
    pub looked_at: usize,
    /// Distinct request shapes among them.
    pub shapes: usize,
    /// Starts planned.
    pub starts: usize,
    /// Evictions planned.
    pub evictions: usize,
    /// Starts behind a promise.
    pub backfilled: usize,
    /// Proposed bundles that broke a hard rule.
    pub refused: usize,
    /// Starts whose proposed slots did not hold, so that the planner chose others.
    pub replaced: usize,
    /// Node checks made.
    pub node_checks: u64,
    /// True if a limit ended the round early; the next round continues.
    pub cut: bool,
}

/// Makes plans, round after round. What it keeps in between makes the next round cheap and decides nothing: each plan
/// is what [`plan()`] makes of the same view and proposal.
#[derive(Debug, Default)]
pub struct Planner {
    cache: CapacityCache,
    index: JobIndex,
    reviews: Reviews,
    /// That of the round at hand.
    omitted: Omitted,
    /// See [`audited`](Self::audited).
    is_audited: bool,
    /// The newest round that a policy was asked in. A leader counts from 1.
    round: Option<u64>,
    /// When it was asked for its notes, and whether it learns.
    noted: (u64, bool),
    /// When it last worked out the order from a proposal.
    ordered_ms: u64,
    /// The policy tells the order itself when it looks ahead.
    is_foreseen: bool,
}

impl Planner {
    /// One that has seen nothing yet.
    pub fn new() -> Self {
        Self::default()
    }

    /// For tests: it makes each plan a second time with nothing kept, and panics if the two differ.
    #[must_use]
    pub fn audited(self, is_audited: bool) -> Self {
        Self { is_audited, ..self }
    }

    /// One round: asks the policy and makes a plan of its answer. In a leader's first one, the policy recalls its notes.
    pub fn decide(&mut self, policy: &mut dyn Policy, view: &View, limits: &PlanLimits) -> Plan {
        if self
            .round
            .replace(view.round)
            .is_none_or(|before| view.round <= before)
        {
            policy.recall(&view.state.notes);
            self.reviews.restart();
        }
        self.ask(policy, view, limits)
    }

    fn ask(&mut self, policy: &mut dyn Policy, view: &View, limits: &PlanLimits) -> Plan {
        let (duty, omitted, mut review) = self.reviews.begin(view);
        self.omitted = omitted;
        policy.set_duty(duty);
        let moves = self.choose_queues(view, limits);
        let moved = (!moves.is_empty()).then(|| WhatIf::with_moves(view, &moves));
        let view = moved.as_ref().map_or(view, WhatIf::view);
        let (mut proposal, notes) = self.consult(policy, view, limits);
        if let Some(review) = &mut review {
            review.propose(view, &mut proposal);
        }
        let mut plan = Plan {
            moves,
            verdict: proposal.verdict.take(),
            notes,
            ..self.plan(view, &proposal, limits)
        };
        if let Some(review) = review {
            review.report(view, &mut plan);
        }
        if omitted.review {
            Self::wake_for_review(view, &mut plan);
        } else if limits.explain {
            plan.foreseen = policy.foresee(view);
            plan.order = self.order(view, &proposal, &plan);
            if self.is_foreseen {
                plan.wake_ms = plan
                    .wake_ms
                    .map(|ms| ms.min(view.now_ms + FORESEE_EVERY_MS));
            }
        }
        plan
    }

    /// A policy's proposal, and its new notes if it learns.
    fn consult(
        &mut self,
        policy: &mut dyn Policy,
        view: &View,
        limits: &PlanLimits,
    ) -> (Proposal, Option<Vec<Note>>) {
        let proposal = policy.propose(view, &mut ChaCha8Rng::seed_from_u64(view.seed));
        let mut notes = Vec::new();
        let keeps = limits.keep_notes && view.state.cluster_version >= RELEASE_0_3;
        if keeps && view.now_ms.abs_diff(self.noted.0) >= NOTES_EVERY_MS {
            self.noted = (view.now_ms, policy.note(&mut notes));
        }
        (proposal, self.noted.1.then_some(notes))
    }

    fn order(&mut self, view: &View, proposal: &Proposal, plan: &Plan) -> Option<QueueOrder> {
        self.is_foreseen = plan
            .foreseen
            .as_ref()
            .map_or(self.is_foreseen, |foreseen| !foreseen.is_empty());
        let mut jobs = if self.is_foreseen {
            let foreseen = plan.foreseen.as_ref()?;
            let mut jobs = Vec::from_iter(foreseen.keys().copied());
            jobs.sort_by_key(|job| foreseen[job].ahead);
            jobs
        } else {
            let is_due = view.now_ms.abs_diff(self.ordered_ms)
                >= ORDER_EVERY_MS + view.state.jobs.len() as u64 / 10;
            let has_decided = proposal.rest == Rest::InTurn || !proposal.bundles.is_empty();
            self.ordered_ms = (is_due && has_decided).then_some(view.now_ms)?;
            arrange(view, queues::order::proposed(proposal))
        };
        let at_once = plan
            .bundles
            .iter()
            .filter(|bundle| bundle.evictions.is_empty());
        let started = BTreeSet::from_iter(
            at_once
                .flat_map(|bundle| &bundle.starts)
                .map(|start| start.job),
        );
        jobs.retain(|job| !started.contains(job));
        Some(QueueOrder::new(&view.state, jobs))
    }

    /// Makes a plan of a proposal.
    pub fn plan(&mut self, view: &View, proposal: &Proposal, limits: &PlanLimits) -> Plan {
        // Taken out, so that a round that panics leaves no half-updated index.
        let mut index = std::mem::take(&mut self.index);
        let plan = round::Round::new(view, limits, &mut self.cache, &mut index)
            .run(proposal, self.omitted);
        self.index = index;
        if self.is_audited {
            let mut fresh = Self {
                omitted: self.omitted,
                ..Self::default()
            }
            .plan(view, proposal, limits);
            fresh.stats.node_checks = plan.stats.node_checks;
            assert_eq!(plan, fresh, "a plan depends on what the planner has kept");
        }
        plan
    }
}

/// One round of a planner that keeps nothing: asks the policy and makes a plan of its answer.
pub fn decide(policy: &mut dyn Policy, view: &View, limits: &PlanLimits) -> Plan {
    Planner::new().ask(policy, view, limits)
}

/// Makes a plan of a proposal, with nothing kept.
pub fn plan(view: &View, proposal: &Proposal, limits: &PlanLimits) -> Plan {
    Planner::new().plan(view, proposal, limits)
}

//! Background passes do the work that grows with the cluster, so that it delays no start: sizing elastic jobs, the
//! guard's comparison, start estimates, the displayed queue order and FIFO starts.
//!
//! ```text
//! Planner::decide --view--> BackgroundPlanner::run_pass (another thread, another instance of the policy)
//!        ^------------------ Planner::accept_background_result: the next plan includes what is still valid
//! ```
//!
//! On a small cluster this work is cheap, and the round does it itself.

use berth_state::{Job, LearnedState, TrackedMap};
use berth_types::JobId;

use crate::policy::{
    ClusterSnapshot, GuardApproval, Policy, PolicyScope, Proposal, ProposedBundle,
};
use crate::round::SchedulingRound;
use crate::{IDLE_PAUSE_MS, Plan, PlanLimits, Planner};

/// The number of nodes plus unfinished jobs from which a master uses background passes.
pub const LARGE_CLUSTER_SIZE: usize = 2_000;

/// How often a round on a large cluster examines the whole queue and collects wait reasons.
const FULL_PASS_INTERVAL_MS: u64 = 400;

/// The work that a round skips.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct SkippedWork {
    /// Skip the work that a [`BackgroundPlanner`] does.
    pub(crate) background: bool,
    /// Skip lending GPUs, which happens only in the first round after a background pass.
    pub(crate) lending: bool,
    /// Skip wait reasons and the jobs beyond the [queue depth](crate::queues::depth) until this time.
    pub(crate) full_pass_until_ms: Option<u64>,
}

#[derive(Debug, Default)]
pub struct BackgroundPassResult {
    /// The jobs as the pass saw them, for detecting stale results.
    jobs: TrackedMap<JobId, Job>,
    /// The [`BackgroundPassState::session`] in which the pass was requested.
    session: u64,
    resizes: Vec<ProposedBundle>,
    /// The guard's decision on the learned policy, which rounds follow until the next pass.
    approval: Option<GuardApproval>,
    /// The pass's other results, as a plan without bundles.
    plan: Plan,
}

/// The snapshot for a background pass to work on.
#[derive(Debug)]
pub struct BackgroundPassRequest {
    view: ClusterSnapshot,
    session: u64,
}

/// The foreground planner's bookkeeping for background passes.
#[derive(Debug, Default)]
pub(crate) struct BackgroundPassState {
    /// The number of nodes plus unfinished jobs from which passes run, or `None` if they never do.
    min_size: Option<usize>,
    is_active: bool,
    /// Incremented whenever background passes restart, which invalidates earlier results.
    session: u64,
    approval: Option<GuardApproval>,
    pending_result: Option<BackgroundPassResult>,
    last_full_pass_ms: u64,
}

impl BackgroundPassState {
    pub(crate) fn restart(&mut self) {
        *self = Self {
            min_size: self.min_size,
            session: self.session + 1,
            ..Self::default()
        };
    }

    /// Returns the policy's scope for this round, the work to skip, and the background result to apply.
    pub(crate) fn begin_round(
        &mut self,
        view: &ClusterSnapshot,
    ) -> (PolicyScope, SkippedWork, Option<BackgroundPassResult>) {
        // Background passes stop only at half the threshold, so that a cluster near it does not flap.
        let hysteresis = if self.is_active { 2 } else { 1 };
        let size = hysteresis * (view.state.jobs.len() + view.state.nodes.len());
        if self.min_size.is_none_or(|min_size| size < min_size) {
            if self.is_active {
                self.restart();
            }
            return (PolicyScope::All, SkippedWork::default(), None);
        }

        self.is_active = true;
        let is_quick = view.now_ms.abs_diff(self.last_full_pass_ms) < FULL_PASS_INTERVAL_MS;
        if !is_quick {
            self.last_full_pass_ms = view.now_ms;
        }
        let skipped = SkippedWork {
            background: true,
            lending: self.pending_result.is_none(),
            full_pass_until_ms: is_quick.then_some(self.last_full_pass_ms + FULL_PASS_INTERVAL_MS),
        };
        let scope = PolicyScope::Starts(self.approval);
        (scope, skipped, self.pending_result.take())
    }
}

impl BackgroundPassResult {
    /// True if a job has not started, stopped or been updated since the pass.
    fn is_unchanged(&self, view: &ClusterSnapshot, id: JobId) -> bool {
        let (Some(old), Some(new)) = (self.jobs.get(&id), view.state.job(id)) else {
            return false;
        };
        let size = |job: &Job| job.attempt.as_ref().map(|attempt| attempt.size());
        old.epoch == new.epoch
            && old.is_pending() == new.is_pending()
            && size(old) == size(new)
            && old.spec == new.spec
    }

    /// Adds the resizes that are still valid to a proposal. The planner checks them like any other bundle.
    pub(crate) fn add_resizes(&mut self, view: &ClusterSnapshot, proposal: &mut Proposal) {
        // If the rollout has changed since the pass, the policy that chose these sizes may no longer be in charge.
        if let Some(approval) = self.approval
            && approval.serial != view.state.rollout.serial
        {
            return;
        }
        for bundle in std::mem::take(&mut self.resizes) {
            let mut actions = bundle.actions.iter();
            if actions.all(|action| self.is_unchanged(view, action.job())) {
                proposal.bundles.push(bundle);
            }
        }
    }

    /// Adds the pass's other results to a round's plan. The pass's learned state is older, so it goes first.
    pub(crate) fn merge_into(self, view: &ClusterSnapshot, plan: &mut Plan) {
        let fifo_starts = self.plan.fifo_starts.iter();
        plan.fifo_starts
            .extend(fifo_starts.filter(|id| self.is_unchanged(view, **id)));
        if plan.verdict.is_none() {
            plan.verdict = self.plan.verdict;
        }
        plan.start_estimates = self.plan.start_estimates;
        plan.order = self.plan.order;
        if let Some(learned_state) = self.plan.learned_state {
            plan.learned_state
                .get_or_insert_default()
                .splice(..0, learned_state);
        }
    }
}

impl Planner {
    /// Creates a planner that leaves slow work to a [`BackgroundPlanner`] once nodes plus unfinished jobs reach
    /// `min_size`. With 0, it always does.
    pub fn with_background_passes(min_size: usize) -> Self {
        Self {
            background: BackgroundPassState {
                min_size: Some(min_size),
                ..BackgroundPassState::default()
            },
            ..Self::default()
        }
    }

    /// Returns the request for the next background pass, or `None` while rounds do all the work.
    pub fn background_request(&self, view: &ClusterSnapshot) -> Option<BackgroundPassRequest> {
        self.background.is_active.then(|| BackgroundPassRequest {
            view: view.clone(),
            session: self.background.session,
        })
    }

    /// Stores a finished pass's result for the next round.
    pub fn accept_background_result(&mut self, result: BackgroundPassResult) {
        if result.session == self.background.session {
            self.background.approval = result.approval;
            self.background.pending_result = Some(result);
        }
    }

    /// Keeps rounds running even while no job waits, since only rounds collect background results.
    pub(crate) fn wake_for_background(view: &ClusterSnapshot, plan: &mut Plan) {
        let latest_ms = view.now_ms + IDLE_PAUSE_MS;
        plan.wake_ms = Some(plan.wake_ms.map_or(latest_ms, |at_ms| at_ms.min(latest_ms)));
    }
}

/// Runs background passes with a dedicated policy instance.
pub struct BackgroundPlanner {
    policy: Box<dyn Policy>,
    planner: Planner,
    session: Option<u64>,
}

impl BackgroundPlanner {
    /// `policy` must be configured like the one that the rounds use.
    pub fn new(policy: Box<dyn Policy>) -> Self {
        Self {
            policy,
            planner: Planner::new(),
            session: None,
        }
    }

    /// Drops the last snapshot, whose jobs may have ended long ago. The next pass starts from scratch.
    pub fn reset(&mut self) {
        self.planner = Planner::new();
        self.session = None;
        self.policy.restore_state(&LearnedState::default());
    }

    /// Runs one pass, in time proportional to the cluster's size.
    pub fn run_pass(
        &mut self,
        BackgroundPassRequest { view, session }: BackgroundPassRequest,
        limits: &PlanLimits,
    ) -> BackgroundPassResult {
        let policy = &mut *self.policy;
        let planner = &mut self.planner;
        // The session stays unset during the pass, so that the next pass starts from scratch after a panic.
        let previous_session = self.session.take();
        if previous_session != Some(session) {
            *planner = Planner::new();
            policy.restore_state(&view.state.learned_state);
        }

        policy.set_scope(PolicyScope::Background);
        let (mut proposal, learned_state) = planner.query_policy(policy, &view, limits);
        let mut round = SchedulingRound::new(&view, limits, &mut planner.cache, &mut planner.index);
        if view.state.has_guarantees() {
            round.find_all_fifo_starts();
        }
        let mut plan = Plan {
            verdict: proposal.verdict.take(),
            learned_state,
            ..round.finish()
        };
        if limits.explain {
            plan.start_estimates = policy.estimate_starts(&view);
            plan.order = planner.queue_order(&view, &proposal, &plan);
        }
        self.session = Some(session);
        BackgroundPassResult {
            jobs: view.state.jobs,
            session,
            resizes: proposal.resizes,
            approval: proposal.approval,
            plan,
        }
    }
}

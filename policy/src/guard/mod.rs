//! The guard lets the [learned policy](crate::learned) decide as far as the replicated rollout allows, and otherwise
//! falls back to the configured policy.
//!
//! A learned decision falls back unless it is on time, its scores are finite, its inputs resemble the training data,
//! the planner accepts it, and its regret (the loss against the rules alone) is small. Too many fallbacks, or too much
//! regret, demote the policy to `shadow` mode, in which its decisions are only compared.
//!
//! The configured policy runs whenever the learned one is checked, so that it can take over in the same round. Nothing
//! here weakens the planner: it checks every hard rule for either policy. The guard is pure, so simulations run it too;
//! the clock that measures decisions and the thread that lets both policies run in parallel come from the caller.

mod decision;
mod merge;
mod stats;

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use berth_planner::policy::{
    ClusterSnapshot, FallbackReason, GuardApproval, GuardVerdict, LearnedStateEntry, Policy,
    PolicyScope, Proposal, ProposedBundle, StartEstimates,
};
use berth_planner::{Job, LearnedState, Planner};
use berth_types::{AttemptEnd, PolicyMode, PolicyStage, SHIPPED_ARTIFACT};
use rand_chacha::ChaCha8Rng;

use crate::autoscale::sizes_pools;
use crate::learned::{LearnedPolicy, ModelArtifact, OrderDecision, shipped};
use crate::preempt::start_at_min_size;
use crate::priors::FamilyPriors;
use decision::{CheckedDecision, GuardContext, UncheckedDecision};
use stats::GuardStats;

/// How long the learned policy is skipped after a missed deadline or a panic. Waiting for it in vain delays every
/// start.
const SUSPENSION_MS: u64 = 600_000;
/// A check costs as much as several rounds. If only the order is decided, checks are at least this far apart, and
/// further with many jobs.
const MIN_CHECK_INTERVAL_MS: u64 = 250;
const JOBS_PER_EXTRA_MS: u64 = 10;
/// The learned policy with weights of zero.
const RULES_ONLY: &str = "learned:weights=no";

/// Returns milliseconds since an arbitrary origin.
pub type ClockFn = Box<dyn Fn() -> u64 + Send>;

/// Runs two closures, in any order or in parallel.
pub type JoinFn = Box<dyn Fn(&mut (dyn FnMut() + Send), &mut dyn FnMut()) + Send>;

/// Combines the configured and the learned policy. See the [module](self).
pub struct PolicyGuard {
    configured: Box<dyn Policy>,
    clock: ClockFn,
    join: JoinFn,
    deadline_ms: u64,
    scope: PolicyScope,
    /// True while the configured policy tracks jobs, which keeps their records in memory.
    is_configured_warm: bool,
    /// The learned policy with the rolled-out weights. `None` while it is off.
    current: Option<GuardedPolicy>,
    /// The learned policy with the weights that are on trial. It overrides the other two policies.
    candidate: Option<GuardedPolicy>,
}

/// An instance of the learned policy, with the guard's state for it.
struct GuardedPolicy {
    /// The serial number of the rollout to which `stats` and `accepted_ms` belong.
    serial: u64,
    /// The version of the weights. Empty until the first `sync_with_rollout`.
    artifact: String,
    /// `None` if this binary cannot read the artifact.
    loaded: Option<ModelArtifact>,
    learned: LearnedPolicy,
    /// The current round's order. The order is decided in every round, sizes only periodically.
    order: OrderDecision,
    stats: GuardStats,
    /// Plans proposals without applying them.
    dry_run: Planner,
    /// Time of the last checked decision, or `None` if it fell back.
    accepted_ms: Option<u64>,
    suspended_until_ms: u64,
    /// Earliest time at which the order is checked again.
    next_check_ms: u64,
}

impl PolicyGuard {
    /// Wraps `configured`. A decision of the learned policy may take `deadline_ms`, measured by `clock`.
    pub fn new(
        configured: Box<dyn Policy>,
        clock: ClockFn,
        join: JoinFn,
        deadline_ms: u64,
    ) -> Self {
        Self {
            configured,
            clock,
            join,
            deadline_ms,
            current: None,
            scope: PolicyScope::All,
            is_configured_warm: false,
            candidate: None,
        }
    }

    /// Passes this round's scope, and the approval of the latest background pass, to the learned policies.
    fn apply_scope(&mut self, view: &ClusterSnapshot) {
        let approval = match self.scope {
            PolicyScope::Starts(approval) => {
                // An approval from before the rollout last changed no longer applies.
                approval.filter(|approval| approval.serial == view.state.rollout.serial)
            }
            PolicyScope::All | PolicyScope::Background => None,
        };
        let mut is_configured_idle = false;
        if let Some(policy) = &mut self.current {
            policy.learned.set_scope(self.scope);
            if let Some(approval) = approval {
                policy.set_approved(approval.is_live_approved, view.now_ms);
                is_configured_idle = policy.decides_alone(view, self.configured.name());
            }
        }
        if let Some(policy) = &mut self.candidate {
            policy.learned.set_scope(self.scope);
            if let Some(approval) = approval {
                policy.set_approved(approval.is_candidate_approved, view.now_ms);
            }
        }

        // Restoring makes the configured policy drop the job records that it no longer needs.
        if is_configured_idle && self.is_configured_warm {
            self.configured.restore_state(&view.state.learned_state);
        }
        self.is_configured_warm = !is_configured_idle;
    }

    /// Builds a guard for simulations, where decisions take no time, and for background passes, which delay no start.
    pub fn without_deadline(configured: Box<dyn Policy>) -> Self {
        let sequential: JoinFn = Box::new(|first, second| {
            first();
            second();
        });
        Self::new(configured, Box::new(|| 0), sequential, u64::MAX)
    }
}

impl Policy for PolicyGuard {
    fn name(&self) -> &str {
        self.configured.name()
    }

    fn propose(&mut self, view: &ClusterSnapshot, rng: &mut ChaCha8Rng) -> Proposal {
        let rollout = Arc::clone(&view.state.rollout);
        let stage = (rollout.stage.mode != PolicyMode::Off).then_some(&rollout.stage);
        let trial = rollout.trial.as_ref().map(|trial| &trial.stage);
        GuardedPolicy::sync_with_rollout(&mut self.current, stage, view);
        GuardedPolicy::sync_with_rollout(&mut self.candidate, trial, view);
        self.apply_scope(view);

        let context_for = |mode| GuardContext {
            view,
            mode,
            clock: &self.clock,
            join: &self.join,
            deadline_ms: self.deadline_ms,
        };
        let mut proposal = match &mut self.current {
            None => self.configured.propose(view, rng),
            Some(policy) => {
                let context = context_for(&rollout.stage.mode);
                let mut configured = Proposal::default();
                let mut unchecked = None;
                if policy.decides_alone(view, self.configured.name()) {
                    unchecked = policy.run_learned(&context);
                    // A check is due, and needs the configured proposal for comparison and as the fallback.
                    if unchecked.is_some() {
                        configured = self.configured.propose(view, rng);
                    }
                } else {
                    (self.join)(
                        &mut || configured = self.configured.propose(view, rng),
                        &mut || unchecked = policy.run_learned(&context),
                    );
                }
                policy.overlay(unchecked, &context, configured)
            }
        };

        if let Some((candidate, stage)) = self.candidate.as_mut().zip(trial) {
            let context = context_for(&stage.mode);
            let demotion = proposal
                .verdict
                .take()
                .filter(|verdict| verdict.demotion.is_some());
            let unchecked = candidate.run_learned(&context);
            proposal = candidate.overlay(unchecked, &context, proposal);
            if let Some(verdict) = &mut proposal.verdict {
                verdict.candidate = Some(stage.artifact.clone());
                verdict.demotion = candidate.stats.demotion_reason();
            }
            // A demotion of the current policy matters more than the candidate's verdict.
            proposal.verdict = demotion.or(proposal.verdict);
        }

        let is_accepted = |policy: &GuardedPolicy| policy.accepted_ms.is_some();
        proposal.approval = Some(GuardApproval {
            serial: rollout.serial,
            is_live_approved: self.current.as_ref().is_some_and(is_accepted),
            is_candidate_approved: self.candidate.as_ref().is_some_and(is_accepted),
        });
        proposal
    }

    fn set_scope(&mut self, scope: PolicyScope) {
        self.scope = scope;
        self.configured.set_scope(scope);
    }

    fn restore_state(&mut self, state: &LearnedState) {
        self.configured.restore_state(state);
        // The next round recreates both from the restored state.
        self.current = None;
        self.candidate = None;
    }

    fn export_state(&mut self, updates: &mut Vec<LearnedStateEntry>) -> bool {
        // Of two updates with the same key, the later wins. The learned policy goes last, as it has seen every round.
        let mut learns = self.configured.export_state(updates);
        if let Some(policy) = self.current.as_mut().or(self.candidate.as_mut()) {
            learns |= policy.learned.export_state(updates);
        }
        learns
    }

    fn estimate_starts(&mut self, view: &ClusterSnapshot) -> Option<StartEstimates> {
        if let Some(policy) = &mut self.current
            && view.state.rollout.stage.mode == PolicyMode::Live
            && policy.accepted_ms.is_some()
        {
            return policy
                .catch_panic(view, |policy| policy.learned.estimate_starts(view))
                .unwrap_or(None);
        }
        // `None` leaves the previous estimates in place, whereas an empty set clears them.
        let estimates = self.configured.estimate_starts(view);
        if estimates.is_none() && !self.configured.name().ends_with(RULES_ONLY) {
            // The learned policy's start estimates are no longer valid.
            return Some(StartEstimates::new());
        }
        estimates
    }
}

/// If `configured` names the learned policy itself, alone or as in `autoscale:idle=60+learned`, returns the name of its
/// rules-only variant, to which the guard falls back.
pub fn fallback_for(configured: &str) -> Option<String> {
    let wrappers = configured.strip_suffix("learned")?;
    let only_autoscale = wrappers
        .split_terminator('+')
        .all(|wrapper| wrapper.split(':').next() == Some("autoscale"));
    only_autoscale.then(|| format!("{wrappers}{RULES_ONLY}"))
}

impl GuardedPolicy {
    fn new(state: &LearnedState) -> Self {
        let mut learned =
            LearnedPolicy::from_artifact(&ModelArtifact::untrained(), FamilyPriors::default());
        learned.restore_state(state);
        Self {
            serial: 0,
            artifact: String::new(),
            loaded: None,
            learned,
            order: OrderDecision::default(),
            stats: GuardStats::default(),
            dry_run: Planner::new(),
            accepted_ms: None,
            suspended_until_ms: 0,
            next_check_ms: 0,
        }
    }

    /// Adopts the outcome of a background pass's check, unless this instance is suspended.
    fn set_approved(&mut self, is_approved: bool, now_ms: u64) {
        self.accepted_ms = (is_approved && self.suspended_until_ms <= now_ms).then_some(now_ms);
    }

    /// True if the configured policy is needed only for comparisons. It may also have to size pools.
    fn decides_alone(&self, view: &ClusterSnapshot, configured: &str) -> bool {
        view.state.rollout.stage.mode == PolicyMode::Live
            && self.accepted_ms.is_some()
            && (view.pools.is_empty() || !sizes_pools(configured))
    }

    /// Creates, updates or drops the instance in `slot` to match the rollout's `stage`.
    fn sync_with_rollout(
        slot: &mut Option<Self>,
        stage: Option<&PolicyStage>,
        view: &ClusterSnapshot,
    ) {
        let Some(stage) = stage else {
            *slot = None;
            return;
        };
        let rollout = &view.state.rollout;
        let policy = slot.get_or_insert_with(|| Self::new(&view.state.learned_state));
        if policy.serial != rollout.serial {
            policy.serial = rollout.serial;
            policy.stats = GuardStats::default();
            policy.accepted_ms = None;
            policy.next_check_ms = 0;
            // Decide at once, so that the operator sees the effect of the change.
            policy.learned.expire_timer();
        }
        if policy.artifact == stage.artifact {
            return;
        }
        policy.artifact.clone_from(&stage.artifact);
        policy.loaded = match stage.artifact.as_str() {
            SHIPPED_ARTIFACT => Some(shipped()),
            version => rollout
                .artifact(version)
                .and_then(|stored| ModelArtifact::from_bytes(&stored.file).ok()),
        };
        if let Some(artifact) = &policy.loaded {
            policy.learned.set_weights(artifact);
        }
    }

    /// Returns `configured`, overridden by the learned policy as far as the mode and the checks allow.
    fn overlay(
        &mut self,
        unchecked: Option<Result<UncheckedDecision<'_>, FallbackReason>>,
        context: &GuardContext<'_>,
        configured: Proposal,
    ) -> Proposal {
        let view = context.view;
        let (decision, verdict) = match unchecked {
            Some(unchecked) => self.check(unchecked, context, &configured),
            None => (None, None),
        };
        let sizes = match decision {
            Some(decision) => decision.sizes,
            // A failed job would otherwise wait for the next sizing decision.
            None if self.learned.starts_jobs_in_sizing() => self.restart_failed_jobs(view),
            None => Vec::new(),
        };
        let order = std::mem::take(&mut self.order);
        let learned = self.learned.build_proposal(view, &order, sizes);

        let is_check_deferred = verdict.is_none() && self.next_check_ms > view.now_ms;
        let wakes = [
            configured.wake_ms,
            learned.wake_ms,
            self.learned.wake_ms(),
            is_check_deferred.then_some(self.next_check_ms),
        ];
        let wake_ms = wakes.into_iter().flatten().min();

        let proposal = if !context.mode.decides() || self.accepted_ms.is_none() {
            configured
        } else if let PolicyMode::Canary(canary) = context.mode {
            merge::merge_proposals(view, canary, configured, learned)
        } else {
            Proposal {
                pools: configured.pools,
                launches: configured.launches,
                waits_for_spot: configured.waits_for_spot,
                keep_nodes: configured.keep_nodes,
                replaced_nodes: configured.replaced_nodes,
                ..learned
            }
        };
        Proposal {
            wake_ms,
            verdict: verdict.map(Box::new),
            ..proposal
        }
    }

    /// Runs the learned policy unless it is suspended. Returns `None` if no check is due.
    fn run_learned<'v>(
        &mut self,
        context: &GuardContext<'v>,
    ) -> Option<Result<UncheckedDecision<'v>, FallbackReason>> {
        if context.view.now_ms < self.suspended_until_ms {
            return None;
        }
        self.catch_panic(context.view, |policy| {
            decision::run_learned(
                &mut policy.learned,
                &mut policy.order,
                policy.loaded.as_ref().map(|artifact| &artifact.card),
                context.view.now_ms >= policy.next_check_ms,
                context,
            )
        })
        .unwrap_or(Some(Err(FallbackReason::Panic)))
    }

    fn catch_panic<T>(
        &mut self,
        view: &ClusterSnapshot,
        work: impl FnOnce(&mut Self) -> T,
    ) -> Result<T, FallbackReason> {
        catch_unwind(AssertUnwindSafe(|| work(self))).map_err(|_| {
            // The panic may have left the policy's state inconsistent.
            let artifact = self.loaded.clone().unwrap_or_else(ModelArtifact::untrained);
            self.learned = LearnedPolicy::from_artifact(&artifact, FamilyPriors::default());
            // Without the stored state, the next export would overwrite what the cluster has learned.
            self.learned.restore_state(&view.state.learned_state);
            self.dry_run = Planner::new();
            FallbackReason::Panic
        })
    }

    /// Checks a decision and records the outcome. Returns the decision if it is accepted, and the verdict to report.
    fn check(
        &mut self,
        unchecked: Result<UncheckedDecision<'_>, FallbackReason>,
        context: &GuardContext<'_>,
        configured: &Proposal,
    ) -> (Option<CheckedDecision>, Option<GuardVerdict>) {
        let now_ms = context.view.now_ms;
        let decision = unchecked.and_then(|unchecked| {
            self.catch_panic(context.view, |policy| {
                let learned = &policy.learned;
                let card = policy.loaded.as_ref().map(|artifact| &artifact.card);
                let planner = &mut policy.dry_run;
                decision::check(unchecked, learned, card, planner, context, configured)
            })
        });
        let mut decision = decision.unwrap_or_else(CheckedDecision::failed);

        let fallback = decision.fallback;
        if let Some(FallbackReason::Deadline | FallbackReason::Panic) = fallback {
            self.suspended_until_ms = now_ms.saturating_add(SUSPENSION_MS);
        }
        let extra_ms = context.view.state.jobs.len() as u64 / JOBS_PER_EXTRA_MS;
        self.next_check_ms = now_ms + MIN_CHECK_INTERVAL_MS + extra_ms;
        self.stats.record(fallback, decision.regret);
        self.accepted_ms = fallback.is_none().then_some(now_ms);

        let mut explanations = std::mem::take(&mut decision.explanations);
        for (id, explanation) in &mut explanations {
            let job = context.view.state.jobs.get(id);
            explanation.artifact.clone_from(&self.artifact);
            explanation.was_applied =
                fallback.is_none() && job.is_some_and(|job| context.covers(job));
        }
        let verdict = GuardVerdict {
            serial: self.serial,
            candidate: None,
            fallback,
            jobs: decision.compared_jobs,
            differing: decision.differing_jobs,
            regret: self.stats.mean_regret(),
            demotion: if context.mode.decides() {
                self.stats.demotion_reason()
            } else {
                None
            },
            explanations,
        };
        (fallback.is_none().then_some(decision), Some(verdict))
    }

    /// Restarts the jobs that have failed since the last sizing decision, at their minimum size.
    fn restart_failed_jobs(&self, view: &ClusterSnapshot) -> Vec<ProposedBundle> {
        // Without an accepted decision, no job qualifies.
        let since_ms = self.accepted_ms.unwrap_or(u64::MAX);
        let has_failed = |job: &&Arc<Job>| {
            job.past.last().is_some_and(|past| {
                past.ended_ms >= since_ms && !matches!(past.end, AttemptEnd::Evicted { .. })
            })
        };
        let pending = view.state.pending.iter();
        let jobs = pending.filter_map(|key| view.state.jobs.get(&key.job));
        jobs.filter(has_failed)
            .map(|job| start_at_min_size(job))
            .collect()
    }
}

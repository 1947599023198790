//! `soft+NAME`: wraps any policy and vetoes costly evictions. It is meant for production; reproductions of papers leave
//! it off.
//!
//! A ranking policy evicts whenever its ranking changes. This wrapper adds two rules:
//! - **Price.** The GPU time that an eviction wastes (work since the victim's last checkpoint, plus its restart) may be
//!   at most `price` times the GPU time of the job that it lets start. An unknown runtime counts as the job's wait so
//!   far, so every job qualifies eventually.
//! - **Minimum runtime.** A victim must have run for `min_run` seconds, doubled for each earlier eviction (up to a
//!   factor of 64), so that two jobs do not keep displacing each other.
//!
//! A bundle that breaks a rule is dropped, but its jobs may still start on free capacity. A running job that was to be
//! resized keeps its size.
//!
//! The defaults are `soft:price=0.5,min_run=300+NAME`. Source: Berth's own, after the discussion of preemption costs in
//! Tiresias (NSDI 2019, section 5.2) and the hysteresis of time slices in Gandiva (OSDI 2018, section 3).

use berth_planner::policy::{
    ClusterSnapshot, LearnedStateEntry, Policy, PolicyAction, PolicyScope, Proposal,
    ProposedBundle, StartEstimates,
};
use berth_planner::{Job, LearnedState};
use berth_policy::options::{PolicyNameError, PolicyOptions};
use berth_policy::{duration, price};
use berth_types::{AttemptEnd, JobId, MILLI};
use rand_chacha::ChaCha8Rng;

/// The minimum runtime doubles with each eviction, at most this many times.
const MAX_DOUBLINGS: u32 = 6;

/// Filters the evictions of an inner policy.
pub struct SoftPreemption {
    inner: Box<dyn Policy>,
    name: String,
    max_cost_ratio: f64,
    min_run_ms: u64,
}

impl SoftPreemption {
    /// Wraps `inner`, reading the options `price` and `min_run` (seconds).
    pub fn from_options(
        inner: Box<dyn Policy>,
        name: &str,
        options: &mut PolicyOptions,
    ) -> Result<Self, PolicyNameError> {
        Ok(Self {
            inner,
            name: name.to_owned(),
            max_cost_ratio: options.number("price", 0.5, 0.0..=1e9)?,
            min_run_ms: options.number("min_run", 300, 0..=86_400u64)? * 1_000,
        })
    }

    /// True if a bundle satisfies both rules, as one without evictions always does.
    fn allows(&self, bundle: &ProposedBundle, view: &ClusterSnapshot) -> bool {
        if !bundle.actions.iter().any(evicts) {
            return true;
        }
        let job = |id: &JobId| view.state.jobs.get(id).map(|job| &**job);
        let mut lost_gpu_ms = 0u64;
        let mut gain_gpu_ms = 0u64;
        for action in &bundle.actions {
            match action {
                PolicyAction::Stop(id)
                | PolicyAction::Resize { job: id, .. }
                | PolicyAction::Move { job: id, .. } => {
                    let Some(victim) = job(id) else { continue };
                    if !self.has_min_runtime(victim, view.now_ms) {
                        return false;
                    }
                    lost_gpu_ms = lost_gpu_ms.saturating_add(price::lost_gpu_ms(victim, view));
                    // A job that is resized or moved is also the one that the bundle starts.
                    if !matches!(action, PolicyAction::Stop(_)) {
                        gain_gpu_ms = gain_gpu_ms.saturating_add(benefit_gpu_ms(victim, view));
                    }
                }
                PolicyAction::Start { job: id, .. } => {
                    let gain = job(id).map_or(0, |job| benefit_gpu_ms(job, view));
                    gain_gpu_ms = gain_gpu_ms.saturating_add(gain);
                }
                PolicyAction::Keep(_)
                | PolicyAction::Wait(_)
                | PolicyAction::Share { .. }
                | PolicyAction::Unshare(_) => {}
            }
        }
        lost_gpu_ms as f64 <= self.max_cost_ratio * gain_gpu_ms as f64
    }

    fn has_min_runtime(&self, victim: &Job, now_ms: u64) -> bool {
        let Some(attempt) = &victim.attempt else {
            return false;
        };
        let evicted = victim
            .past
            .iter()
            .filter(|past| matches!(past.end, AttemptEnd::Evicted { .. }));
        let doublings = u32::try_from(evicted.count()).unwrap_or(u32::MAX);
        let required_ms = self.min_run_ms << doublings.min(MAX_DOUBLINGS);
        now_ms.saturating_sub(attempt.started_ms) >= required_ms
    }
}

impl Policy for SoftPreemption {
    fn name(&self) -> &str {
        &self.name
    }

    fn restore_state(&mut self, state: &LearnedState) {
        self.inner.restore_state(state);
    }

    fn export_state(&mut self, updates: &mut Vec<LearnedStateEntry>) -> bool {
        self.inner.export_state(updates)
    }

    fn set_scope(&mut self, scope: PolicyScope) {
        self.inner.set_scope(scope);
    }

    fn estimate_starts(&mut self, view: &ClusterSnapshot) -> Option<StartEstimates> {
        self.inner.estimate_starts(view)
    }

    fn propose(&mut self, view: &ClusterSnapshot, rng: &mut ChaCha8Rng) -> Proposal {
        let mut proposal = self.inner.propose(view, rng);
        let mut allowed = Vec::with_capacity(proposal.bundles.len());
        for bundle in proposal.bundles {
            if self.allows(&bundle, view) {
                allowed.push(bundle);
                continue;
            }
            for action in &bundle.actions {
                if let PolicyAction::Start { job, .. } = action {
                    allowed.push(ProposedBundle::start(*job));
                }
            }
        }
        proposal.bundles = allowed;
        proposal.resizes.retain(|bundle| self.allows(bundle, view));
        proposal
    }
}

fn evicts(action: &PolicyAction) -> bool {
    matches!(
        action,
        PolicyAction::Stop(_) | PolicyAction::Resize { .. } | PolicyAction::Move { .. }
    )
}

/// Returns the job's remaining GPU time or, if that is unknown, the GPU time that it has missed by waiting.
fn benefit_gpu_ms(job: &Job, view: &ClusterSnapshot) -> u64 {
    let worked_ms = duration::worked_ms(job, view.now_ms);
    let ms = match duration::total_ms(job, view) {
        Some(total_ms) => total_ms.saturating_sub(worked_ms),
        None => {
            let last_attempt = job.past.last();
            let since_ms = last_attempt.map_or(job.submitted_ms, |past| past.ended_ms);
            view.now_ms.saturating_sub(since_ms)
        }
    };
    ms.saturating_mul(duration::requested_milligpu(job)) / u64::from(MILLI)
}

//! Merges the proposals of the learned and the configured policy during a canary rollout.

use std::collections::BTreeSet;
use std::sync::Arc;

use berth_planner::policy::{
    ClusterSnapshot, PolicyAction, Proposal, ProposedBundle, RemainingJobs,
};
use berth_planner::{Job, PlacementCandidates, PlacementChoice, PlacementScorer, SuspectHardware};
use berth_types::{CanaryScope, JobId};

/// Takes the learned policy's bundles for jobs in the canary, and the configured policy's for all others. Both keep
/// their order, and neither takes precedence.
pub(super) fn merge_proposals(
    view: &ClusterSnapshot,
    canary: &CanaryScope,
    configured: Proposal,
    learned: Proposal,
) -> Proposal {
    let covers = |id: &JobId| {
        let job = view.state.jobs.get(id);
        job.is_some_and(|job| canary.covers(*id, &job.spec.queue))
    };
    // A bundle is atomic, so one with jobs on both sides is dropped.
    let is_inside = |bundle: &ProposedBundle| jobs_of(bundle).all(|id| covers(&id));
    let is_outside = |bundle: &ProposedBundle| !jobs_of(bundle).any(|id| covers(&id));

    let scorer: Option<Arc<dyn PlacementScorer>> = match learned.scorer {
        Some(scorer) => Some(Arc::new(CanaryScorer {
            canary: canary.clone(),
            learned: scorer,
            configured: configured.scorer,
        })),
        None => configured.scorer,
    };

    let mut avoided_models = configured.avoided_models;
    avoided_models.retain(|id, _| !covers(id));
    avoided_models.extend(
        learned
            .avoided_models
            .into_iter()
            .filter(|(id, _)| covers(id)),
    );

    let mut resizes = configured.resizes;
    resizes.retain(is_outside);
    resizes.extend(learned.resizes.into_iter().filter(is_inside));

    let canary_bundles = learned.bundles.into_iter().filter(is_inside).collect();
    let mut others = configured.bundles;
    others.retain(is_outside);
    // The implicit queue order would include the canary's jobs, so the other jobs are listed explicitly.
    if configured.remaining == RemainingJobs::InQueueOrder {
        let named: BTreeSet<JobId> = others.iter().flat_map(jobs_of).collect();
        let pending = view.state.pending.iter().map(|key| key.job);
        let rest = pending.filter(|id| !covers(id) && !named.contains(id));
        others.extend(rest.map(ProposedBundle::start));
    }
    Proposal {
        bundles: interleave(others, canary_bundles),
        remaining: RemainingJobs::Skip,
        sizes_jobs: true,
        resizes,
        scorer,
        avoided_models,
        ..configured
    }
}

/// Delegates each placement to the policy that is responsible for the job.
#[derive(Debug)]
struct CanaryScorer {
    canary: CanaryScope,
    learned: Arc<dyn PlacementScorer>,
    configured: Option<Arc<dyn PlacementScorer>>,
}

impl PlacementScorer for CanaryScorer {
    fn suspects(&self) -> &SuspectHardware {
        self.learned.suspects()
    }

    fn needs_round_after_start(&self) -> bool {
        self.learned.needs_round_after_start()
    }

    fn considers_avoided_models(&self, job: &Job) -> bool {
        if self.canary.covers(job.id, &job.spec.queue) {
            return self.learned.considers_avoided_models(job);
        }
        // During a trial, the other jobs belong to the live agent.
        self.configured
            .as_ref()
            .is_some_and(|configured| configured.considers_avoided_models(job))
    }

    fn choose(
        &self,
        view: &ClusterSnapshot,
        job: &Job,
        offers: &PlacementCandidates,
        explain: bool,
    ) -> PlacementChoice {
        if self.canary.covers(job.id, &job.spec.queue) {
            return self.learned.choose(view, job, offers, explain);
        }
        match &self.configured {
            Some(configured) => configured.choose(view, job, offers, explain),
            None => PlacementChoice {
                index: offers.default_choice(),
                ..PlacementChoice::default()
            },
        }
    }
}

fn jobs_of(bundle: &ProposedBundle) -> impl Iterator<Item = JobId> + '_ {
    bundle.actions.iter().map(PolicyAction::job)
}

/// Merges two lists, spreading each evenly over the result.
fn interleave<T>(a: Vec<T>, b: Vec<T>) -> Vec<T> {
    let len_a = a.len();
    let len_b = b.len();
    let mut a = a.into_iter();
    let mut b = b.into_iter();
    let mut merged = Vec::with_capacity(len_a + len_b);
    loop {
        let done_a = len_a - a.len();
        let done_b = len_b - b.len();
        // Compares `(done_a + 1) / len_a` with `(done_b + 1) / len_b`, without dividing.
        let is_a_behind = (done_a + 1) * len_b <= (done_b + 1) * len_a;
        let next = if is_a_behind {
            a.next().or_else(|| b.next())
        } else {
            b.next().or_else(|| a.next())
        };
        let Some(next) = next else {
            return merged;
        };
        merged.push(next);
    }
}

#[cfg(test)]
mod tests {
    use super::interleave;

    #[test]
    fn interleave_spreads_both_lists_evenly() {
        let merged = interleave(vec![1, 2, 3, 4], vec![10, 20]);
        assert_eq!(merged, [1, 2, 10, 3, 4, 20]);
        assert_eq!(interleave(vec![1, 2], vec![]), [1, 2]);
        assert_eq!(interleave(vec![], vec![1, 2]), [1, 2]);
    }
}

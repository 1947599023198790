//! A canary: one proposal out of two, each policy with a say about its own jobs.

use std::collections::BTreeSet;

use std::sync::Arc;

use berth_planner::policy::{Action, Proposal, ProposedBundle, Rest, View};
use berth_planner::{Choice, Job, Offers, Placer, Suspects};
use berth_types::{Canary, JobId};

/// What the learned policy wants for the jobs that the canary covers, and the configured one for all others. Both keep their
/// order, and neither goes first.
pub(super) fn merged(
    view: &View,
    canary: &Canary,
    configured: Proposal,
    learned: Proposal,
) -> Proposal {
    let covers = |id: &JobId| {
        let job = view.state.jobs.get(id);
        job.is_some_and(|job| canary.covers(*id, &job.spec.queue))
    };
    let placer = learned.placer.clone().map(|learned| {
        let (canary, configured) = (canary.clone(), configured.placer.clone());
        Arc::new(SplitPlacer {
            canary,
            learned,
            configured,
        }) as Arc<dyn Placer>
    });
    let mut resizes = configured.resizes;
    resizes.retain(|bundle| !jobs_of(bundle).any(|id| covers(&id)));
    resizes.extend(
        learned
            .resizes
            .into_iter()
            .filter(|bundle| jobs_of(bundle).all(|id| covers(&id))),
    );
    let learned = learned.bundles.into_iter();
    let learned = learned.filter(|bundle| jobs_of(bundle).all(|id| covers(&id)));
    let mut others: Vec<ProposedBundle> = configured.bundles;
    others.retain(|bundle| !jobs_of(bundle).any(|id| covers(&id)));
    if configured.rest == Rest::InTurn {
        let named: BTreeSet<JobId> = others.iter().flat_map(jobs_of).collect();
        let pending = view.state.pending.iter().map(|key| key.job);
        let rest = pending.filter(|id| !covers(id) && !named.contains(id));
        others.extend(rest.map(ProposedBundle::start));
    }
    Proposal {
        bundles: interleaved(others, learned.collect()),
        rest: Rest::Nothing,
        sizes_jobs: true,
        resizes,
        placer: placer.or(configured.placer),
        ..configured
    }
}

/// Each policy places its own jobs.
#[derive(Debug)]
struct SplitPlacer {
    canary: Canary,
    learned: Arc<dyn Placer>,
    configured: Option<Arc<dyn Placer>>,
}

impl Placer for SplitPlacer {
    fn suspects(&self) -> &Suspects {
        self.learned.suspects()
    }

    fn follows_starts(&self) -> bool {
        self.learned.follows_starts()
    }

    fn choose(&self, view: &View, job: &Job, offers: &Offers, explain: bool) -> Choice {
        match &self.configured {
            _ if self.canary.covers(job.id, &job.spec.queue) => {
                self.learned.choose(view, job, offers, explain)
            }
            Some(configured) => configured.choose(view, job, offers, explain),
            None => Choice {
                placement: offers.without_placer(),
                ..Choice::default()
            },
        }
    }
}

/// The jobs that a bundle is about.
fn jobs_of(bundle: &ProposedBundle) -> impl Iterator<Item = JobId> + '_ {
    bundle.actions.iter().map(Action::job)
}

/// Each list evenly spread over the whole.
fn interleaved<T>(a: Vec<T>, b: Vec<T>) -> Vec<T> {
    let (all_a, all_b) = (a.len(), b.len());
    let (mut a, mut b) = (a.into_iter(), b.into_iter());
    let mut all = Vec::with_capacity(all_a + all_b);
    loop {
        let (done_a, done_b) = (all_a - a.len(), all_b - b.len());
        let is_a_behind = (done_a + 1) * all_b <= (done_b + 1) * all_a;
        let next = match is_a_behind {
            true => a.next().or_else(|| b.next()),
            false => b.next().or_else(|| a.next()),
        };
        let Some(next) = next else {
            return all;
        };
        all.push(next);
    }
}

#[cfg(test)]
mod tests {
    use super::interleaved;

    #[test]
    fn two_lists_are_spread_over_each_other() {
        let merged = interleaved(vec![1, 2, 3, 4], vec![10, 20]);
        assert_eq!(merged, [1, 2, 10, 3, 4, 20]);
        assert_eq!(interleaved(vec![1, 2], vec![]), [1, 2]);
        assert_eq!(interleaved(vec![], vec![1, 2]), [1, 2]);
    }
}

//! Chooses the running jobs to preempt for a pending job that does not fit.

use berth_planner::{Job, ShapeId, can_afford_wait, is_evictable, may_preempt, would_lose_work};
use berth_types::JobId;

use super::{MAX_SPEED_CHECKS, OrderingRound};
use crate::duration;
use crate::learned::ranking::{GroupHead, RankTier};
use crate::learned::urgency::LOG_URGENCY_MARGIN;
use crate::learned::victims::{self, PreemptionThreshold};
use crate::scratch_capacity::PreemptionPlan;

/// Numbers of victims with which a start is tried, in turn. The first few are usually enough.
const VICTIM_BATCHES: [usize; 3] = [8, 128, 4_096];
/// The part of [`MAX_SPEED_CHECKS`] that one start may use.
const MAX_SPEED_CHECKS_PER_START: usize = 512;
/// How long a job waits for elastic jobs to shrink before it evicts others.
const SHRINK_WAIT_S: f64 = 120.0;

/// A running job that can be stopped now.
#[derive(Clone, Copy)]
pub(super) struct CheckedVictim<'v> {
    job: &'v Job,
    /// Computed lazily.
    urgency: Option<f64>,
    /// True if the job may be evicted for a more urgent one.
    yields_to_urgency: bool,
}

impl<'v> OrderingRound<'v, '_> {
    /// Finds running jobs whose eviction lets `head` start.
    pub(super) fn plan_preemption(
        &mut self,
        head: &GroupHead<'v>,
        shape: ShapeId,
    ) -> Option<PreemptionPlan<'v>> {
        let job = head.job;
        let needed = duration::requested_milligpu(job);
        let awaits_shrinking =
            self.surplus_milligpu >= needed.max(1) && head.waited_s < SHRINK_WAIT_S;
        if job.spec.start_now || awaits_shrinking || !may_preempt(job) {
            return None;
        }

        self.rank_victims();
        let is_replica = head.tier == RankTier::Replica;
        // All later jobs queue behind an overdue one, so it may preempt any job that can afford to wait.
        let is_overdue = self.view.state.is_overdue(job, self.view.now_ms);
        let max_urgency = if is_replica || is_overdue {
            f64::INFINITY
        } else {
            head.urgency - LOG_URGENCY_MARGIN
        };
        // The leader raises the priority of pods that complete a gang by one, which must not cause evictions.
        let priority = match &job.spec.pods {
            Some(pods) if pods.completes_gang => job.spec.priority.saturating_sub(1),
            _ => job.spec.priority,
        };
        let threshold = PreemptionThreshold {
            priority,
            max_urgency,
        };

        // Taken out so that `self` can be borrowed during the iteration.
        let ranked = std::mem::take(&mut self.victims);
        let candidates = ranked.ranked_below(self.view, job, threshold);
        let found = self.preempt_among(candidates, job, shape, threshold);
        self.victims = ranked;
        found
    }

    /// Tries the `candidates`, each a priority and a job, in growing batches.
    fn preempt_among(
        &mut self,
        mut candidates: impl Iterator<Item = (i32, JobId)>,
        job: &'v Job,
        shape: ShapeId,
        threshold: PreemptionThreshold,
    ) -> Option<PreemptionPlan<'v>> {
        let max_checks = (self.speed_checks + MAX_SPEED_CHECKS_PER_START).min(MAX_SPEED_CHECKS);
        let mut victims = Vec::new();
        for batch in VICTIM_BATCHES {
            let tried = victims.len();
            while victims.len() < batch
                && let Some((priority, id)) = candidates.next()
            {
                // Only preemptions for speed have a budget, not those for a priority or a service.
                if priority == threshold.priority && !job.kind().goes_before_equals() {
                    if self.speed_checks >= max_checks {
                        break;
                    }
                    self.speed_checks += 1;
                }
                if let Some(victim) = self.eligible_victim(id, job, shape, threshold) {
                    victims.push(victim);
                }
            }
            if victims.len() == tried {
                break;
            }
            if let Some(found) = self.scratch.plan_preemption(shape, &victims) {
                return Some(found);
            }
        }
        None
    }

    /// Returns the running job `id` if it may be preempted for `job` and holds a node that `job` could use.
    fn eligible_victim(
        &mut self,
        id: JobId,
        job: &'v Job,
        shape: ShapeId,
        threshold: PreemptionThreshold,
    ) -> Option<&'v Job> {
        let view = self.view;
        let checked = self.checked_victims.entry(id).or_insert_with(|| {
            let other = view.state.job(id)?;
            let is_candidate = is_evictable(&view.state, other) && (self.may_change)(other);
            is_candidate.then(|| CheckedVictim {
                job: other,
                urgency: None,
                yields_to_urgency: victims::yields_to_urgency(view, other),
            })
        });
        let victim = checked.as_mut()?;
        let other = victim.job;

        let is_outranked = other.spec.priority < threshold.priority;
        let may_evict = if is_outranked {
            victim.yields_to_urgency || victims::yields_to_priority(view, other)
        } else if job.kind().goes_before_equals() {
            // A service replica may also evict any job of its priority that loses no work, except another replica.
            victim.yields_to_urgency
                || (!other.kind().goes_before_equals() && !would_lose_work(other, view))
        } else {
            victim.yields_to_urgency && can_afford_wait(view, other)
        };
        let is_eligible = may_evict
            && !self.order.touched.contains(&id)
            && self.scratch.holds_usable_node(shape, other)
            && self.preemptions.cause(other, job).is_some();
        if !is_eligible {
            return None;
        }
        if is_outranked || threshold.max_urgency.is_infinite() {
            return Some(other);
        }
        let urgency = victim
            .urgency
            .get_or_insert_with(|| self.ranking.urgency(other));
        (*urgency < threshold.max_urgency).then_some(other)
    }
}

//! Moves running jobs, through a checkpoint, to faster GPUs that no pending job has taken.

use berth_planner::policy::{PolicyAction, ProposedBundle};
use berth_planner::{Job, PlacementScorer, is_evictable, restart_cost_ms};
use berth_types::MILLI;

use super::{MOVE_SEARCH_INTERVAL_MS, OrderingRound};
use crate::duration;
use crate::learned::placement::{
    CURRENT_PLACEMENT, JobPrediction, LearnedPlacer, MIN_MOVE_SPEEDUP,
};
use crate::learned::victims;
use crate::scratch_capacity::PreemptionPlan;

/// Limit on the jobs whose placements are scored in one search.
const MAX_MOVE_CANDIDATES: usize = 32;
/// A job without a checkpoint is examined again after its runtime divided by this.
const UNSAVED_RECHECK_DIVISOR: u64 = 4;

impl<'v> OrderingRound<'v, '_> {
    /// Tries the jobs with the highest gain per GPU first.
    pub(super) fn move_jobs(&mut self) {
        let Some(mut placer) = self.order.placer.take() else {
            return;
        };
        let view = self.view;
        let free = self.scratch.free_by_model();
        let mut gains: Vec<(f64, _)> = Vec::new();
        for job in view.state.active_jobs() {
            if !self.is_movable(job) {
                continue;
            }
            let speedup = match placer.speedups(view, job, &free) {
                Some(speedups) if speedups.potential >= MIN_MOVE_SPEEDUP => speedups.immediate,
                _ => continue,
            };
            // A checkpoint or another job's end can enable the move without triggering a round. The longer a job has
            // gone without a checkpoint, the less likely one is.
            let unsaved_ms = if victims::saves_work_on_stop(view, job) {
                0
            } else {
                duration::worked_ms(job, view.now_ms)
            };
            self.wake_after(MOVE_SEARCH_INTERVAL_MS.max(unsaved_ms / UNSAVED_RECHECK_DIVISOR));
            if speedup >= MIN_MOVE_SPEEDUP && victims::yields_to_urgency(view, job) {
                let gain = (speedup - 1.0) / duration::allocated_milligpu(job) as f64;
                gains.push((gain, job));
            }
        }

        gains.sort_by(|(a, _), (b, _)| b.total_cmp(a));
        for (_, job) in gains.into_iter().take(MAX_MOVE_CANDIDATES) {
            self.try_move(&mut placer, job);
        }
        self.order.placer = Some(placer);
    }

    /// True if the job may move once it has checkpointed and run for its minimum time.
    fn is_movable(&self, job: &Job) -> bool {
        let state = &self.view.state;
        let mut groups = job.spec.groups.iter();
        let has_whole_gpus = groups.all(|group| group.resources.milligpu % MILLI == 0);
        let regroups_in_place = job.generation().is_some();
        has_whole_gpus
            && (job.progress.is_some() || victims::saves_work_on_stop(self.view, job))
            && job.kind().runs_to_completion()
            && !regroups_in_place
            && job.borrowed_milligpu() == 0
            && job.tolerates_restarts()
            && !self.is_resizable(job)
            && !self.order.touched.contains(&job.id)
            && is_evictable(state, job)
            && state.sharing_partner(job).is_none()
            && (self.may_change)(job)
    }

    fn try_move(&mut self, placer: &mut LearnedPlacer, job: &'v Job) {
        let shape = self.scratch.intern_shape(job);
        let Some(mut candidates) =
            self.scratch
                .candidates_for_running(self.view, job, shape, placer.suspects())
        else {
            return;
        };
        let prediction = JobPrediction {
            restart_s: Some(restart_cost_ms(job, self.view) as f64 / 1000.0),
            ..self.predict(job)
        };
        placer.predictions.insert(job.id, prediction);
        let explain = true;
        let scored = placer.score(self.view, job, &candidates, explain);
        if scored.choice.index == CURRENT_PLACEMENT {
            return;
        }

        let placed = candidates
            .placements
            .swap_remove(scored.choice.index)
            .placement;
        self.order.moves.push(ProposedBundle {
            actions: vec![PolicyAction::Move {
                job: job.id,
                slots: placed.tasks.clone(),
            }],
            score: 0.0,
            reason: scored.choice.reason,
        });
        self.order.touched.insert(job.id);
        self.order.take_gpus(&placed.tasks);
        // The job's current GPUs stay allocated until it has checkpointed.
        let evicted = Vec::new();
        self.scratch
            .apply(shape, &PreemptionPlan { evicted, placed });
    }
}

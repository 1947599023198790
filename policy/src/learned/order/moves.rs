//! Running jobs that restart from a checkpoint on faster GPUs, which no pending job has taken.

use berth_planner::policy::{Action, ProposedBundle};
use berth_planner::{Job, Placer};
use berth_types::MILLI;

use super::{MOVES_EVERY_MS, Round};
use crate::duration;
use crate::learned::placement::{Agent, Outlook, WORTH_MOVING};
use crate::learned::victims;
use crate::scratch_capacity::Clearing;

/// Most jobs that get offers in one look.
const MAX_TRIED: usize = 32;

impl<'v> Round<'v, '_> {
    /// Those that gain most for each GPU go first.
    pub(super) fn move_jobs(&mut self) {
        let Some(mut agent) = self.order.agent.take() else {
            return;
        };
        let view = self.view;
        let free = self.scratch.free_by_model();
        let mut gains = Vec::new();
        for job in view.state.active_jobs() {
            let speedups = (self.is_movable(job)).then(|| agent.speedups(view, job, &free));
            let Some((_, now)) = speedups
                .flatten()
                .filter(|(ever, _)| *ever >= WORTH_MOVING.0)
            else {
                continue;
            };
            // Its chance may come without a round: with a checkpoint, or the end of another job.
            // The longer a job has gone without a checkpoint, the less likely one is.
            let unsaved_ms = if victims::has_saved(view, job) {
                0
            } else {
                duration::worked_ms(job, view.now_ms)
            };
            self.wake_at(view.now_ms + MOVES_EVERY_MS.max(unsaved_ms / 4));
            if now >= WORTH_MOVING.0 && victims::yields(view, job) {
                gains.push(((now - 1.0) / duration::held_milligpu(job) as f64, job));
            }
        }
        gains.sort_by(|a, b| b.0.total_cmp(&a.0));
        for (_, job) in gains.into_iter().take(MAX_TRIED) {
            self.try_move(&mut agent, job);
        }
        self.order.agent = Some(agent);
    }

    /// True if a job may move once it has saved and rested.
    fn is_movable(&self, job: &Job) -> bool {
        let state = &self.view.state;
        let has_whole_gpus =
            (job.spec.groups.iter()).all(|group| group.resources.milligpu % MILLI == 0);
        has_whole_gpus
            && (job.progress.is_some() || victims::has_saved(self.view, job))
            && job.replica.is_none()
            && job.generation().is_none()
            && job.lent_milligpu() == 0
            && job.tolerates_restarts()
            && !self.ranking.known.sized.contains(&job.id)
            && !self.order.touched.contains(&job.id)
            && berth_planner::is_evictable(state, job)
            && state.neighbour(job).is_none()
            && (self.is_free)(job)
    }

    fn try_move(&mut self, agent: &mut Agent, job: &'v Job) {
        let shape = self.scratch.shape(job);
        let Some(mut offers) =
            (self.scratch).offers_to_running(self.view, job, shape, agent.suspects())
        else {
            return;
        };
        let outlook = Outlook {
            restart_s: Some(berth_planner::start_ms(job, self.view) as f64 / 1000.0),
            ..self.outlook(job)
        };
        agent.outlooks.insert(job.id, outlook);
        let scored = agent.score(self.view, job, &offers, true);
        if scored.choice.placement == 0 {
            return;
        }
        let placed = offers
            .placements
            .swap_remove(scored.choice.placement)
            .placed;
        self.order.moves.push(ProposedBundle {
            actions: vec![Action::Move {
                job: job.id,
                slots: placed.tasks.clone(),
            }],
            score: 0.0,
            reason: scored.choice.reason,
        });
        self.order.touched.insert(job.id);
        let tasks = placed.tasks.iter();
        (self.order.taken)
            .extend(tasks.flat_map(|task| task.gpus.iter().map(|share| (task.node, share.gpu))));
        // What it holds now stays taken until it has saved.
        let evicted = Vec::new();
        self.scratch.carry_out(shape, &Clearing { evicted, placed });
    }
}

//! Prices and applies the mitigations for a slowed-down job.

use std::collections::BTreeSet;

use berth_types::NodeId;

use super::{AttemptMonitor, MitigationHistory, StepRateEvent, event_text, node_of};
use crate::stragglers::{DetectedSlowdown, Mitigation, MitigationOption};
use berth_planner::relocate;
use berth_state::command::{PlanBundle, StragglerEvent};
use berth_state::operations::BatchSplit;
use berth_state::{Job, State};

/// The time for a new batch split to reach every rank.
const SPLIT_PROPAGATION_MS: u64 = 2_000;
/// The least start-up time assumed for a new attempt.
const MIN_RESTART_MS: u64 = 5_000;
/// Each move doubles the price of the job's next one, up to this many times, since the job itself may be the cause.
const MAX_DOUBLINGS: u32 = 6;
/// The log stores each rank's share in thousandths.
pub(super) const SHARE_SCALE: f64 = 1000.0;
/// Steps that a new split waits in addition to its propagation time.
const SPLIT_MARGIN_STEPS: u64 = 2;

/// Each rank's share of a batch, effective from `from_step`.
pub(super) struct PendingSplit {
    pub(super) from_step: u64,
    pub(super) parts: Vec<f64>,
}

/// The nodes that a job leaves when it is moved or restarted.
fn nodes_to_avoid(job: &Job, mitigation: Mitigation, slow: &[DetectedSlowdown]) -> Vec<NodeId> {
    let nodes: BTreeSet<NodeId> = if mitigation == Mitigation::Restart {
        let workers = job.attempt.iter().flat_map(|attempt| attempt.workers());
        workers.map(|task| task.placement.node).collect()
    } else {
        let ranks = slow.iter().filter_map(|slowdown| slowdown.rank);
        ranks.filter_map(|rank| node_of(job, rank)).collect()
    };
    nodes.into_iter().collect()
}

impl AttemptMonitor {
    /// Applies a mitigation if one is due, and adds its event. Schedules a new batch split, or returns the bundle that
    /// moves the job.
    pub(super) fn mitigate(
        &mut self,
        now_ms: u64,
        state: &State,
        job: &Job,
        history: &mut MitigationHistory,
        events: &mut Vec<StepRateEvent>,
    ) -> Option<PlanBundle> {
        let step = self.hang_detector.step();
        if let Some(split) = self.pending_split.take_if(|split| split.from_step <= step) {
            self.stragglers.set_shares(&split.parts);
        }
        if job.spec.restart.cure_slow == Some(false) {
            return None;
        }
        let shares = self.new_shares();
        if self.stragglers.slowdowns().next().is_none() {
            // No rank is slow any more, and going back to equal shares is free.
            self.schedule_split(shares?);
            let text = "gives every rank an equal part of each batch again".to_owned();
            events.push((StragglerEvent::Mitigated, text));
            return None;
        }

        let price_factor = 1 << history.moves.min(MAX_DOUBLINGS);
        let restart_ms = self.restart_ms(now_ms, job).saturating_mul(price_factor);
        let option = |mitigation, cost_ms| MitigationOption {
            mitigation,
            cost_ms,
        };
        let mut options = vec![
            option(Mitigation::Move, restart_ms),
            option(Mitigation::Restart, restart_ms),
        ];
        if shares.is_some() {
            options.push(option(Mitigation::Rebalance, SPLIT_PROPAGATION_MS));
        }
        // Read first, because choosing a mitigation resets it.
        let lost_ms = self.stragglers.lost_ms();
        let chosen = self.stragglers.due_mitigation(&options)?;
        let slow: Vec<DetectedSlowdown> = self.stragglers.slowdowns().copied().collect();
        let culprit = |slowdown| event_text::culprit(state, job, slowdown);
        let culprits: Vec<String> = slow.iter().map(culprit).collect();
        let reason = format!(
            "{} cost it {:.1} s so far, and the mitigation costs {:.1} s",
            culprits.join(", "),
            lost_ms as f64 / 1000.0,
            chosen.cost_ms as f64 / 1000.0
        );

        if chosen.mitigation == Mitigation::Rebalance {
            history.record(self, chosen.mitigation);
            self.schedule_split(shares?);
            let text = format!("gives stragglers less of each batch: {reason}");
            events.push((StragglerEvent::Mitigated, text));
            return None;
        }
        let avoid = nodes_to_avoid(job, chosen.mitigation, &slow);
        // Without free capacity the job stays, and lost time accumulates from zero again.
        let bundle = relocate(state, job, &avoid, &reason, now_ms)?;
        history.record(self, chosen.mitigation);
        let text = format!("moves away from the slow nodes: {reason}");
        events.push((StragglerEvent::Mitigated, text));
        Some(bundle)
    }

    /// Better batch shares, if every rank supports them and no split is pending.
    fn new_shares(&self) -> Option<Vec<f64>> {
        let ranks = self.stragglers.ranks();
        let can_balance = ranks > 1 && self.balancing_ranks.len() == ranks;
        if !can_balance || self.pending_split.is_some() {
            return None;
        }
        self.stragglers.better_shares()
    }

    /// The time for a new attempt to catch up: its start-up, plus the steps since the last checkpoint.
    fn restart_ms(&self, now_ms: u64, job: &Job) -> u64 {
        let attempt = job.attempt.as_ref();
        let started_ms = attempt.map_or(now_ms, |attempt| attempt.started_ms);
        let start_up_ms = self.first_report_ms.saturating_sub(started_ms);
        let checkpoint_step = job.checkpoints.first().map_or(0, |record| record.step);
        let steps = self.hang_detector.step().saturating_sub(checkpoint_step);
        let redo_ms = steps.saturating_mul(self.hang_detector.step_ms());
        start_up_ms.max(MIN_RESTART_MS).saturating_add(redo_ms)
    }

    /// Schedules a split for a step so far ahead that every rank learns of it in time.
    fn schedule_split(&mut self, parts: Vec<f64>) {
        let steps = SPLIT_PROPAGATION_MS / self.hang_detector.step_ms().max(1) + SPLIT_MARGIN_STEPS;
        let from_step = self.hang_detector.step().saturating_add(steps);
        let scaled = parts.iter().map(|part| (part * SHARE_SCALE) as u32);
        self.splits.unproposed = Some(BatchSplit {
            epoch: self.epoch,
            generation: self.generation,
            from_step,
            parts: scaled.collect(),
        });
        self.pending_split = Some(PendingSplit { from_step, parts });
    }
}

//! Teaches `berth-rental`'s availability model what the cluster sees, and keeps it in the learned state.

use berth_planner::LearnedState;
use berth_planner::policy::{CapacityOutcome, ClusterSnapshot, LearnedStateEntry};
use berth_rental::{AvailabilityModel, CapacityEvent, RentalAdviser};

use super::offerings::{PricedOffering, offering_key};
use crate::learned_state::{decode_entries, encode_entry};

const STATE_SUBJECT: &str = "spot";
const COUNT_INTERVAL_MS: u64 = 300_000;

#[derive(Debug, Default)]
pub(super) struct SpotMarket {
    pub(super) model: AvailabilityModel,
    pub(super) adviser: RentalAdviser,
    next_seq: u64,
    counted_ms: u64,
    is_dirty: bool,
}

impl SpotMarket {
    pub(super) fn observe(&mut self, view: &ClusterSnapshot) {
        let read = view
            .observations
            .partition_point(|seen| seen.seq < self.next_seq);
        for seen in &view.observations[read..] {
            self.next_seq = seen.seq + 1;
            if !seen.offering.is_spot() {
                continue;
            }
            let event = match seen.outcome {
                CapacityOutcome::Granted => CapacityEvent::Granted,
                CapacityOutcome::Refused => CapacityEvent::Refused,
                CapacityOutcome::Reclaimed => CapacityEvent::Reclaimed,
                CapacityOutcome::Released => CapacityEvent::Released,
            };
            let key = offering_key(&seen.pool, &seen.offering);
            self.model.observe(&key, event, seen.count, seen.at_ms);
            self.is_dirty = true;
        }
    }

    /// Corrects the model's instance counts, since a change of leader loses observations.
    pub(super) fn count_instances(&mut self, view: &ClusterSnapshot, offerings: &[PricedOffering]) {
        if view.now_ms.abs_diff(self.counted_ms) < COUNT_INTERVAL_MS {
            return;
        }
        self.counted_ms = view.now_ms;
        let state = &view.state;
        for priced in offerings.iter().filter(|priced| priced.is_spot()) {
            // While nodes come or go, a count could run ahead of its observation.
            let mut is_settled = priced.offering.booting == 0;
            let mut held = 0;
            for node in state.nodes.values().filter(|node| priced.owns(&node.spec)) {
                if node.lost {
                    is_settled &= !state.operations.instances.contains_key(&node.spec.name);
                } else {
                    is_settled &= node.drain.is_none();
                    held += 1;
                }
            }
            if is_settled {
                self.model
                    .observe(&priced.key, CapacityEvent::Running, held, view.now_ms);
            }
        }
    }

    pub(super) fn restore_state(&mut self, state: &LearnedState) {
        // Each leader numbers its own observations.
        self.next_seq = 0;
        if let Some((_, model)) = decode_entries(state, STATE_SUBJECT).next() {
            self.model = model;
        }
    }

    pub(super) fn export_state(&mut self, updates: &mut Vec<LearnedStateEntry>) {
        if std::mem::take(&mut self.is_dirty) {
            updates.push(encode_entry(STATE_SUBJECT, "availability", &self.model));
        }
    }
}

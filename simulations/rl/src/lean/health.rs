//! GPUs that throttle and fail, and what the scheduler knows of them. A clock can be read only under load.

use berth_placement::Offer;
use berth_policy::learned::placement::FAULT_HAZARDS;

use super::LeanCluster;
use super::attempts::StopCause;
use super::gpus::NodeGpus;
use crate::episode::GpuChange;
use crate::{DAY_S, Episode};

/// As in the full simulator.
const READ_INTERVAL_S: f64 = 1_800.0;
/// The weight of a throttling episode in a GPU's fault history.
const WARNING_WEIGHT: f64 = 0.3;

/// A GPU that has had a fault.
#[derive(Clone, Copy, Debug)]
struct GpuRecord {
    gpu: NodeGpus,
    speed: f64,
    observed_speed: f64,
    /// The time and weight of the latest evidence for a fault.
    blamed_s: f64,
    blame: f64,
    hazard: f64,
}

impl GpuRecord {
    fn is_in(&self, placement: &[NodeGpus]) -> bool {
        placement
            .iter()
            .any(|part| part.node == self.gpu.node && part.mask & self.gpu.mask != 0)
    }

    fn severity(&self) -> f64 {
        1.0 - self.observed_speed + self.hazard / 2.0
    }
}

#[derive(Clone, Debug, Default)]
pub(super) struct GpuHealth {
    applied_events: usize,
    /// Sorted by observed severity, the worst first.
    records: Vec<GpuRecord>,
    next_reading_s: f64,
}

impl GpuHealth {
    pub(super) fn next_event_s(&self, episode: &Episode) -> f64 {
        episode
            .gpu_events
            .get(self.applied_events)
            .map_or(f64::INFINITY, |event| event.at_s)
    }

    pub(super) fn true_speed(&self, placement: &[NodeGpus]) -> f64 {
        let affected = self
            .records
            .iter()
            .filter(|record| record.speed < 1.0 && record.is_in(placement));
        affected.map(|record| record.speed).fold(1.0, f64::min)
    }

    /// Returns the GPUs that have been seen to be slow or to fail, the worst first.
    pub(super) fn suspects(&self) -> impl Iterator<Item = NodeGpus> {
        self.records
            .iter()
            .take_while(|record| record.severity() > 0.0)
            .map(|record| record.gpu)
    }

    pub(super) fn add_readings(&self, offer: &mut Offer, placement: &[NodeGpus]) {
        for record in self.records.iter().filter(|record| record.is_in(placement)) {
            offer.speed_factor = offer.speed_factor.min(record.observed_speed);
            offer.hazard += record.hazard;
        }
    }

    fn record_mut(&mut self, gpu: NodeGpus) -> &mut GpuRecord {
        let index = self
            .records
            .iter()
            .position(|record| record.gpu == gpu)
            .unwrap_or_else(|| {
                self.records.push(GpuRecord {
                    gpu,
                    speed: 1.0,
                    observed_speed: 1.0,
                    blamed_s: 0.0,
                    blame: 0.0,
                    hazard: 0.0,
                });
                self.records.len() - 1
            });
        &mut self.records[index]
    }
}

impl LeanCluster<'_> {
    pub(super) fn apply_gpu_events(&mut self) {
        while self.health.next_event_s(self.episode) <= self.now_s {
            let event = self.episode.gpu_events[self.health.applied_events];
            self.health.applied_events += 1;
            let gpu = NodeGpus {
                node: event.node,
                mask: 1 << event.gpu,
            };
            let record = self.health.record_mut(gpu);
            // In descending order, which stays valid while jobs are removed.
            let affected = Vec::from_iter(
                (0..self.running.len())
                    .rev()
                    .filter(|index| record.is_in(&self.running[*index].placement)),
            );
            match event.change {
                GpuChange::Speed(speed) => {
                    record.speed = speed;
                    for index in affected {
                        self.update_speed(index);
                    }
                }
                GpuChange::Failure => {
                    record.blamed_s = self.now_s;
                    record.blame = 1.0;
                    for index in affected {
                        self.requeue(index, StopCause::GpuFailure);
                    }
                    self.free.take(self.episode, &[gpu]);
                }
                GpuChange::Repair => self.free.release(self.episode, &[gpu]),
            }
        }
        if self.now_s >= self.health.next_reading_s && !self.config.hides_telemetry {
            self.read_gpus();
        }
    }

    fn read_gpus(&mut self) {
        self.health.next_reading_s = self.now_s + READ_INTERVAL_S;
        for record in &mut self.health.records {
            if !self.free.overlaps(record.gpu) {
                if record.speed < record.observed_speed {
                    record.blamed_s = self.now_s;
                    record.blame = record.blame.max(WARNING_WEIGHT);
                }
                record.observed_speed = record.speed;
            }
            let days = (self.now_s - record.blamed_s) / DAY_S;
            let hazards = FAULT_HAZARDS
                .iter()
                .map(|(hazard, half_life)| hazard * (-days / half_life).exp2());
            record.hazard = record.blame * hazards.sum::<f64>();
        }
        self.health
            .records
            .sort_by(|a, b| b.severity().total_cmp(&a.severity()));
    }
}

//! How fast an application runs on one GPU model: measured step times by placement and batch.
//!
//! Source: the profiles of the Sia artifact (Jayaram Subramanya et al., SOSP 2023), which extend those of Pollux (OSDI
//! 2021). Other configurations are interpolated.

use std::collections::BTreeMap;
use std::sync::Arc;

use berth_planner::goodput::LocalBatch;

#[derive(Clone, Copy, Debug, PartialEq)]
pub struct MeasuredStepTime {
    /// Duration of a step with one micro-batch, including synchronisation.
    pub step_s: f64,
    /// Duration of the synchronisation alone.
    pub synchronise_s: f64,
}

/// Step time as a piecewise linear function of a worker's micro-batch size.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct StepTimeCurve {
    /// `(micro-batch size, time)`, in ascending order of size.
    points: Vec<(f64, MeasuredStepTime)>,
}

/// How fast an application runs on one GPU model.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ThroughputProfile {
    /// The GPU model's name, as nodes report it.
    pub gpu_model: Arc<str>,
    pub gpus_per_node: u32,
    /// The most nodes with known speed. Wider placements are folded onto this many, unless it is 0.
    pub max_nodes: u32,
    /// Smallest micro-batch of a worker.
    pub min_local_batch: u32,
    /// Largest micro-batch of a worker, on any placement.
    pub max_local_batch: u32,
    /// Measured curves, keyed by the lexicographically smallest rotation of the GPU counts per node.
    pub placements: BTreeMap<Vec<u8>, Arc<StepTimeCurve>>,
    /// Measured or interpolated curves by `(nodes, GPUs)`, for placements missing from `placements`.
    pub by_size: BTreeMap<(u32, u32), Arc<StepTimeCurve>>,
    /// `(nodes, GPUs, largest measured micro-batch)`, for sizes beyond `placements`.
    pub max_batch_by_size: Vec<(u32, u32, u32)>,
    /// All measurements, as `(nodes, GPUs, micro-batch, time)`. The last one for a configuration wins.
    pub measured: Vec<(u32, u32, u32, MeasuredStepTime)>,
}

impl StepTimeCurve {
    /// Builds a curve from unordered points. The last one for a batch size wins.
    pub fn new(mut points: Vec<(u32, MeasuredStepTime)>) -> Self {
        points.sort_by_key(|&(samples, _)| samples);
        let mut curve = Self::default();
        for (samples, time) in points {
            let samples = f64::from(samples);
            match curve.points.last_mut() {
                Some((last_samples, last_time)) if *last_samples == samples => *last_time = time,
                _ => curve.points.push((samples, time)),
            }
        }
        curve
    }

    /// The smallest and largest micro-batch on the curve. `None` if it is empty.
    pub fn batch_range(&self) -> Option<(u32, u32)> {
        let &(smallest, _) = self.points.first()?;
        Some((smallest as u32, self.max_batch()?))
    }

    fn max_batch(&self) -> Option<u32> {
        self.points.last().map(|&(samples, _)| samples as u32)
    }

    /// The step time at this micro-batch size. `None` outside the curve's range.
    pub fn at(&self, samples: u32) -> Option<MeasuredStepTime> {
        let samples = f64::from(samples);
        let above = self.points.partition_point(|&(size, _)| size < samples);
        let (high_size, high) = *self.points.get(above)?;
        if high_size == samples {
            return Some(high);
        }
        let (low_size, low) = *self.points.get(above.checked_sub(1)?)?;
        Some(low.lerp(high, (samples - low_size) / (high_size - low_size)))
    }

    /// Interpolates linearly towards `other`, over the range that both curves cover.
    fn lerp(&self, other: &StepTimeCurve, fraction: f64) -> StepTimeCurve {
        let both = self.points.iter().chain(&other.points);
        let points = both.filter_map(|(samples, _)| {
            let samples = *samples as u32;
            let time = self.at(samples)?.lerp(other.at(samples)?, fraction);
            Some((samples, time))
        });
        StepTimeCurve::new(points.collect())
    }
}

impl MeasuredStepTime {
    /// Duration of an optimiser step. Accumulated micro-batches skip the synchronisation.
    pub(super) fn iteration_s(self, batch: LocalBatch) -> f64 {
        self.step_s + f64::from(batch.accumulated) * (self.step_s - self.synchronise_s)
    }

    fn lerp(self, other: MeasuredStepTime, fraction: f64) -> MeasuredStepTime {
        let mix = |a: f64, b: f64| a + (b - a) * fraction;
        MeasuredStepTime {
            step_s: mix(self.step_s, other.step_s),
            synchronise_s: mix(self.synchronise_s, other.synchronise_s),
        }
    }
}

impl ThroughputProfile {
    /// Normalises GPU counts per node: drops zeros, and folds them onto at most `max_nodes` nodes.
    pub fn folded(&self, placement: &[u32]) -> Vec<u8> {
        let clamp = |gpus: u32| u8::try_from(gpus).unwrap_or(u8::MAX);
        let used = placement.iter().copied().filter(|&gpus| gpus > 0);
        if self.max_nodes == 0 || used.clone().count() <= self.max_nodes as usize {
            return used.map(clamp).collect();
        }
        let gpus: u32 = used.sum();
        let per_node = gpus.div_ceil(self.max_nodes);
        (0..gpus.div_ceil(per_node))
            .map(|node| clamp(per_node.min(gpus - node * per_node)))
            .collect()
    }

    /// The curve of a placement; `None` if it is beyond everything that was measured.
    pub fn curve(&self, placement: &[u32]) -> Option<Arc<StepTimeCurve>> {
        let folded = self.folded(placement);
        if let Some(curve) = self.placements.get(&smallest_rotation(&folded)) {
            return Some(Arc::clone(curve));
        }
        self.curve_for_size(folded.len() as u32, total_gpus(&folded))
    }

    /// The curve for `gpus` on `nodes`. If it is unknown, interpolates over GPUs first and then over nodes.
    fn curve_for_size(&self, nodes: u32, gpus: u32) -> Option<Arc<StepTimeCurve>> {
        if let Some(curve) = self.interpolate_gpus(nodes, gpus) {
            return Some(curve);
        }
        let curve_on = |count: u32| Some((count, self.interpolate_gpus(count, gpus)?));
        let max_nodes = self.by_size.keys().map(|(nodes, _)| *nodes).max()?;
        let below = (1..nodes).rev().find_map(curve_on);
        let above = (nodes + 1..=max_nodes).find_map(curve_on);
        match (below, above) {
            (Some((low_nodes, low)), Some((high_nodes, high))) => {
                let fraction = f64::from(nodes - low_nodes) / f64::from(high_nodes - low_nodes);
                Some(Arc::new(low.lerp(&high, fraction)))
            }
            (lower, upper) => lower.or(upper).map(|(_, curve)| curve),
        }
    }

    fn interpolate_gpus(&self, nodes: u32, gpus: u32) -> Option<Arc<StepTimeCurve>> {
        if let Some(curve) = self.by_size.get(&(nodes, gpus)) {
            return Some(Arc::clone(curve));
        }
        let (&(_, low_gpus), low) = self.by_size.range((nodes, 0)..(nodes, gpus)).next_back()?;
        let (&(_, high_gpus), high) = self
            .by_size
            .range((nodes, gpus)..=(nodes, u32::MAX))
            .next()?;
        let fraction = f64::from(gpus - low_gpus) / f64::from(high_gpus - low_gpus);
        Some(Arc::new(low.lerp(high, fraction)))
    }

    /// Largest micro-batch on this placement.
    pub fn max_batch_on(&self, placement: &[u32]) -> Option<u32> {
        let folded = self.folded(placement);
        if let Some(curve) = self.placements.get(&smallest_rotation(&folded)) {
            return curve.max_batch();
        }
        // For an unmeasured placement, assume that a batch fits if it did on one at least as large.
        let min_nodes = folded.len() as u32;
        let min_gpus = total_gpus(&folded);
        self.max_batch_by_size
            .iter()
            .filter(|(nodes, gpus, _)| *nodes >= min_nodes && *gpus >= min_gpus)
            .map(|(.., samples)| *samples)
            .max()
            .or_else(|| self.curve(placement)?.max_batch())
    }

    /// The largest micro-batch measured on any placement of `workers` workers.
    pub fn max_batch_for_workers(&self, workers: u32) -> Option<u32> {
        self.placements
            .iter()
            .filter(|(placement, _)| total_gpus(placement) == workers)
            .filter_map(|(_, curve)| curve.max_batch())
            .max()
    }

    /// Samples per second of one GPU: the largest micro-batch over the longest step, as in Sia's bootstrap. 0 if
    /// unmeasured.
    pub fn single_gpu_throughput(&self) -> f64 {
        let Some(curve) = self.placements.get([1].as_slice()) else {
            return 0.0;
        };
        let max_batch = curve.max_batch().map_or(0.0, f64::from);
        let step_times = curve.points.iter().map(|(_, time)| time.step_s);
        let longest = step_times.fold(0.0, f64::max);
        if longest > 0.0 {
            max_batch / longest
        } else {
            0.0
        }
    }
}

fn total_gpus(placement: &[u8]) -> u32 {
    placement.iter().copied().map(u32::from).sum()
}

/// The canonical form of a placement: its lexicographically smallest rotation.
pub fn smallest_rotation(placement: &[u8]) -> Vec<u8> {
    let rotate = |by: usize| {
        let mut rotated = placement.to_vec();
        rotated.rotate_left(by);
        rotated
    };
    (0..placement.len()).map(rotate).min().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn time(step_s: f64) -> MeasuredStepTime {
        MeasuredStepTime {
            step_s,
            synchronise_s: step_s / 10.0,
        }
    }

    fn curve(factor: f64) -> Arc<StepTimeCurve> {
        Arc::new(StepTimeCurve::new(vec![
            (64, time(6.0 * factor)),
            (32, time(3.0 * factor)),
        ]))
    }

    fn profile() -> ThroughputProfile {
        ThroughputProfile {
            gpu_model: "t4".into(),
            gpus_per_node: 4,
            max_nodes: 16,
            min_local_batch: 32,
            max_local_batch: 64,
            placements: [(vec![1], curve(1.0)), (vec![1, 3], curve(2.0))].into(),
            by_size: [
                ((4, 16), curve(3.0)),
                ((6, 12), curve(4.0)),
                ((6, 20), curve(6.0)),
            ]
            .into(),
            max_batch_by_size: vec![(6, 12, 64), (6, 20, 48)],
            measured: Vec::new(),
        }
    }

    #[test]
    fn curve_interpolates_but_does_not_extrapolate() {
        let curve = curve(1.0);
        assert_eq!(curve.at(32), Some(time(3.0)));
        assert!((curve.at(48).unwrap().step_s - 4.5).abs() < 1e-12);
        assert_eq!((curve.at(31), curve.at(65)), (None, None));
        assert_eq!(curve.batch_range(), Some((32, 64)));
    }

    #[test]
    fn all_rotations_are_one_placement() {
        let profile = profile();
        assert_eq!(profile.curve(&[3, 0, 1]), profile.curve(&[1, 3]));
        assert_eq!(profile.max_batch_on(&[3, 1]), Some(64));
        assert_eq!(profile.max_batch_for_workers(4), Some(64));
        assert_eq!(profile.max_batch_for_workers(5), None);
    }

    #[test]
    fn unmeasured_placements_are_interpolated() {
        let profile = profile();
        // With 16 GPUs, the factor is 3 on four nodes and 5 (interpolated) on six, so it is 4 on five.
        let five_nodes = profile.curve(&[4, 3, 3, 3, 3]).unwrap();
        assert!((five_nodes.at(32).unwrap().step_s - 3.0 * 4.0).abs() < 1e-9);
        // Only the measurement with 20 GPUs on six nodes is at least this large.
        assert_eq!(profile.max_batch_on(&[4, 3, 3, 3, 3]), Some(48));
        // 120 GPUs are beyond all measurements.
        assert_eq!(profile.curve(&[4; 30]), None);
    }

    #[test]
    fn more_nodes_than_were_measured_are_folded() {
        let profile = ThroughputProfile {
            max_nodes: 2,
            ..profile()
        };
        assert_eq!(profile.folded(&[1, 1, 1, 0, 2]), [3, 2]);
        assert_eq!(profile.folded(&[4, 0, 4]), [4, 4]);
    }

    #[test]
    fn single_gpu_throughput_uses_largest_batch() {
        assert!((profile().single_gpu_throughput() - 64.0 / 6.0).abs() < 1e-12);
        assert_eq!(ThroughputProfile::default().single_gpu_throughput(), 0.0);
    }
}

//! Compares a GPU's clock under load with its peers': the other GPUs of its model, and of its job.
//!
//! For a compute-bound kernel, clock and runtime correlate at -0.94 (Sinha et al., "Not All GPUs Are Created Equal", SC
//! 2022). The maximum clock is a poor reference, since many models never sustain it under load.

use std::collections::BTreeMap;

use berth_types::{GpuDigest, NodeId};

/// Bits of NVML's clock throttle reasons: `SwPowerCap`; `SwThermalSlowdown` and `HwThermalSlowdown`; `HwSlowdown` and
/// `HwPowerBrakeSlowdown`.
pub(super) const POWER_CAP: u64 = 0x4;
pub(super) const THERMAL: u64 = 0x20 | 0x40;
pub(super) const HW_SLOWDOWN: u64 = 0x8 | 0x80;
/// Below this utilisation a low clock may only mean that the GPU has little to do.
const MIN_LOAD_PCT: u64 = 30;
/// Smaller differences are noise, or the steps in which clocks move.
const TOLERANCE: f64 = 0.05;
/// A heavy kernel alone can bring a healthy GPU to its power cap, and its clock to this share of other jobs' GPUs.
const HEAVY_KERNEL_RATIO: f64 = 0.75;
/// A GPU that is capped below this share of what others of its model have drawn has a lower power limit than they do.
const LOW_CAP_RATIO: f64 = 0.7;

/// Percent of the GPU's maximum clock.
type ClockPercent = u8;

/// The upper median of a model's clocks.
#[derive(Clone, Copy, Debug)]
pub(super) struct MedianClock {
    clock: ClockPercent,
    /// The number of GPUs behind the median.
    gpus: u32,
}

/// Returns the GPU's clock, or `None` if the GPU is idle or does not report it.
pub(super) fn under_load(digest: &GpuDigest) -> Option<ClockPercent> {
    let is_loaded = match digest.util_pct {
        Some(pct) => pct >= MIN_LOAD_PCT,
        // Without a utilisation reading, throttling is the only sign of load.
        None => is_throttled(digest),
    };
    let (mhz, max_mhz) = digest.sm_mhz.zip(digest.max_sm_mhz)?;
    if !is_loaded || mhz == 0 || max_mhz == 0 {
        return None;
    }
    Some((mhz.saturating_mul(100) / max_mhz).clamp(1, 100) as ClockPercent)
}

fn is_throttled(digest: &GpuDigest) -> bool {
    digest.throttle.unwrap_or(0) & (THERMAL | HW_SLOWDOWN) != 0
}

/// The latest clocks of all GPUs that had no thermal or hardware slowdown.
#[derive(Clone, Debug, Default)]
pub(super) struct PeerClocks {
    /// Each GPU's index into `models`, and its clock.
    latest: BTreeMap<(NodeId, u16), (usize, ClockPercent)>,
    models: Vec<ModelClocks>,
}

#[derive(Clone, Debug)]
struct ModelClocks {
    /// The model as nodes report it.
    name: String,
    /// The number of GPUs at each [`ClockPercent`].
    histogram: [u32; 101],
    max_power_mw: u64,
}

impl PeerClocks {
    fn index_of(&self, model: &str) -> Option<usize> {
        self.models.iter().position(|peers| peers.name == model)
    }

    pub(super) fn record(&mut self, node: NodeId, model: &str, digest: &GpuDigest) {
        let Some(clock) = under_load(digest) else {
            return;
        };
        let index = self.index_of(model).unwrap_or(self.models.len());
        if index == self.models.len() {
            self.models.push(ModelClocks {
                name: model.to_owned(),
                histogram: [0; 101],
                max_power_mw: 0,
            });
        }

        let peers = &mut self.models[index];
        peers.max_power_mw = peers.max_power_mw.max(digest.power_mw.unwrap_or(0));
        let previous = if is_throttled(digest) {
            self.latest.remove(&(node, digest.gpu))
        } else {
            peers.histogram[usize::from(clock)] += 1;
            self.latest.insert((node, digest.gpu), (index, clock))
        };
        if let Some((index, clock)) = previous {
            self.models[index].histogram[usize::from(clock)] -= 1;
        }
    }

    pub(super) fn remove_node(&mut self, node: NodeId) {
        let gpus = (node, 0)..=(node, u16::MAX);
        for (_, (index, clock)) in self.latest.extract_if(gpus, |_, _| true) {
            self.models[index].histogram[usize::from(clock)] -= 1;
        }
    }

    /// True if the GPU is at a power cap that is plausibly the same as its peers'.
    pub(super) fn is_at_normal_cap(&self, model: &str, digest: &GpuDigest) -> bool {
        let is_low = |power_mw: u64| {
            self.index_of(model).is_some_and(|index| {
                (power_mw as f64) < LOW_CAP_RATIO * self.models[index].max_power_mw as f64
            })
        };
        digest.throttle.unwrap_or(0) & POWER_CAP != 0 && !digest.power_mw.is_some_and(is_low)
    }

    pub(super) fn median(&self, model: &str) -> Option<MedianClock> {
        let histogram = &self.models[self.index_of(model)?].histogram;
        let total: u32 = histogram.iter().sum();
        let mut cumulative = 0;
        for (clock, &count) in histogram.iter().enumerate() {
            cumulative += count;
            if 2 * cumulative > total {
                return Some(MedianClock {
                    clock: clock as ClockPercent,
                    gpus: total,
                });
            }
        }
        None
    }
}

/// Returns the fraction of its speed that a GPU lacks, or `None` if unknown. `job_median` is the median clock of the
/// job's other GPUs on this node, which run the same kernels, and `median` that of the model. For `is_capped`, see
/// [`PeerClocks::is_at_normal_cap`].
pub(super) fn deficit(
    digest: &GpuDigest,
    median: Option<MedianClock>,
    job_median: Option<ClockPercent>,
    is_capped: bool,
) -> Option<f64> {
    let clock = f64::from(under_load(digest)?);
    // A throttled GPU is not part of the median. Any other GPU is, so it has a peer only if there are two.
    let model_reference = match median {
        None if is_throttled(digest) => Some(100.0),
        Some(median) if is_throttled(digest) => Some(f64::from(median.clock)),
        Some(median) if median.gpus >= 2 && is_capped => {
            Some(f64::from(median.clock) * HEAVY_KERNEL_RATIO)
        }
        Some(median) if median.gpus >= 2 => Some(f64::from(median.clock)),
        // Without peers, only a clock near the maximum is conclusive.
        _ => (clock >= 100.0 * (1.0 - TOLERANCE)).then_some(clock),
    };
    let reference = model_reference
        .into_iter()
        .chain(job_median.map(f64::from))
        .reduce(f64::max)?;
    let deficit = 1.0 - clock / reference;
    Some(if deficit > TOLERANCE { deficit } else { 0.0 })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn low_clock_counts_only_under_load_and_against_peers() {
        let [idle, clock_setting, sw_thermal] = [0x1, 0x2, 0x20];
        let peers = |clock, gpus| Some(MedianClock { clock, gpus });
        // Utilisation, clock, throttle reasons, the model's median, the job's median, and the deficit in percent.
        let cases = [
            // An idle GPU shows nothing.
            (0, 10, idle, peers(100, 9), None, None),
            // Thermal throttling counts even without peers.
            (97, 60, sw_thermal, None, None, Some(40)),
            // Other causes need peers.
            (97, 60, clock_setting, peers(100, 9), None, Some(40)),
            (97, 60, POWER_CAP, peers(60, 1), None, None),
            // A power cap may be due to a heavy kernel, unless the job's other GPUs are faster.
            (97, 80, POWER_CAP, peers(100, 9), None, Some(0)),
            (97, 80, POWER_CAP, peers(100, 9), Some(100), Some(20)),
            // A small difference is noise.
            (97, 70, 0, peers(72, 9), Some(71), Some(0)),
        ];
        for (util_pct, clock, throttle, median, job_median, expected) in cases {
            let digest = GpuDigest {
                util_pct: Some(util_pct),
                sm_mhz: Some(20 * clock),
                max_sm_mhz: Some(2_000),
                throttle: Some(throttle),
                ..GpuDigest::default()
            };
            let found = deficit(&digest, median, job_median, throttle == POWER_CAP)
                .map(|deficit| (100.0 * deficit).round() as u32);
            assert_eq!(found, expected, "{digest:?} {median:?} {job_median:?}");
        }
    }

    #[test]
    fn power_cap_far_below_peers_is_abnormal() {
        let capped = |watts: u64| GpuDigest {
            util_pct: Some(97),
            sm_mhz: Some(1_500),
            max_sm_mhz: Some(2_000),
            throttle: Some(POWER_CAP),
            power_mw: Some(1_000 * watts),
            ..GpuDigest::default()
        };
        let mut peers = PeerClocks::default();
        peers.record(NodeId(1), "v100", &capped(300));
        assert!(peers.is_at_normal_cap("v100", &capped(290)));
        assert!(!peers.is_at_normal_cap("v100", &capped(150)));
    }
}

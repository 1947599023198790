//! How fast a GPU's clock is under load, against its peers.
//!
//! For a compute-bound kernel, clock and runtime correlate at -0.94 (Sinha et al., "Not All GPUs Are Created Equal", SC 2022). The
//! highest clock is no reference, since many models never hold it under load.

use std::collections::BTreeMap;

use berth_types::{GpuDigest, NodeId};

/// NVML's reasons for a lower clock.
pub(super) const POWER_CAP: u64 = 0x4;
pub(super) const HEAT: u64 = 0x20 | 0x40;
pub(super) const HARDWARE: u64 = 0x8 | 0x80;
/// Below this utilisation a low clock may only mean that the GPU has little to do.
const LOADED_PCT: u64 = 30;
/// Smaller differences are noise, or the steps in which clocks move.
const TOLERANCE: f64 = 0.05;
/// A heavy kernel alone can bring a healthy GPU to its power cap, and its clock down to this share of other jobs' GPUs.
const HEAVY_KERNEL: f64 = 0.75;
/// A GPU that is capped at less than this share of what others of its model have drawn has a lower power limit than they do.
const LOW_CAP: f64 = 0.7;

/// Percent of the highest clock.
type Percent = u8;

/// The clock of a GPU under load; `None` if it is idle or does not say.
pub(super) fn under_load(digest: &GpuDigest) -> Option<Percent> {
    let is_loaded = match digest.util_pct {
        Some(pct) => pct >= LOADED_PCT,
        None => is_held_down(digest),
    };
    let (now, most) = digest
        .sm_mhz
        .zip(digest.max_sm_mhz)
        .filter(|(now, most)| is_loaded && *now > 0 && *most > 0)?;
    Some((now.saturating_mul(100) / most).clamp(1, 100) as Percent)
}

fn is_held_down(digest: &GpuDigest) -> bool {
    digest.throttle.unwrap_or(0) & (HEAT | HARDWARE) != 0
}

/// The latest clocks of all GPUs that were neither hot nor held down by hardware.
#[derive(Clone, Debug, Default)]
pub(super) struct Peers {
    latest: BTreeMap<(NodeId, u16), (usize, Percent)>,
    /// Models as nodes report them, with the number of GPUs at each clock.
    models: Vec<(String, [u32; 101])>,
    /// The highest power draw of each.
    most_mw: Vec<u64>,
}

impl Peers {
    pub(super) fn read(&mut self, node: NodeId, model: &str, digest: &GpuDigest) {
        let Some(clock) = under_load(digest) else {
            return;
        };
        let index = self
            .models
            .iter()
            .position(|(name, _)| name == model)
            .unwrap_or_else(|| {
                self.models.push((model.to_owned(), [0; 101]));
                self.most_mw.push(0);
                self.models.len() - 1
            });
        self.most_mw[index] = self.most_mw[index].max(digest.power_mw.unwrap_or(0));
        let before = match is_held_down(digest) {
            true => self.latest.remove(&(node, digest.gpu)),
            false => {
                self.models[index].1[usize::from(clock)] += 1;
                self.latest.insert((node, digest.gpu), (index, clock))
            }
        };
        if let Some((index, clock)) = before {
            self.models[index].1[usize::from(clock)] -= 1;
        }
    }

    pub(super) fn forget(&mut self, node: NodeId) {
        for (_, (index, clock)) in self
            .latest
            .extract_if((node, 0)..=(node, u16::MAX), |_, _| true)
        {
            self.models[index].1[usize::from(clock)] -= 1;
        }
    }

    /// True if a GPU is at its power cap, and that may be the same as its peers'.
    pub(super) fn has_usual_cap(&self, model: &str, digest: &GpuDigest) -> bool {
        let is_low = |power_mw: u64| {
            let index = self.models.iter().position(|(name, _)| name == model);
            index.is_some_and(|index| (power_mw as f64) < LOW_CAP * self.most_mw[index] as f64)
        };
        digest.throttle.unwrap_or(0) & POWER_CAP != 0 && !digest.power_mw.is_some_and(is_low)
    }

    /// The upper median of a model's clocks, and how many GPUs that rests on.
    pub(super) fn median(&self, model: &str) -> Option<(Percent, u32)> {
        let (_, counts) = self.models.iter().find(|(name, _)| name == model)?;
        let (all, mut below) = (counts.iter().sum::<u32>(), 0);
        let median = counts.iter().position(|count| {
            below += count;
            2 * below > all
        })?;
        Some((median as Percent, all))
    }
}

/// The share of its speed that a GPU lacks; `None` if nothing can be said. `in_job` is the median clock of the job's other GPUs on
/// this node, which run the same kernels, and `median` that of the model. For `is_capped`, see [`Peers::has_usual_cap`].
pub(super) fn deficit(
    digest: &GpuDigest,
    median: Option<(Percent, u32)>,
    in_job: Option<Percent>,
    is_capped: bool,
) -> Option<f64> {
    let clock = f64::from(under_load(digest)?);
    let of_model = match median {
        _ if is_held_down(digest) => Some(median.map_or(100.0, |(median, _)| f64::from(median))),
        Some((median, 2..)) => Some(f64::from(median) * if is_capped { HEAVY_KERNEL } else { 1.0 }),
        // It is its own only peer.
        _ => (clock >= 100.0 * (1.0 - TOLERANCE)).then_some(clock),
    };
    let reference = of_model
        .into_iter()
        .chain(in_job.map(f64::from))
        .reduce(f64::max)?;
    Some(
        Some(1.0 - clock / reference)
            .filter(|deficit| *deficit > TOLERANCE)
            .unwrap_or(0.0),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_low_clock_counts_only_under_load_and_against_peers() {
        let cases = [
            // Utilisation, clock, reasons, the model's median, the job's median, and the deficit in percent.
            (0, 10, 0x1, Some((100, 9)), None, None),
            (97, 60, 0x20, None, None, Some(40)),
            (97, 60, 0x2, Some((100, 9)), None, Some(40)),
            (97, 60, POWER_CAP, Some((60, 1)), None, None),
            (97, 80, POWER_CAP, Some((100, 9)), None, Some(0)),
            (97, 80, POWER_CAP, Some((100, 9)), Some(100), Some(20)),
            (97, 70, 0, Some((72, 9)), Some(71), Some(0)),
        ];
        for (util_pct, clock, throttle, median, in_job, expected) in cases {
            let digest = GpuDigest {
                util_pct: Some(util_pct),
                sm_mhz: Some(20 * clock),
                max_sm_mhz: Some(2_000),
                throttle: Some(throttle),
                ..GpuDigest::default()
            };
            let found = deficit(&digest, median, in_job, throttle == POWER_CAP)
                .map(|deficit| (100.0 * deficit).round() as u32);
            assert_eq!(found, expected, "{digest:?} {median:?} {in_job:?}");
        }
    }

    #[test]
    fn a_cap_far_below_the_draw_of_peers_is_no_heavy_kernel() {
        let capped = |watts: u64| GpuDigest {
            util_pct: Some(97),
            sm_mhz: Some(1_500),
            max_sm_mhz: Some(2_000),
            throttle: Some(POWER_CAP),
            power_mw: Some(1_000 * watts),
            ..GpuDigest::default()
        };
        let mut peers = Peers::default();
        peers.read(NodeId(1), "v100", &capped(300));
        assert_eq!(
            [290, 150].map(|watts| peers.has_usual_cap("v100", &capped(watts))),
            [true, false]
        );
    }
}

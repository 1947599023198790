//! The workload simulator's fault model: node failures and repairs, GPU slowdowns and failures, stragglers and
//! interference.
//!
//! Every node and every attempt has its own random streams. Two policies therefore meet the same faults at the same
//! times, and adding a job does not affect the others' faults.

use std::collections::BTreeMap;

use crate::rng::SimRng;

/// The faults to inject. The default has none.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct FaultConfig {
    /// The rates for nodes that are not in `by_node`.
    pub default: NodeFaultRates,
    /// Rates by node name.
    pub by_node: BTreeMap<String, NodeFaultRates>,
    pub stragglers: StragglerConfig,
    pub interference: GpuInterference,
    pub telemetry: TelemetryMode,
    /// Recorded outages by node name, as `(start, end)` in milliseconds. They replace the node's random failures, and
    /// may overlap.
    pub outages: BTreeMap<String, Vec<(u64, u64)>>,
}

/// How much GPU telemetry is simulated, and how the scheduler uses it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum TelemetryMode {
    /// Readings only when a slowdown begins or ends.
    #[default]
    SlowdownsOnly,
    /// Full readings every half hour, including the precursors of some failures. Trends are ignored.
    WithoutForecasts,
    /// Full readings, whose trends produce forecasts as on real masters.
    WithForecasts,
    /// Full readings, and every forecast and soft symptom counts as hard evidence, as with `health.quarantine_on`.
    Enforced,
}

/// One node's fault rates. Mean times are those of exponential distributions, and an interval of 0 disables the fault.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct NodeFaultRates {
    /// Mean time in service until the node fails, along with everything on it.
    pub fails_every_ms: u64,
    /// Mean time from a failure until the node can boot again.
    pub repair_ms: u64,
    /// Mean time until a healthy GPU's next slowdown.
    pub degrades_every_ms: u64,
    /// Mean duration of a slowdown.
    pub degraded_ms: u64,
    /// A GPU's speed during a slowdown, in thousandths of full speed.
    pub degraded_per_mille: u32,
    /// Mean time until a healthy GPU's next failure, which ends its tasks with an XID.
    pub gpu_fails_every_ms: u64,
    /// Mean time to repair a failed GPU.
    pub gpu_repair_ms: u64,
    /// If set, the node is absent at first and is requested at time 0.
    pub cold: bool,
    /// Fixed time from a granted request to being in service.
    pub boot_ms: u64,
    /// Probability that a request for the node is denied, for lack of quota or capacity.
    pub denied_per_mille: u32,
    /// Fixed back-off after a denial. At least 1.
    pub retry_ms: u64,
}

impl NodeFaultRates {
    /// Whether any failure or slowdown is enabled.
    pub fn has_any(&self) -> bool {
        self.fails_every_ms > 0 || self.gpu_fails_every_ms > 0 || self.degrades_every_ms > 0
    }
}

/// Attempts with a slow rank, which slows its whole gang.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StragglerConfig {
    /// Probability that an attempt has a straggler.
    pub per_mille: u32,
    /// The speed of such an attempt, in thousandths of full speed.
    pub speed_per_mille: u32,
}

/// How jobs on the same GPU slow each other down.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct GpuInterference {
    /// Speed factors by GPU model, as nodes report it.
    pub by_gpu: BTreeMap<String, ColocationSpeeds>,
    /// Speed factors for all other GPU models.
    pub other_gpus: ColocationSpeeds,
}

/// The speed factors of co-located jobs on one GPU model.
#[derive(Clone, Debug, PartialEq)]
pub struct ColocationSpeeds {
    /// The first family's speed factor beside the second. Factors for several neighbours multiply. A job's family is
    /// its `family` label, or else its name.
    pub by_pair: BTreeMap<(String, String), f64>,
    /// The factor for pairs that are not listed.
    pub default: f64,
}

impl Default for ColocationSpeeds {
    fn default() -> Self {
        Self {
            by_pair: BTreeMap::new(),
            default: 1.0,
        }
    }
}

impl GpuInterference {
    /// True if neighbours never matter.
    pub(super) fn is_off(&self) -> bool {
        let mut tables = self.by_gpu.values().chain([&self.other_gpus]);
        tables.all(|speeds| speeds.by_pair.is_empty() && speeds.default == 1.0)
    }

    /// The fraction of its speed that `family` keeps beside `neighbour`.
    pub(super) fn speed_factor(&self, gpu_model: &str, family: &str, neighbour: &str) -> f64 {
        let speeds = self.by_gpu.get(gpu_model).unwrap_or(&self.other_gpus);
        let pair = (family.to_owned(), neighbour.to_owned());
        *speeds.by_pair.get(&pair).unwrap_or(&speeds.default)
    }
}

impl FaultConfig {
    pub fn for_node(&self, node: &str) -> NodeFaultRates {
        *self.by_node.get(node).unwrap_or(&self.default)
    }

    /// True if the speed of jobs may change while they run, or differ between attempts.
    pub(super) fn affects_speed(&self) -> bool {
        let degrade = |node: &NodeFaultRates| node.degrades_every_ms > 0;
        degrade(&self.default)
            || self.by_node.values().any(degrade)
            || self.stragglers.per_mille > 0
            || !self.interference.is_off()
    }

    /// An attempt's speed factor due to a straggler, or 1 if it has none.
    pub(super) fn straggler_factor(&self, seed: u64, job: usize, attempt: u32) -> f64 {
        let stragglers = &self.stragglers;
        if stragglers.per_mille == 0 {
            return 1.0;
        }
        // The job selects the stream and the attempt varies the seed, so repeated calls agree.
        let mut rng = SimRng::new(
            seed ^ u64::from(attempt).rotate_left(32),
            stream_id(FaultStream::Straggler, job),
        );
        if rng.chance(stragglers.per_mille) {
            f64::from(stragglers.speed_per_mille) / 1_000.0
        } else {
            1.0
        }
    }
}

/// Each value forms the upper bits of a random stream's id.
#[derive(Clone, Copy, Debug)]
enum FaultStream {
    Lifecycle = 0x10,
    Slowdown = 0x11,
    Straggler = 0x12,
    Pool = 0x13,
    GpuFailure = 0x14,
}

/// The random stream that decides whether a pool's node requests are granted.
pub(super) fn pool_rng(seed: u64, pool: usize) -> SimRng {
    SimRng::new(seed, stream_id(FaultStream::Pool, pool))
}

fn stream_id(kind: FaultStream, index: usize) -> u64 {
    ((kind as u64) << 40) | index as u64
}

/// Draws the times of one node's faults.
#[derive(Clone, Debug)]
pub struct NodeFaultSchedule {
    pub(super) faults: NodeFaultRates,
    lifecycle_rng: SimRng,
    slowdown_rng: SimRng,
    gpu_failure_rng: SimRng,
    /// Recorded `(start, end)` outages that have not begun, latest first. `None` if failures are drawn instead.
    recorded: Option<Vec<(u64, u64)>>,
}

impl NodeFaultSchedule {
    pub fn new(faults: NodeFaultRates, seed: u64, node: usize) -> Self {
        Self {
            faults,
            lifecycle_rng: SimRng::new(seed, stream_id(FaultStream::Lifecycle, node)),
            slowdown_rng: SimRng::new(seed, stream_id(FaultStream::Slowdown, node)),
            gpu_failure_rng: SimRng::new(seed, stream_id(FaultStream::GpuFailure, node)),
            recorded: None,
        }
    }

    /// Replays `outages`, if given, instead of drawing node failures.
    pub(super) fn with_outages(mut self, outages: Option<&Vec<(u64, u64)>>) -> Self {
        self.recorded = outages.cloned();
        if let Some(recorded) = &mut self.recorded {
            recorded.sort_unstable_by(|a, b| b.cmp(a));
        }
        self
    }

    /// Time until the node's next failure. `None` if there is none.
    pub(super) fn fails_in_ms(&mut self, now_ms: u64) -> Option<u64> {
        if let Some(outages) = &mut self.recorded {
            // Discard the outages that are already over.
            while outages.pop_if(|(_, until_ms)| *until_ms < now_ms).is_some() {}
            return outages
                .last()
                .map(|(from_ms, _)| from_ms.saturating_sub(now_ms).max(1));
        }
        let mean_ms = self.faults.fails_every_ms;
        (mean_ms > 0).then(|| exponential(&mut self.lifecycle_rng, mean_ms).max(1))
    }

    /// Time until the node is in service, if it is requested after `pause_ms`.
    pub(super) fn boots_in_ms(&mut self, pause_ms: u64) -> u64 {
        let mut in_ms = pause_ms;
        // Cap the probability, so that the node is granted eventually.
        let denied = self.faults.denied_per_mille.min(999);
        while self.lifecycle_rng.chance(denied) {
            in_ms += self.faults.retry_ms.max(1);
        }
        in_ms + self.faults.boot_ms
    }

    /// The time to repair a node that fails at `now_ms`. Consumes the recorded outages that this covers.
    pub(super) fn repair_ms(&mut self, now_ms: u64) -> u64 {
        if let Some(outages) = &mut self.recorded {
            // Overlapping outages merge into one.
            let mut back_ms = now_ms + 1;
            while let Some((_, until_ms)) = outages.pop_if(|(from_ms, _)| *from_ms <= back_ms) {
                back_ms = back_ms.max(until_ms);
            }
            return back_ms - now_ms;
        }
        exponential(&mut self.lifecycle_rng, self.faults.repair_ms).max(1)
    }

    /// The delay and duration of a GPU's next slowdown. `None` if slowdowns are disabled.
    pub fn next_slowdown(&mut self) -> Option<(u64, u64)> {
        let faults = &self.faults;
        let rng = &mut self.slowdown_rng;
        draw_episode(rng, faults.degrades_every_ms, faults.degraded_ms)
    }

    /// The delay and duration of a GPU's next failure. `None` if GPU failures are disabled.
    pub fn next_gpu_failure(&mut self) -> Option<(u64, u64)> {
        let faults = &self.faults;
        let rng = &mut self.gpu_failure_rng;
        draw_episode(rng, faults.gpu_fails_every_ms, faults.gpu_repair_ms)
    }
}

/// Draws a delay and a duration with these means. `None` if `every_ms` is 0.
fn draw_episode(rng: &mut SimRng, every_ms: u64, duration_ms: u64) -> Option<(u64, u64)> {
    if every_ms == 0 {
        return None;
    }
    let in_ms = exponential(rng, every_ms).max(1);
    Some((in_ms, exponential(rng, duration_ms).max(1)))
}

/// An exponential time with this mean, by comparing uniform numbers alone, so that it is the same on every machine
/// (von Neumann, "Various techniques used in connection with random digits", 1951).
fn exponential(rng: &mut SimRng, mean_ms: u64) -> u64 {
    let mut whole = 0u64;
    loop {
        let first = rng.bits();
        let mut last = first;
        let mut run_length = 1;
        loop {
            let next = rng.bits();
            if next >= last {
                break;
            }
            last = next;
            run_length += 1;
        }
        // A descending run from `x` has odd length with probability e^-x, so this accepts `first` with that density.
        if run_length % 2 == 1 {
            let fraction = (u128::from(first) * u128::from(mean_ms)) >> 64;
            let fraction = u64::try_from(fraction).unwrap_or(u64::MAX);
            return whole.saturating_mul(mean_ms).saturating_add(fraction);
        }
        whole += 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exponential_has_expected_mean_and_tail() {
        let mut rng = SimRng::new(5, 1);
        let samples: Vec<u64> = (0..20_000).map(|_| exponential(&mut rng, 10_000)).collect();
        let mean = samples.iter().sum::<u64>() / samples.len() as u64;
        assert!((9_800..10_200).contains(&mean), "mean {mean}");
        // A share of e^-3 lies beyond three means.
        let beyond = samples.iter().filter(|&&ms| ms > 30_000).count();
        assert!(
            (900..1_100).contains(&beyond),
            "{beyond} of 20000 beyond 3 means, expected 996"
        );
    }

    #[test]
    fn denied_node_boots_after_retries() {
        let faults = NodeFaultRates {
            boot_ms: 100,
            denied_per_mille: 500,
            retry_ms: 10,
            ..NodeFaultRates::default()
        };
        let boots: Vec<u64> = (0..200)
            .map(|node| NodeFaultSchedule::new(faults, 3, node).boots_in_ms(7))
            .collect();
        // The pause (7) and the boot (100), plus 10 for each denial. About half of the nodes are never denied.
        assert!(boots.iter().all(|ms| *ms >= 107 && (ms - 107) % 10 == 0));
        let at_once = boots.iter().filter(|&&ms| ms == 107).count();
        assert!((70..130).contains(&at_once), "{at_once} of 200");
    }
}

//! A telemetry model in which GPUs degrade steadily until they fail. Forecasts are fitted to it.

use super::{
    ErrorCounters, FULL_MHZ, GpuDefect, GpuTruth, HOUR_MS, READ_INTERVAL_MS, SimGpuGauges,
    SimReadings, TelemetryModel, XID_CONTAINED_ECC, XID_NVLINK, YEAR_HOURS,
};
use crate::math::{poisson, uniform};
use crate::rng::SimRng;

/// The low bits of the stream id hold the node's index.
const RNG_STREAM: u64 = 0x30 << 40;
/// Probability that a failure has no precursors.
const SUDDEN_PER_MILLE: u32 = 400;
/// Range of the time from the first symptom to the failure, in hours.
const MIN_LEAD_H: f64 = 6.0;
const MAX_LEAD_H: f64 = 96.0;
/// Probability that a GPU has a harmless weak memory cell, and that cell's errors per hour.
const WEAK_PER_MILLE: u32 = 30;
const WEAK_ERRORS: f64 = 5.0;
/// Rate of harmless error bursts per GPU, and the mean number of errors in one.
const BURSTS_PER_HOUR: f64 = 2.0 / YEAR_HOURS;
const BURST_ERRORS: f64 = 2_000.0;
/// Maximum temperature difference between positions in a chassis.
const MAX_SLOT_OFFSET_C: f64 = 6.0;
/// Rate, per GPU, of defects that progress part of the way to a failure and then clear.
const TRANSIENTS_PER_HOUR: f64 = 0.2 / YEAR_HOURS;
/// Warm spells of a whole node: their probability per reading, length in readings, and temperature rise.
const WARM_PER_MILLE: u32 = 3;
const MIN_WARM_READINGS: u64 = 4;
const MAX_WARM_READINGS: u64 = 24;
const WARM_C: f64 = 9.0;
/// Errors per hour at severity 1, just before the failure.
const PEAK_ECC_RATE: f64 = 600.0;
const PEAK_REMAP_RATE: f64 = 0.3;
const PEAK_NVLINK_RATE: f64 = 200_000.0;
const PEAK_REPLAY_RATE: f64 = 5_000.0;
/// Also at severity 1: XIDs per reading, and the rise in temperature and in the driver's response time.
const PEAK_XIDS: f64 = 0.05;
const PEAK_HEAT_C: f64 = 25.0;
const PEAK_POLL_MS: f64 = 500.0;
/// An idle GPU's temperature, and the rise under load.
const IDLE_C: f64 = 34.0;
const LOAD_C: f64 = 30.0;

/// Generates gradually degrading telemetry for one node's GPUs.
#[derive(Debug)]
pub(in crate::workload_sim) struct GradualDegradation {
    rng: SimRng,
    gpus: Vec<GradualGpu>,
    /// Readings left in the current warm spell.
    warm_readings: u64,
}

#[derive(Debug)]
struct GradualGpu {
    counters: ErrorCounters,
    is_weak: bool,
    slot_offset_c: f64,
    fails_ms: Option<u64>,
    episode: Option<DefectEpisode>,
}

/// A defect that worsens until `until_ms`, when the GPU fails or recovers.
#[derive(Clone, Copy, Debug)]
struct DefectEpisode {
    defect: GpuDefect,
    since_ms: u64,
    until_ms: u64,
    /// 1 if the episode ends in a failure, and less otherwise.
    peak_severity: f64,
}

impl GradualDegradation {
    pub(in crate::workload_sim) fn new(seed: u64, node: u64, gpus: usize) -> Self {
        let mut rng = SimRng::new(seed, RNG_STREAM | node);
        let gpus = (0..gpus).map(|_| GradualGpu {
            counters: ErrorCounters::default(),
            is_weak: rng.chance(WEAK_PER_MILLE),
            slot_offset_c: MAX_SLOT_OFFSET_C * uniform(&mut rng),
            fails_ms: None,
            episode: None,
        });
        let gpus = gpus.collect();
        Self {
            rng,
            gpus,
            warm_readings: 0,
        }
    }
}

impl TelemetryModel for GradualDegradation {
    fn read(&mut self, now_ms: u64, truths: &[GpuTruth]) -> SimReadings {
        let rng = &mut self.rng;
        if self.warm_readings > 0 {
            self.warm_readings -= 1;
        } else if rng.chance(WARM_PER_MILLE) {
            self.warm_readings = rng.between(MIN_WARM_READINGS, MAX_WARM_READINGS);
        }
        let warm_c = if self.warm_readings > 0 { WARM_C } else { 0.0 };
        let mut readings = SimReadings::default();
        for ((gpu, truth), index) in self.gpus.iter_mut().zip(truths).zip(0..) {
            gpu.update_episode(rng, now_ms, truth);
            let gauges = gpu.advance(rng, now_ms, truth, warm_c);
            let severity = gpu.severity_at(now_ms);
            for (defect, xid) in [
                (GpuDefect::Memory, XID_CONTAINED_ECC),
                (GpuDefect::Link, XID_NVLINK),
            ] {
                let count = poisson(rng, PEAK_XIDS * severity(defect));
                readings.xids.extend((0..count).map(|_| (index, xid)));
            }
            let digest = gpu
                .counters
                .digest(index, now_ms, truth.job.is_some(), gauges);
            readings.digests.push(digest);
        }
        readings
    }
}

impl GradualGpu {
    /// Starts new defect episodes. A changed failure time means that the GPU was replaced or repaired.
    fn update_episode(&mut self, rng: &mut SimRng, now_ms: u64, truth: &GpuTruth) {
        let hours = |hours: f64| (hours * HOUR_MS) as u64;
        let lead_ms =
            |rng: &mut SimRng| hours(MIN_LEAD_H + uniform(rng) * (MAX_LEAD_H - MIN_LEAD_H));
        if truth.fails_ms != self.fails_ms {
            self.fails_ms = truth.fails_ms;
            self.counters = ErrorCounters::default();
            self.episode = None;
            if let Some(until_ms) = truth.fails_ms
                && !rng.chance(SUDDEN_PER_MILLE)
            {
                self.episode = Some(DefectEpisode {
                    defect: GpuDefect::draw(rng),
                    since_ms: until_ms.saturating_sub(lead_ms(rng)),
                    until_ms,
                    peak_severity: 1.0,
                });
            }
        }
        let is_over = self.episode.is_none_or(|episode| now_ms > episode.until_ms);
        if is_over && uniform(rng) < TRANSIENTS_PER_HOUR * READ_INTERVAL_MS as f64 / HOUR_MS {
            // A transient defect is shorter and milder than a fatal one.
            self.episode = Some(DefectEpisode {
                defect: GpuDefect::draw(rng),
                since_ms: now_ms,
                until_ms: now_ms + lead_ms(rng) / 4,
                peak_severity: 0.5 * uniform(rng),
            });
        }
    }

    /// Each defect's severity, from 0 at its onset to 1 at the failure.
    fn severity_at(&self, now_ms: u64) -> impl Fn(GpuDefect) -> f64 + use<> {
        let episode = self.episode.filter(|episode| now_ms <= episode.until_ms);
        move |defect| match episode {
            Some(episode) if episode.defect == defect => {
                let span_ms = (episode.until_ms - episode.since_ms).max(1) as f64;
                let progress = now_ms.saturating_sub(episode.since_ms) as f64 / span_ms;
                episode.peak_severity * progress * progress
            }
            _ => 0.0,
        }
    }

    /// Adds one interval's errors to the counters, and returns the gauges.
    fn advance(
        &mut self,
        rng: &mut SimRng,
        now_ms: u64,
        truth: &GpuTruth,
        warm_c: f64,
    ) -> SimGpuGauges {
        let hours = READ_INTERVAL_MS as f64 / HOUR_MS;
        let severity = self.severity_at(now_ms);
        let weak = if self.is_weak { WEAK_ERRORS } else { 0.0 };
        let counters = &mut self.counters;
        let ecc_rate = weak + PEAK_ECC_RATE * severity(GpuDefect::Memory);
        counters.ecc_corrected += poisson(rng, hours * ecc_rate);
        counters.remapped_rows +=
            poisson(rng, hours * PEAK_REMAP_RATE * severity(GpuDefect::Memory));
        counters.nvlink_errors +=
            poisson(rng, hours * PEAK_NVLINK_RATE * severity(GpuDefect::Link));
        let is_busy = truth.job.is_some();
        let baseline = if is_busy { 0.5 } else { 0.0 };
        let replay_rate = baseline + PEAK_REPLAY_RATE * severity(GpuDefect::Bus);
        counters.pcie_replays += poisson(rng, hours * replay_rate);
        if uniform(rng) < hours * BURSTS_PER_HOUR {
            counters.ecc_corrected += poisson(rng, BURST_ERRORS);
        }

        let load_c = if is_busy {
            LOAD_C + self.slot_offset_c
        } else {
            0.0
        };
        let noise = 2.0 * uniform(rng) - 1.0;
        let jitter = 1.0 + 0.02 * (uniform(rng) - 0.5);
        SimGpuGauges {
            temp_c: IDLE_C + load_c + warm_c + noise + PEAK_HEAT_C * severity(GpuDefect::Heat),
            mhz: FULL_MHZ * truth.speed * jitter,
            poll_ms: 4.0 + noise + PEAK_POLL_MS * severity(GpuDefect::Firmware),
        }
    }
}

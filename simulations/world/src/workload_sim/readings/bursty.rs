//! A telemetry model in which failing GPUs have ever more frequent bursts of errors, and healthy ones have bursts too.
//! It is held out for evaluating forecasts: nothing is fitted to it.

use std::ops::Range;

use super::{
    ErrorCounters, FULL_MHZ, GpuDefect, GpuTruth, HOUR_MS, READ_INTERVAL_MS, SimGpuGauges,
    SimReadings, TelemetryModel, XID_CONTAINED_ECC, XID_NVLINK, YEAR_HOURS,
};
use crate::math::{exp, exponential, ln, normal, uniform};
use crate::rng::SimRng;

/// The low bits of the stream id hold the node's index.
const RNG_STREAM: u64 = 0x31 << 40;
/// Probability that a failure has no precursors.
const SUDDEN_PER_MILLE: u32 = 500;
/// Probability that a degrading GPU has two defects.
const SECOND_DEFECT_PER_MILLE: u32 = 200;
/// Range of the time from the first symptom to the failure, in hours.
const MIN_LEAD_H: f64 = 2.0;
const MAX_LEAD_H: f64 = 336.0;
/// Mean hours between bursts at a defect's onset, and just before the failure.
const ONSET_QUIET_H: f64 = 12.0;
const FINAL_QUIET_H: f64 = 1.0;
/// Rate of defects that clear by themselves, per GPU.
const TRANSIENTS_PER_HOUR: f64 = 0.2 / YEAR_HOURS;
/// Mean duration of a transient defect, in hours.
const TRANSIENT_H: f64 = 6.0;
/// Probability that a GPU has permanent but harmless memory errors.
const WEAK_PER_MILLE: u32 = 50;
/// Probability that a GPU has a noisy but harmless PCIe riser.
const NOISY_PER_MILLE: u32 = 50;
/// Probability that a new job starts with a burst of corrected errors.
const JOB_BURST_PER_MILLE: u32 = 2;
/// The median number of errors in such a burst.
const JOB_BURST_ERRORS: f64 = 1_000.0;
/// Mean hours between driver reloads.
const DRIVER_RELOAD_H: f64 = 1_440.0;
/// Mean error counts in a burst of severity 1.
const BURST_ECC_ERRORS: f64 = 150.0;
const BURST_REMAPPED_ROWS: f64 = 0.3;
const BURST_NVLINK_ERRORS: f64 = 60_000.0;
const BURST_PCIE_REPLAYS: f64 = 2_000.0;
const BURST_XIDS: f64 = 0.05;
/// The rise in temperature and in the driver's response time, in a burst of severity 1.
const BURST_HEAT_C: f64 = 12.0;
const BURST_POLL_MS: f64 = 300.0;
/// An idle GPU's temperature, and the rise under load.
const IDLE_C: f64 = 36.0;
const LOAD_C: f64 = 28.0;

/// Generates bursty telemetry for one node's GPUs.
#[derive(Debug)]
pub(in crate::workload_sim) struct BurstyDegradation {
    rng: SimRng,
    gpus: Vec<BurstyGpu>,
}

#[derive(Debug, Default)]
struct BurstyGpu {
    counters: ErrorCounters,
    /// Harmless corrected memory errors per hour.
    benign_ecc_rate: f64,
    /// Harmless PCIe replays per hour under load.
    benign_replay_rate: f64,
    /// Extra temperature due to the GPU's position in the chassis.
    slot_offset_c: f64,
    /// The job and the failure time at the previous reading, for detecting changes.
    job: Option<u64>,
    fails_ms: Option<u64>,
    defects: Vec<GpuDefect>,
    /// When the defects begin and end.
    defect_span_ms: Range<u64>,
    next_burst_ms: u64,
}

impl BurstyDegradation {
    pub(in crate::workload_sim) fn new(seed: u64, node: u64, gpus: usize) -> Self {
        let mut rng = SimRng::new(seed, RNG_STREAM | node);
        let gpus = (0..gpus)
            .map(|slot| BurstyGpu::new(&mut rng, slot))
            .collect();
        Self { rng, gpus }
    }
}

impl TelemetryModel for BurstyDegradation {
    fn read(&mut self, now_ms: u64, truths: &[GpuTruth]) -> SimReadings {
        let mut readings = SimReadings::default();
        for ((gpu, truth), index) in self.gpus.iter_mut().zip(truths).zip(0..) {
            gpu.update_defects(&mut self.rng, truth, now_ms);
            let (gauges, xid) = gpu.advance(&mut self.rng, now_ms, truth);
            if let Some(xid) = xid {
                readings.xids.push((index, xid));
            }
            let digest = gpu
                .counters
                .digest(index, now_ms, truth.job.is_some(), gauges);
            readings.digests.push(digest);
        }
        readings
    }
}

impl BurstyGpu {
    fn new(rng: &mut SimRng, slot: usize) -> Self {
        let mut gpu = Self {
            // Air that has passed other GPUs is warmer.
            slot_offset_c: 1.2 * slot as f64,
            ..Self::default()
        };
        if rng.chance(WEAK_PER_MILLE) {
            // Log-uniform from 2 to 50.
            gpu.benign_ecc_rate = 2.0 * exp(uniform(rng) * ln(25.0));
        }
        if rng.chance(NOISY_PER_MILLE) {
            gpu.benign_replay_rate = 20.0;
        }
        gpu
    }

    /// Starts and ends defects. A changed failure time means that the GPU was replaced or repaired.
    fn update_defects(&mut self, rng: &mut SimRng, truth: &GpuTruth, now_ms: u64) {
        if truth.fails_ms != self.fails_ms {
            self.fails_ms = truth.fails_ms;
            self.counters = ErrorCounters::default();
            self.defects.clear();
            if let Some(fails_ms) = truth.fails_ms
                && !rng.chance(SUDDEN_PER_MILLE)
            {
                let lead_h = MIN_LEAD_H * exp(uniform(rng) * ln(MAX_LEAD_H / MIN_LEAD_H));
                let since_ms = fails_ms.saturating_sub((lead_h * HOUR_MS) as u64);
                self.add_defects(rng, since_ms..fails_ms);
            }
        }
        let is_healthy = self.defects.is_empty();
        if is_healthy && uniform(rng) < TRANSIENTS_PER_HOUR * READ_INTERVAL_MS as f64 / HOUR_MS {
            let heals_ms = now_ms + (TRANSIENT_H * exponential(rng) * HOUR_MS) as u64;
            self.add_defects(rng, now_ms..heals_ms);
        }
        if now_ms >= self.defect_span_ms.end {
            self.defects.clear();
        }
    }

    fn add_defects(&mut self, rng: &mut SimRng, span_ms: Range<u64>) {
        self.defects = vec![GpuDefect::draw(rng)];
        if rng.chance(SECOND_DEFECT_PER_MILLE) {
            self.defects.push(GpuDefect::draw(rng));
        }
        self.next_burst_ms = span_ms.start;
        self.defect_span_ms = span_ms;
    }

    /// The severity of this reading's interval: 0 between bursts, and heavy-tailed during one.
    fn draw_severity(&mut self, rng: &mut SimRng, now_ms: u64) -> f64 {
        if self.defects.is_empty() || now_ms < self.next_burst_ms {
            return 0.0;
        }
        let Range { start, end } = self.defect_span_ms;
        let span_ms = end.saturating_sub(start).max(1) as f64;
        let progress = now_ms.saturating_sub(start) as f64 / span_ms;
        let quiet_h = ONSET_QUIET_H + progress * (FINAL_QUIET_H - ONSET_QUIET_H);
        self.next_burst_ms = now_ms + (quiet_h * exponential(rng) * HOUR_MS) as u64;
        exp(normal(rng))
    }

    /// Simulates one reading's interval. Returns the gauges and any XID raised.
    fn advance(
        &mut self,
        rng: &mut SimRng,
        now_ms: u64,
        truth: &GpuTruth,
    ) -> (SimGpuGauges, Option<u32>) {
        let hours = READ_INTERVAL_MS as f64 / HOUR_MS;
        let severity = self.draw_severity(rng, now_ms);
        let has = |defect: GpuDefect| self.defects.contains(&defect);
        let level = |defect| if has(defect) { severity } else { 0.0 };
        let if_busy = |value: f64| if truth.job.is_some() { value } else { 0.0 };
        // Stochastic rounding preserves means below 1.
        let dither = uniform(rng);
        let round = |mean: f64| (mean + dither) as u64;

        let counters = &mut self.counters;
        if uniform(rng) * DRIVER_RELOAD_H < hours {
            // A driver reload resets the counters, except for remapped rows, which the GPU stores.
            *counters = ErrorCounters {
                remapped_rows: counters.remapped_rows,
                ..ErrorCounters::default()
            };
        }
        counters.ecc_corrected +=
            round(hours * self.benign_ecc_rate + BURST_ECC_ERRORS * level(GpuDefect::Memory));
        counters.remapped_rows += round(BURST_REMAPPED_ROWS * level(GpuDefect::Memory));
        counters.nvlink_errors += round(BURST_NVLINK_ERRORS * level(GpuDefect::Link));
        let benign_replays = hours * if_busy(self.benign_replay_rate);
        counters.pcie_replays += round(benign_replays + BURST_PCIE_REPLAYS * level(GpuDefect::Bus));
        let is_new_job = truth.job.is_some() && truth.job != self.job;
        self.job = truth.job;
        if is_new_job && rng.chance(JOB_BURST_PER_MILLE) {
            counters.ecc_corrected += round(JOB_BURST_ERRORS * exp(normal(rng)));
        }

        let raises_xid = uniform(rng) < BURST_XIDS * severity;
        let xid = if raises_xid && has(GpuDefect::Memory) {
            Some(XID_CONTAINED_ECC)
        } else if raises_xid && has(GpuDefect::Link) {
            Some(XID_NVLINK)
        } else {
            None
        };

        let load_c = if_busy(LOAD_C + self.slot_offset_c);
        // The data centre is warmest at 15:00.
        let hour = (now_ms as f64 / HOUR_MS) % 24.0;
        let ambient_c = 3.0 - 0.5 * (hour - 15.0).abs();
        let gauges = SimGpuGauges {
            temp_c: IDLE_C
                + load_c
                + ambient_c
                + normal(rng)
                + BURST_HEAT_C * level(GpuDefect::Heat),
            mhz: FULL_MHZ * truth.speed * (1.0 + 0.015 * normal(rng)),
            poll_ms: 3.0 * exp(0.3 * normal(rng)) + BURST_POLL_MS * level(GpuDefect::Firmware),
        };
        (gauges, xid)
    }
}

//! A telemetry model in which failing GPUs have ever more frequent bursts of errors, and healthy ones have bursts too.
//! It is held out for evaluating forecasts: nothing is fitted to it.

use super::{
    ErrorCounters, FULL_MHZ, GpuDefect, GpuTruth, HOUR_MS, READ_INTERVAL_MS, SimGpuGauges,
    SimReadings, TelemetryModel, XID_CONTAINED_ECC, XID_NVLINK,
};
use crate::math::{exp, exponential, ln, normal, uniform};
use crate::rng::SimRng;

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
const TRANSIENTS_PER_HOUR: f64 = 0.2 / 8_766.0;
/// Mean duration of a transient defect, in hours.
const TRANSIENT_H: f64 = 6.0;
/// Probability that a GPU has permanent but harmless memory errors.
const WEAK_PER_MILLE: u32 = 50;
/// Probability that a GPU has a noisy but harmless PCIe riser.
const NOISY_PER_MILLE: u32 = 50;
/// Probability that a new job starts with a burst of corrected errors.
const BURST_PER_MILLE: u32 = 2;
/// Mean hours between driver reloads.
const DRIVER_RELOAD_H: f64 = 1_440.0;

/// Generates bursty telemetry for one node's GPUs.
#[derive(Debug)]
pub(in crate::workload_sim) struct BurstyDegradation {
    rng: SimRng,
    gpus: Vec<BurstyGpu>,
}

#[derive(Debug)]
struct BurstyGpu {
    counters: ErrorCounters,
    /// Harmless corrected memory errors per hour.
    benign_ecc_rate: f64,
    /// Harmless PCIe replays per hour under load.
    benign_replay_rate: f64,
    /// Extra temperature due to the GPU's position in the chassis.
    slot_offset_c: f64,
    job: Option<u64>,
    fails_ms: Option<u64>,
    defects: Vec<GpuDefect>,
    /// When the defects begin and end.
    defect_span_ms: (u64, u64),
    next_burst_ms: u64,
}

impl BurstyDegradation {
    pub(in crate::workload_sim) fn new(seed: u64, node: u64, gpus: usize) -> Self {
        let mut rng = SimRng::new(seed, 0x31 << 40 | node);
        let gpus = (0..gpus).map(|slot| {
            // Air that has passed other GPUs is warmer.
            let slot_offset_c = 1.2 * slot as f64;
            let log_uniform = |rng: &mut SimRng| 2.0 * exp(uniform(rng) * ln(25.0));
            BurstyGpu {
                counters: ErrorCounters::default(),
                benign_ecc_rate: if rng.chance(WEAK_PER_MILLE) {
                    log_uniform(&mut rng)
                } else {
                    0.0
                },
                benign_replay_rate: if rng.chance(NOISY_PER_MILLE) {
                    20.0
                } else {
                    0.0
                },
                slot_offset_c,
                job: None,
                fails_ms: None,
                defects: Vec::new(),
                defect_span_ms: (0, 0),
                next_burst_ms: 0,
            }
        });
        let gpus = gpus.collect();
        Self { rng, gpus }
    }
}

impl TelemetryModel for BurstyDegradation {
    fn read(&mut self, now_ms: u64, truths: &[GpuTruth]) -> SimReadings {
        let mut readings = SimReadings::default();
        for ((gpu, truth), index) in self.gpus.iter_mut().zip(truths).zip(0..) {
            gpu.update_defects(&mut self.rng, truth, now_ms);
            let (gauges, xid) = gpu.advance(&mut self.rng, now_ms, truth);
            readings.xids.extend(xid.map(|xid| (index, xid)));
            let digest = gpu
                .counters
                .digest(index, now_ms, truth.job.is_some(), gauges);
            readings.digests.push(digest);
        }
        readings
    }
}

impl BurstyGpu {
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
                self.add_defects(rng, (since_ms, fails_ms));
            }
        }
        let is_healthy = self.defects.is_empty();
        if is_healthy && uniform(rng) < TRANSIENTS_PER_HOUR * READ_INTERVAL_MS as f64 / HOUR_MS {
            let heals_ms = now_ms + (TRANSIENT_H * exponential(rng) * HOUR_MS) as u64;
            self.add_defects(rng, (now_ms, heals_ms));
        }
        if now_ms >= self.defect_span_ms.1 {
            self.defects.clear();
        }
    }

    fn add_defects(&mut self, rng: &mut SimRng, defect_span_ms: (u64, u64)) {
        self.defects = vec![GpuDefect::draw(rng)];
        if rng.chance(SECOND_DEFECT_PER_MILLE) {
            self.defects.push(GpuDefect::draw(rng));
        }
        self.defect_span_ms = defect_span_ms;
        self.next_burst_ms = defect_span_ms.0;
    }

    /// The severity of this reading's interval: 0 between bursts, and heavy-tailed during one.
    fn draw_severity(&mut self, rng: &mut SimRng, now_ms: u64) -> f64 {
        if self.defects.is_empty() || now_ms < self.next_burst_ms {
            return 0.0;
        }
        let (since_ms, until_ms) = self.defect_span_ms;
        let span_ms = until_ms.saturating_sub(since_ms).max(1) as f64;
        let progress = now_ms.saturating_sub(since_ms) as f64 / span_ms;
        let quiet_h = ONSET_QUIET_H + progress * (FINAL_QUIET_H - ONSET_QUIET_H);
        self.next_burst_ms = now_ms + (quiet_h * exponential(rng) * HOUR_MS) as u64;
        exp(normal(rng))
    }

    fn advance(
        &mut self,
        rng: &mut SimRng,
        now_ms: u64,
        truth: &GpuTruth,
    ) -> (SimGpuGauges, Option<u32>) {
        let hours = READ_INTERVAL_MS as f64 / HOUR_MS;
        let severity = self.draw_severity(rng, now_ms);
        let has = |defect: GpuDefect| self.defects.contains(&defect);
        let memory = has(GpuDefect::Memory);
        let link = has(GpuDefect::Link);
        let bus = has(GpuDefect::Bus);
        let heat = has(GpuDefect::Heat);
        let firmware = has(GpuDefect::Firmware);
        let severity_if = |present: bool| if present { severity } else { 0.0 };
        let dither = uniform(rng);
        let round = |mean: f64| (mean + dither) as u64;
        let counters = &mut self.counters;
        if uniform(rng) * DRIVER_RELOAD_H < hours {
            // A driver reload resets the counters, except for remapped rows, which the GPU stores.
            let rows = counters.remapped_rows;
            *counters = ErrorCounters {
                remapped_rows: rows,
                ..ErrorCounters::default()
            };
        }
        counters.ecc_corrected += round(hours * self.benign_ecc_rate + 150.0 * severity_if(memory));
        counters.remapped_rows += round(0.3 * severity_if(memory));
        counters.nvlink_errors += round(60_000.0 * severity_if(link));
        let replay_rate = if truth.job.is_some() {
            self.benign_replay_rate
        } else {
            0.0
        };
        counters.pcie_replays += round(hours * replay_rate + 2_000.0 * severity_if(bus));
        let is_new_job = truth.job.is_some() && truth.job != self.job;
        self.job = truth.job;
        if is_new_job && rng.chance(BURST_PER_MILLE) {
            counters.ecc_corrected += round(1_000.0 * exp(normal(rng)));
        }
        let xid = match (uniform(rng) < 0.05 * severity, memory, link) {
            (true, true, _) => Some(XID_CONTAINED_ECC),
            (true, false, true) => Some(XID_NVLINK),
            _ => None,
        };
        let load_c = if truth.job.is_some() {
            28.0 + self.slot_offset_c
        } else {
            0.0
        };
        // The hall is warmer in the afternoon.
        let hour = (now_ms as f64 / HOUR_MS) % 24.0;
        let ambient_c = 3.0 - 0.5 * (hour - 15.0).abs();
        let gauges = SimGpuGauges {
            temp_c: 36.0 + load_c + ambient_c + normal(rng) + 12.0 * severity_if(heat),
            mhz: FULL_MHZ * truth.speed * (1.0 + 0.015 * normal(rng)),
            poll_ms: 3.0 * exp(0.3 * normal(rng)) + 300.0 * severity_if(firmware),
        };
        (gauges, xid)
    }
}

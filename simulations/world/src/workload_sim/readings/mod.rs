//! Synthetic telemetry of working, degrading and failing GPUs, for fitting and evaluating failure forecasts.
//!
//! The two models share nothing but their units. Forecasts are fitted on `GradualDegradation` and evaluated on
//! `BurstyDegradation`, which stands in for unseen hardware.
//!
//! | | gradual | bursty |
//! | --- | --- | --- |
//! | failures with precursors | 3 of 5 | 1 of 2 |
//! | lead time | 6 hours to 4 days, uniform | 2 hours to 2 weeks, log-uniform |
//! | progression | errors rise with the square of time | ever more frequent bursts |
//! | error counts | Poisson | heavy tails |
//! | one failing GPU has | one defect | one, at times two |
//!
//! Both include harmless anomalies. The gradual model has single bursts, weak cells, warm aisles and defects that stop
//! half-way. The bursty one has defects that heal, bursts with new jobs, hot slots, noisy risers and driver reloads.
//!
//! The run's settings give the failure rate. Sources for the rest:
//!
//! - Most uncorrected memory errors are not preceded by corrected ones, and corrected ones come in storms (Wu et al.,
//!   "Removing Obstacles before Breaking Through the Memory Wall", ATC 2024).
//! - Errors are concentrated on few cards and follow heat and load (Nie et al., DSN 2018, on Titan).
//! - Failing links show checksum errors and retries first (Cui et al., "Characterizing GPU Resilience", 2025, Delta).

mod bursty;
pub mod fit;
mod gradual;

use std::fmt::Debug;

use berth_types::{GpuCondition, GpuDigest};

use crate::rng::SimRng;
pub(super) use bursty::BurstyDegradation;
pub(super) use gradual::GradualDegradation;

/// Interval between a node's readings. Real masters get one every five seconds, but trends take hours.
pub(super) const READ_INTERVAL_MS: u64 = 1_800_000;
pub(super) const HOUR_MS: f64 = 3_600_000.0;
const YEAR_HOURS: f64 = 8_766.0;
/// SM clock of a healthy GPU under load.
pub(super) const FULL_MHZ: f64 = 1_980.0;
/// Temperature at which a GPU throttles.
const SLOWDOWN_C: f64 = 87.0;
/// `nvmlClocksEventReasonHwThermalSlowdown`.
const THERMAL_SLOWDOWN: u64 = 0x40;
/// XIDs (NVIDIA driver error codes) that can precede a failure: a contained memory error, and an NVLink error.
const XID_CONTAINED_ECC: u32 = 94;
const XID_NVLINK: u32 = 74;

/// The ground truth about a GPU, which its telemetry may or may not reveal.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct GpuTruth {
    /// The time of the GPU's next failure.
    pub(super) fails_ms: Option<u64>,
    /// The job that runs on the GPU.
    pub(super) job: Option<u64>,
    /// The fraction of full speed at which the GPU runs.
    pub(super) speed: f64,
}

/// One sample of a node's GPU telemetry.
#[derive(Clone, Debug, Default)]
pub(super) struct SimReadings {
    /// One digest per GPU.
    pub(super) digests: Vec<GpuDigest>,
    /// `(GPU, XID)` for each error raised since the last sample.
    pub(super) xids: Vec<(u16, u32)>,
}

/// Generates the telemetry of one node's GPUs.
pub(super) trait TelemetryModel: Debug {
    /// Samples all GPUs at `now_ms`, given the ground truth for each.
    fn read(&mut self, now_ms: u64, truths: &[GpuTruth]) -> SimReadings;
}

/// The component that degrades before a GPU fails.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum GpuDefect {
    Memory,
    Link,
    Bus,
    Heat,
    Firmware,
}

impl GpuDefect {
    /// Draws a defect. Memory is the most common, as in the training of Llama 3 (Meta, 2024, table 5).
    fn draw(rng: &mut SimRng) -> Self {
        match rng.between(1, 20) {
            1..=9 => GpuDefect::Memory,
            10..=12 => GpuDefect::Link,
            13..=15 => GpuDefect::Bus,
            16..=18 => GpuDefect::Heat,
            _ => GpuDefect::Firmware,
        }
    }
}

/// A GPU's cumulative error counters, as its driver reports them.
#[derive(Clone, Copy, Debug, Default)]
struct ErrorCounters {
    ecc_corrected: u64,
    remapped_rows: u64,
    pcie_replays: u64,
    nvlink_errors: u64,
}

/// A GPU's instantaneous readings.
#[derive(Clone, Copy, Debug)]
struct SimGpuGauges {
    temp_c: f64,
    mhz: f64,
    /// How long the driver took to answer.
    poll_ms: f64,
}

impl ErrorCounters {
    fn digest(&self, gpu: u16, now_ms: u64, is_busy: bool, gauges: SimGpuGauges) -> GpuDigest {
        let to_int = |value: f64| Some(value.max(0.0) as u64);
        let hot = gauges.temp_c >= SLOWDOWN_C;
        GpuDigest {
            gpu,
            at_ms: now_ms,
            condition: GpuCondition::Answering,
            took_us: to_int(1_000.0 * gauges.poll_ms),
            util_pct: Some(if is_busy { 97 } else { 0 }),
            temp_c: to_int(gauges.temp_c),
            slowdown_temp_c: to_int(SLOWDOWN_C),
            sm_mhz: to_int(gauges.mhz),
            max_sm_mhz: to_int(FULL_MHZ),
            throttle: Some(if hot { THERMAL_SLOWDOWN } else { 0 }),
            ecc_corrected: Some(self.ecc_corrected),
            rows_replaced: Some(self.remapped_rows),
            pcie_replays: Some(self.pcie_replays),
            nvlink_errors: Some(self.nvlink_errors),
            ..GpuDigest::default()
        }
    }
}

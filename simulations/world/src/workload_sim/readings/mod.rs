//! Made-up readings: what GPUs show while they work, age and break, for forecasts to go by.
//!
//! There are two worlds that have nothing in common but their units. The weights of forecasts are fitted in one
//! (`Gradual`) and have to prove themselves in the other (`Fitful`), as on GPUs that nobody has seen before.
//!
//! | | gradual | fitful |
//! | --- | --- | --- |
//! | announced failures | 3 of 5 | 1 of 2 |
//! | lead | 6 hours to 4 days, evenly | 2 hours to 2 weeks, evenly on a logarithmic scale |
//! | on the way there | errors rise with the square of time | bad hours, which come ever more often |
//! | in bad hours | Poisson | heavy tails |
//! | one failing GPU has | one ailment | one, at times two |
//! | harmless | single bursts; weak cells; warm aisles; ailments that stop half-way | ailments that heal; bursts with new jobs; places that are always hot; noisy risers; drivers that are loaded again |
//!
//! What they are made after: most memory errors that are not corrected come without a warning by corrected ones, and
//! corrected ones come in storms (Wu et al., "Removing Obstacles before Breaking Through the Memory Wall", ATC 2024); errors
//! stay with few cards and follow heat and load (Nie et al., DSN 2018, on Titan); links that fail show checksum errors and
//! retries first (Cui et al., "Characterizing GPU Resilience", 2025, on Delta). How often GPUs fail is the setting's to say.

mod bursty;
pub mod fit;
mod gradual;

use std::fmt::Debug;

use berth_types::{GpuCondition, GpuDigest};

use crate::rng::Dice;
pub(super) use bursty::Fitful;
pub(super) use gradual::Gradual;

/// Time between two readings of a node. Masters hear of their GPUs every five seconds; a trend takes hours.
pub(super) const READ_MS: u64 = 1_800_000;
/// Milliseconds in an hour.
pub(super) const HOUR_MS: f64 = 3_600_000.0;
/// Clocks of a sound GPU at work.
pub(super) const FULL_MHZ: f64 = 1_980.0;
/// Temperature from which a GPU slows itself down.
const SLOWDOWN_C: f64 = 87.0;
/// `nvmlClocksEventReasonHwThermalSlowdown`.
const THERMAL_SLOWDOWN: u64 = 0x40;
/// What drivers announce before it gets serious: a memory error that was contained, and trouble on an NVLink.
const CONTAINED: u32 = 94;
const LINK: u32 = 74;

/// What happens to a GPU, whatever it shows of it.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Lot {
    /// When it breaks next.
    pub(super) fails_ms: Option<u64>,
    /// The job that has it.
    pub(super) job: Option<u64>,
    /// Share of its speed that it has.
    pub(super) speed: f64,
}

/// What a node's GPUs showed.
#[derive(Clone, Debug, Default)]
pub(super) struct Shown {
    /// By GPU.
    pub(super) digests: Vec<GpuDigest>,
    /// What the driver announced since the last reading, by GPU.
    pub(super) xids: Vec<(u16, u32)>,
}

/// The GPUs of one node.
pub(super) trait Nature: Debug {
    /// What they show at `now_ms`, with one lot for each.
    fn read(&mut self, now_ms: u64, lots: &[Lot]) -> Shown;
}

/// What can be wrong with a GPU before it breaks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Ailment {
    Memory,
    Link,
    Bus,
    Heat,
    Firmware,
}

impl Ailment {
    /// Of 20 announced failures: mostly memory, as in the training of Llama 3 (Meta, 2024, table 5).
    fn draw(dice: &mut Dice) -> Self {
        match dice.between(1, 20) {
            1..=9 => Ailment::Memory,
            10..=12 => Ailment::Link,
            13..=15 => Ailment::Bus,
            16..=18 => Ailment::Heat,
            _ => Ailment::Firmware,
        }
    }
}

/// Counters of one GPU, as its driver has them.
#[derive(Clone, Copy, Debug, Default)]
struct Counters {
    corrected: u64,
    rows: u64,
    replays: u64,
    links: u64,
}

/// What a GPU shows at one moment beside its counters.
#[derive(Clone, Copy, Debug)]
struct Gauges {
    temp_c: f64,
    mhz: f64,
    look_ms: f64,
}

impl Counters {
    fn digest(&self, gpu: u16, now_ms: u64, at_work: bool, gauges: Gauges) -> GpuDigest {
        let whole = |value: f64| Some(value.max(0.0) as u64);
        let hot = gauges.temp_c >= SLOWDOWN_C;
        GpuDigest {
            gpu,
            at_ms: now_ms,
            condition: GpuCondition::Answering,
            took_us: whole(1_000.0 * gauges.look_ms),
            util_pct: Some(if at_work { 97 } else { 0 }),
            temp_c: whole(gauges.temp_c),
            slowdown_temp_c: whole(SLOWDOWN_C),
            sm_mhz: whole(gauges.mhz),
            max_sm_mhz: whole(FULL_MHZ),
            throttle: Some(if hot { THERMAL_SLOWDOWN } else { 0 }),
            ecc_corrected: Some(self.corrected),
            rows_replaced: Some(self.rows),
            pcie_replays: Some(self.replays),
            nvlink_errors: Some(self.links),
            ..GpuDigest::default()
        }
    }
}

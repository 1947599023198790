//! A world in which failing GPUs have bad hours that come ever more often, and sound ones have bad hours, too. Forecasts
//! have to prove themselves here; nothing is fitted to it.

use super::{
    Ailment, CONTAINED, Counters, FULL_MHZ, Gauges, HOUR_MS, LINK, Lot, Nature, READ_MS, Shown,
};
use crate::math::{exp, exponential, ln, normal, unit};
use crate::rng::Dice;

/// In how many of 1000 cases a GPU breaks without a warning, and in how many of the others two things are wrong.
const SUDDEN_PER_MILLE: u32 = 500;
const SECOND_PER_MILLE: u32 = 200;
/// From the first symptom to the failure, in hours.
const LEAD_H: (f64, f64) = (2.0, 336.0);
/// Hours between two bad ones when an ailment begins, and when the GPU breaks.
const QUIET_H: (f64, f64) = (12.0, 1.0);
/// Ailments a GPU and hour that heal by themselves, and hours until then.
const HEALING: f64 = 0.2 / 8_766.0;
const HEALS_H: f64 = 6.0;
/// In how many of 1000 GPUs the memory shows errors for ever, and the riser is noisy. Harmless.
const WEAK_PER_MILLE: u32 = 50;
const NOISY_PER_MILLE: u32 = 50;
/// In how many of 1000 new jobs a GPU corrects a burst of errors at the start.
const BURST_PER_MILLE: u32 = 2;
/// Mean hours between two times that the driver is loaded.
const DRIVER_H: f64 = 1_440.0;

/// The GPUs of one node.
#[derive(Debug)]
pub(in crate::workload_sim) struct Fitful {
    dice: Dice,
    gpus: Vec<Gpu>,
}

#[derive(Debug)]
struct Gpu {
    counters: Counters,
    /// Errors an hour that mean nothing: corrected ones, and PCIe packets sent again at work.
    weak: f64,
    noisy: f64,
    /// Degrees that its place is hotter than the others.
    place_c: f64,
    job: Option<u64>,
    fails_ms: Option<u64>,
    ailments: Vec<Ailment>,
    /// When the ailments began, and when they end.
    ill_ms: (u64, u64),
    next_bad_ms: u64,
}

impl Fitful {
    pub(in crate::workload_sim) fn new(seed: u64, node: u64, gpus: usize) -> Self {
        let mut dice = Dice::new(seed, 0x31 << 40 | node);
        let gpus = (0..gpus).map(|place| {
            // Air that has passed other GPUs is warmer.
            let place_c = 1.2 * place as f64;
            let log_uniform = |dice: &mut Dice| 2.0 * exp(unit(dice) * ln(25.0));
            Gpu {
                counters: Counters::default(),
                weak: if dice.chance(WEAK_PER_MILLE) {
                    log_uniform(&mut dice)
                } else {
                    0.0
                },
                noisy: if dice.chance(NOISY_PER_MILLE) {
                    20.0
                } else {
                    0.0
                },
                place_c,
                job: None,
                fails_ms: None,
                ailments: Vec::new(),
                ill_ms: (0, 0),
                next_bad_ms: 0,
            }
        });
        let gpus = gpus.collect();
        Self { dice, gpus }
    }
}

impl Nature for Fitful {
    fn read(&mut self, now_ms: u64, lots: &[Lot]) -> Shown {
        let mut shown = Shown::default();
        for ((gpu, lot), index) in self.gpus.iter_mut().zip(lots).zip(0..) {
            gpu.learn(&mut self.dice, lot, now_ms);
            let (gauges, xid) = gpu.go_on(&mut self.dice, now_ms, lot);
            shown.xids.extend(xid.map(|xid| (index, xid)));
            let digest = (gpu.counters).digest(index, now_ms, lot.job.is_some(), gauges);
            shown.digests.push(digest);
        }
        shown
    }
}

impl Gpu {
    fn learn(&mut self, dice: &mut Dice, lot: &Lot, now_ms: u64) {
        if lot.fails_ms != self.fails_ms {
            self.fails_ms = lot.fails_ms;
            self.counters = Counters::default();
            self.ailments.clear();
            if let Some(fails_ms) = lot.fails_ms.filter(|_| !dice.chance(SUDDEN_PER_MILLE)) {
                let lead_h = LEAD_H.0 * exp(unit(dice) * ln(LEAD_H.1 / LEAD_H.0));
                let since_ms = fails_ms.saturating_sub((lead_h * HOUR_MS) as u64);
                self.fall_ill(dice, (since_ms, fails_ms));
            }
        }
        let is_well = self.ailments.is_empty();
        if is_well && unit(dice) < HEALING * READ_MS as f64 / HOUR_MS {
            let heals_ms = now_ms + (HEALS_H * exponential(dice) * HOUR_MS) as u64;
            self.fall_ill(dice, (now_ms, heals_ms));
        }
        if now_ms >= self.ill_ms.1 {
            self.ailments.clear();
        }
    }

    fn fall_ill(&mut self, dice: &mut Dice, ill_ms: (u64, u64)) {
        self.ailments = vec![Ailment::draw(dice)];
        if dice.chance(SECOND_PER_MILLE) {
            self.ailments.push(Ailment::draw(dice));
        }
        self.ill_ms = ill_ms;
        self.next_bad_ms = ill_ms.0;
    }

    /// How bad this half hour is: 0 in quiet ones, with a heavy tail in the others.
    fn badness(&mut self, dice: &mut Dice, now_ms: u64) -> f64 {
        if self.ailments.is_empty() || now_ms < self.next_bad_ms {
            return 0.0;
        }
        let (since_ms, until_ms) = self.ill_ms;
        let whole = until_ms.saturating_sub(since_ms).max(1) as f64;
        let part = now_ms.saturating_sub(since_ms) as f64 / whole;
        let quiet_h = QUIET_H.0 + part * (QUIET_H.1 - QUIET_H.0);
        self.next_bad_ms = now_ms + (quiet_h * exponential(dice) * HOUR_MS) as u64;
        exp(normal(dice))
    }

    fn go_on(&mut self, dice: &mut Dice, now_ms: u64, lot: &Lot) -> (Gauges, Option<u32>) {
        let hours = READ_MS as f64 / HOUR_MS;
        let badness = self.badness(dice, now_ms);
        let is = |ailment: Ailment| self.ailments.contains(&ailment);
        let (memory, link) = (is(Ailment::Memory), is(Ailment::Link));
        let (bus, heat, firmware) = (is(Ailment::Bus), is(Ailment::Heat), is(Ailment::Firmware));
        let bad = |has: bool| if has { badness } else { 0.0 };
        let part = unit(dice);
        let whole = |mean: f64| (mean + part) as u64;
        let counters = &mut self.counters;
        if unit(dice) * DRIVER_H < hours {
            // The rows are written into the GPU.
            let rows = counters.rows;
            *counters = Counters {
                rows,
                ..Counters::default()
            };
        }
        counters.corrected += whole(hours * self.weak + 150.0 * bad(memory));
        counters.rows += whole(0.3 * bad(memory));
        counters.links += whole(60_000.0 * bad(link));
        let noisy = if lot.job.is_some() { self.noisy } else { 0.0 };
        counters.replays += whole(hours * noisy + 2_000.0 * bad(bus));
        let is_new = lot.job.is_some() && lot.job != self.job;
        self.job = lot.job;
        if is_new && dice.chance(BURST_PER_MILLE) {
            counters.corrected += whole(1_000.0 * exp(normal(dice)));
        }
        let xid = match (unit(dice) < 0.05 * badness, memory, link) {
            (true, true, _) => Some(CONTAINED),
            (true, false, true) => Some(LINK),
            _ => None,
        };
        let load_c = if lot.job.is_some() {
            28.0 + self.place_c
        } else {
            0.0
        };
        // The hall is warmer in the afternoon.
        let hour = (now_ms as f64 / HOUR_MS) % 24.0;
        let hall_c = 3.0 - 0.5 * (hour - 15.0).abs();
        let gauges = Gauges {
            temp_c: 36.0 + load_c + hall_c + normal(dice) + 12.0 * bad(heat),
            mhz: FULL_MHZ * lot.speed * (1.0 + 0.015 * normal(dice)),
            look_ms: 3.0 * exp(0.3 * normal(dice)) + 300.0 * bad(firmware),
        };
        (gauges, xid)
    }
}

//! A world in which GPUs get worse and worse until they break. Forecasts are fitted here.

use super::{
    Ailment, CONTAINED, Counters, FULL_MHZ, Gauges, HOUR_MS, LINK, Lot, Nature, READ_MS, Shown,
};
use crate::math::{poisson, unit};
use crate::rng::Dice;

/// In how many of 1000 cases a GPU breaks without a warning.
const SUDDEN_PER_MILLE: u32 = 400;
/// From the first symptom to the failure, in hours.
const LEAD_H: (f64, f64) = (6.0, 96.0);
/// In how many of 1000 GPUs a cell of the memory is weak, and errors an hour from it. Harmless.
const WEAK_PER_MILLE: u32 = 30;
const WEAK_ERRORS: f64 = 5.0;
/// Harmless bursts a GPU and hour, and errors of one.
const BURSTS: f64 = 2.0 / 8_766.0;
const BURST_ERRORS: f64 = 2_000.0;
/// Degrees that places in a node differ by, at most.
const PLACE_C: f64 = 6.0;
/// Ailments a GPU and hour that get as bad as a part of the way to a failure, and then are over.
const SCARES: f64 = 0.2 / 8_766.0;
/// Warm hours of a whole node: how many of 1000 readings begin some, how many readings they last, and degrees.
const WARM_PER_MILLE: u32 = 3;
const WARM_READINGS: (u64, u64) = (4, 24);
const WARM_C: f64 = 9.0;

/// The GPUs of one node.
#[derive(Debug)]
pub(in crate::workload_sim) struct Gradual {
    dice: Dice,
    gpus: Vec<Gpu>,
    warm_readings: u64,
}

#[derive(Debug)]
struct Gpu {
    counters: Counters,
    is_weak: bool,
    place_c: f64,
    fails_ms: Option<u64>,
    ailment: Option<Course>,
}

/// What is wrong with a GPU, since when, and when it is over: it breaks then, or gets well.
#[derive(Clone, Copy, Debug)]
struct Course {
    ailment: Ailment,
    since_ms: u64,
    until_ms: u64,
    /// How bad it gets; 1 before a failure.
    worst: f64,
}

impl Gradual {
    pub(in crate::workload_sim) fn new(seed: u64, node: u64, gpus: usize) -> Self {
        let mut dice = Dice::new(seed, 0x30 << 40 | node);
        let gpus = (0..gpus).map(|_| Gpu {
            counters: Counters::default(),
            is_weak: dice.chance(WEAK_PER_MILLE),
            place_c: PLACE_C * unit(&mut dice),
            fails_ms: None,
            ailment: None,
        });
        let gpus = gpus.collect();
        Self {
            dice,
            gpus,
            warm_readings: 0,
        }
    }
}

impl Nature for Gradual {
    fn read(&mut self, now_ms: u64, lots: &[Lot]) -> Shown {
        let dice = &mut self.dice;
        self.warm_readings = match self.warm_readings {
            0 if dice.chance(WARM_PER_MILLE) => dice.between(WARM_READINGS.0, WARM_READINGS.1),
            left => left.saturating_sub(1),
        };
        let warm_c = if self.warm_readings > 0 { WARM_C } else { 0.0 };
        let mut shown = Shown::default();
        for ((gpu, lot), index) in self.gpus.iter_mut().zip(lots).zip(0..) {
            gpu.learn(dice, now_ms, lot);
            let gauges = gpu.go_on(dice, now_ms, lot, warm_c);
            let bad = gpu.badness(now_ms);
            for (ailment, xid) in [(Ailment::Memory, CONTAINED), (Ailment::Link, LINK)] {
                let announced = poisson(dice, 0.05 * bad(ailment));
                shown.xids.extend((0..announced).map(|_| (index, xid)));
            }
            let digest = (gpu.counters).digest(index, now_ms, lot.job.is_some(), gauges);
            shown.digests.push(digest);
        }
        shown
    }
}

impl Gpu {
    /// A new time to fail is another GPU's, or that of a mended one.
    fn learn(&mut self, dice: &mut Dice, now_ms: u64, lot: &Lot) {
        let hours = |hours: f64| (hours * HOUR_MS) as u64;
        let lead_ms = |dice: &mut Dice| hours(LEAD_H.0 + unit(dice) * (LEAD_H.1 - LEAD_H.0));
        if lot.fails_ms != self.fails_ms {
            self.fails_ms = lot.fails_ms;
            self.counters = Counters::default();
            let announced = lot.fails_ms.filter(|_| !dice.chance(SUDDEN_PER_MILLE));
            self.ailment = announced.map(|until_ms| Course {
                ailment: Ailment::draw(dice),
                since_ms: until_ms.saturating_sub(lead_ms(dice)),
                until_ms,
                worst: 1.0,
            });
        }
        let is_over = self.ailment.is_none_or(|course| now_ms > course.until_ms);
        if is_over && unit(dice) < SCARES * READ_MS as f64 / HOUR_MS {
            self.ailment = Some(Course {
                ailment: Ailment::draw(dice),
                since_ms: now_ms,
                until_ms: now_ms + lead_ms(dice) / 4,
                worst: 0.5 * unit(dice),
            });
        }
    }

    /// From 0 when an ailment begins to 1 when the GPU breaks.
    fn badness(&self, now_ms: u64) -> impl Fn(Ailment) -> f64 + use<> {
        let course = self.ailment.filter(|course| now_ms <= course.until_ms);
        move |asked| match course {
            Some(course) if course.ailment == asked => {
                let whole = (course.until_ms - course.since_ms).max(1) as f64;
                let part = now_ms.saturating_sub(course.since_ms) as f64 / whole;
                course.worst * part * part
            }
            _ => 0.0,
        }
    }

    fn go_on(&mut self, dice: &mut Dice, now_ms: u64, lot: &Lot, warm_c: f64) -> Gauges {
        let hours = READ_MS as f64 / HOUR_MS;
        let bad = self.badness(now_ms);
        let weak = if self.is_weak { WEAK_ERRORS } else { 0.0 };
        let counters = &mut self.counters;
        counters.corrected += poisson(dice, hours * (weak + 600.0 * bad(Ailment::Memory)));
        counters.rows += poisson(dice, hours * 0.3 * bad(Ailment::Memory));
        counters.links += poisson(dice, hours * 200_000.0 * bad(Ailment::Link));
        let at_work = lot.job.is_some();
        let usual = if at_work { 0.5 } else { 0.0 };
        counters.replays += poisson(dice, hours * (usual + 5_000.0 * bad(Ailment::Bus)));
        if unit(dice) < hours * BURSTS {
            counters.corrected += poisson(dice, BURST_ERRORS);
        }
        let load_c = if at_work { 30.0 + self.place_c } else { 0.0 };
        let noise = 2.0 * unit(dice) - 1.0;
        let scatter = 1.0 + 0.02 * (unit(dice) - 0.5);
        Gauges {
            temp_c: 34.0 + load_c + warm_c + noise + 25.0 * bad(Ailment::Heat),
            mhz: FULL_MHZ * lot.speed * scatter,
            look_ms: 4.0 + noise + 500.0 * bad(Ailment::Firmware),
        }
    }
}

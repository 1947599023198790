//! Fits the weights of forecasts: a logistic regression on GPUs of the world where ailments are `Gradual`.
//!
//! Everything is drawn from seeds and computed with operations that are the same on every machine, so the weights are, too,
//! to the bit. Weights are never below 0: a clue speaks against a GPU or not at all.

use std::collections::BTreeMap;

use berth_state::health::forecast::model::{CLUES, Weights, severities};
use berth_state::health::forecast::{Clues, Trends};
use berth_state::health::{Health, NodeHealth, Surroundings};
use berth_types::{GpuInfo, HealthStage, JobId};

use super::{Gradual, HOUR_MS, Lot, Nature, READ_MS};
use crate::math::{exp, exponential, ln};
use crate::rng::Dice;

/// Where the GPUs to learn from, and those to set the threshold on, come from.
const SEEDS: (u64, u64) = (1, 2);
/// Nodes, their GPUs, and for how long each is watched.
const NODES: u64 = 200;
const GPUS: usize = 8;
const WATCHED_MS: u64 = 60 * DAY_MS;
/// Failures of a GPU in a year: here, so that there are enough to learn from, and in the field: 256 of the 419
/// interruptions that Llama 3's training met in 54 days were those of its 16,384 GPUs and their memory (Meta, "The Llama 3
/// Herd of Models", 2024, table 5).
const FAILURES: f64 = 1.0;
const FIELD_FAILURES: f64 = 0.106;
/// Weights answer for a day. A forecast is right if the GPU breaks within a week, and early enough an hour before.
const DAY_MS: u64 = 24 * 3_600_000;
const RIGHT_MS: u64 = 7 * DAY_MS;
const EARLY_MS: u64 = 3_600_000;
/// Of so many readings of GPUs that do not break soon, one is learned from, and counts for all. A prime, so that all GPUs of a
/// node have their turn.
const THINNED: u64 = 47;
/// Share of the forecasts that shall be right in the field.
const PRECISION: f64 = 0.9;
/// Pulls weights that little speaks for to 0.
const RIDGE: f64 = 1.0;
/// Steps of Newton's method, and rounds over all weights in each: more than it takes.
const STEPS: u32 = 25;
const SWEEPS: u32 = 50;
/// Weights of all clues, and after them the bias.
const ALL: usize = CLUES.len() + 1;
const BIAS: usize = CLUES.len();
/// Errors that a record keeps.
const XIDS: usize = 8;
/// Mean hours of a node's jobs, and between two of them.
const JOB_H: (f64, f64) = (8.0, 1.0);

/// A reading of a GPU in service.
struct Seen<'a> {
    gpu: u64,
    now_ms: u64,
    fails_ms: u64,
    clues: &'a Clues,
}

/// A reading to learn from.
struct Row {
    severities: Clues,
    counts: f64,
    breaks: f64,
}

/// Nodes that are watched in all.
pub const WATCHED: u64 = 2 * NODES;

/// Fits weights and threshold: those that masters use. `tell` hears how many of [`WATCHED`] nodes have been watched.
pub fn fit(tell: &mut dyn FnMut(u64)) -> Weights {
    let mut rows = Vec::new();
    let mut readings = 0;
    watch(SEEDS.0, tell, &mut |seen| {
        let breaks = seen.fails_ms - seen.now_ms <= DAY_MS;
        readings += 1;
        if breaks || readings % THINNED == 0 {
            rows.push(Row {
                severities: severities(seen.clues),
                counts: if breaks { 1.0 } else { THINNED as f64 },
                breaks: if breaks { 1.0 } else { 0.0 },
            });
        }
    });
    let mut weights = descend(&rows);
    // There are fewer failures in the field (King and Zeng, "Logistic Regression in Rare Events Data", 2001, section 4.1).
    weights.bias += ln(FIELD_FAILURES / FAILURES);
    weights.threshold = threshold(&weights, &mut |nodes| tell(NODES + nodes));
    weights
}

/// Newton's method on the penalised likelihood; each step solves its parabola one weight after the other, so that weights
/// stay at or above 0 (Friedman, Hastie and Tibshirani, "Regularization Paths for Generalized Linear Models via Coordinate
/// Descent", 2010, section 3).
fn descend(rows: &[Row]) -> Weights {
    let mut all = [0.0; ALL];
    for _ in 0..STEPS {
        let (slopes, curves) = parabola(rows, &all);
        let start = all;
        for _ in 0..SWEEPS {
            for at in 0..ALL {
                let moved: f64 = (0..ALL)
                    .map(|to| curves[at][to] * (all[to] - start[to]))
                    .sum();
                let (ridge, least) = if at == BIAS {
                    (0.0, f64::MIN)
                } else {
                    (RIDGE, 0.0)
                };
                let slope = slopes[at] - moved - ridge * all[at];
                all[at] = (all[at] + slope / (curves[at][at] + ridge)).max(least);
            }
        }
    }
    Weights {
        bias: all[BIAS],
        clues: std::array::from_fn(|at| all[at]),
        threshold: 0.0,
    }
}

/// Slope and curvature of the likelihood in every weight, and the bias.
fn parabola(rows: &[Row], all: &[f64; ALL]) -> ([f64; ALL], [[f64; ALL]; ALL]) {
    let (mut slopes, mut curves) = ([0.0; ALL], [[0.0; ALL]; ALL]);
    for row in rows {
        let part = |at: usize| if at == BIAS { 1.0 } else { row.severities[at] };
        let sum: f64 = (0..ALL).map(|at| all[at] * part(at)).sum();
        let chance = 1.0 / (1.0 + exp(-sum));
        for (at, (slope, curve)) in slopes.iter_mut().zip(&mut curves).enumerate() {
            *slope += row.counts * part(at) * (row.breaks - chance);
            for (to, bend) in curve.iter_mut().enumerate() {
                *bend += row.counts * chance * (1.0 - chance) * part(at) * part(to);
            }
        }
    }
    (slopes, curves)
}

/// The least sum from which on [`PRECISION`] of the forecasts are right in the field. One for each GPU that breaks, and one
/// for each day of one that does not.
fn threshold(weights: &Weights, tell: &mut dyn FnMut(u64)) -> f64 {
    let mut highest: BTreeMap<(u64, bool, u64), f64> = BTreeMap::new();
    watch(SEEDS.1, tell, &mut |seen| {
        let left_ms = seen.fails_ms - seen.now_ms;
        let key = match left_ms <= RIGHT_MS {
            true if left_ms < EARLY_MS => return,
            true => (seen.gpu, true, seen.fails_ms),
            false => (seen.gpu, false, seen.now_ms / DAY_MS),
        };
        let sum = weights.sum(seen.clues);
        let known = highest.entry(key).or_insert(sum);
        *known = known.max(sum);
    });
    let mut all: Vec<(f64, bool)> = (highest.into_iter())
        .map(|((_, breaks, _), sum)| (sum, breaks))
        .collect();
    all.sort_by(|one, other| other.0.total_cmp(&one.0));
    let (mut right, mut wrong, mut least) = (0.0, 0.0, f64::MAX);
    for (sum, breaks) in all {
        if breaks {
            right += FIELD_FAILURES / FAILURES;
        } else {
            wrong += 1.0;
        }
        if right >= PRECISION * (right + wrong) {
            least = sum;
        }
    }
    least
}

/// Shows every reading of GPUs in service, node by node.
fn watch(seed: u64, tell: &mut dyn FnMut(u64), see: &mut dyn FnMut(Seen<'_>)) {
    for node in 0..NODES {
        tell(node);
        Ward::new(seed, node).watch(node, see);
    }
}

/// A node whose GPUs break and are replaced, and which works on one job after the other.
struct Ward {
    dice: Dice,
    gpus: Vec<GpuInfo>,
    fails_ms: Vec<u64>,
    record: NodeHealth,
    job: u64,
    at_work: bool,
    until_ms: u64,
}

impl Ward {
    fn new(seed: u64, node: u64) -> Self {
        let gpu = GpuInfo {
            uuid: String::new(),
            model: "h100".to_owned(),
            mem_bytes: 0,
            nvlink_group: 0,
            numa: 0,
        };
        let mut dice = Dice::new(seed, 0x32 << 40 | node);
        let fails_ms = (0..GPUS).map(|_| life_ms(&mut dice)).collect();
        Self {
            dice,
            gpus: vec![gpu; GPUS],
            fails_ms,
            record: NodeHealth::default(),
            job: 0,
            at_work: false,
            until_ms: 0,
        }
    }

    fn watch(mut self, node: u64, see: &mut dyn FnMut(Seen<'_>)) {
        let mut nature = Gradual::new(self.dice.bits(), node, GPUS);
        let mut trends = Trends::default();
        let mut now_ms = READ_MS;
        while now_ms < WATCHED_MS {
            self.go_on(now_ms);
            let job = self.at_work.then_some(self.job);
            let lot = |fails_ms: &u64| Lot {
                fails_ms: Some(*fails_ms),
                job,
                speed: 1.0,
            };
            let lots: Vec<Lot> = self.fails_ms.iter().map(lot).collect();
            let shown = nature.read(now_ms, &lots);
            for (gpu, xid) in shown.xids {
                let xids = &mut self.record.gpus.entry(gpu).or_default().xids;
                if xids.len() >= XIDS {
                    xids.remove(0);
                }
                xids.push((now_ms, xid));
            }
            let used = (0..).zip(&lots).filter_map(|(gpu, lot)| {
                let job = JobId(lot.job?);
                Some((gpu, [job].into()))
            });
            let around = Surroundings {
                record: Some(&self.record),
                gpus: &self.gpus,
                jobs: used.collect(),
            };
            trends.take(&shown.digests, &around);
            for (gpu, fails_ms) in (0..).zip(&self.fails_ms) {
                if let Some(clues) = trends.clues(gpu, &around) {
                    see(Seen {
                        gpu: node * GPUS as u64 + u64::from(gpu),
                        now_ms,
                        fails_ms: *fails_ms,
                        clues: &clues,
                    });
                }
            }
            now_ms += READ_MS;
        }
    }

    /// Jobs come and go; what breaks is replaced within the hour.
    fn go_on(&mut self, now_ms: u64) {
        if now_ms >= self.until_ms {
            self.at_work = !self.at_work;
            self.job += 1;
            let mean_h = if self.at_work { JOB_H.0 } else { JOB_H.1 };
            let hours = mean_h * exponential(&mut self.dice);
            self.until_ms = now_ms + (hours * HOUR_MS) as u64;
        }
        for (gpu, fails_ms) in (0..).zip(&mut self.fails_ms) {
            let health = self.record.gpus.entry(gpu).or_default();
            if health.stage == HealthStage::Quarantined {
                *health = Health::default();
            }
            if now_ms >= *fails_ms {
                // Out of service for this reading, so that its trend begins anew.
                health.stage = HealthStage::Quarantined;
                *fails_ms = now_ms + life_ms(&mut self.dice);
            }
        }
    }
}

/// How long a GPU lasts.
fn life_ms(dice: &mut Dice) -> u64 {
    const YEAR_MS: f64 = 365.25 * 24.0 * HOUR_MS;
    (exponential(dice) * YEAR_MS / FAILURES) as u64 + READ_MS
}

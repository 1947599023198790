//! Autoscalers side by side on single requests: a recorded series gives the arrivals, and another trace the lengths.
//!
//! The fluid model finds each scaler's settings, which are then corrected here until it misses as much as the others.

use berth_routing::{Micros, SECOND};
use berth_scaling::autoscaler::{Autoscaler, Review};
use berth_scaling::fluid_model::baselines::{Hpa, Kpa};
use berth_scaling::fluid_model::compare::{self, WARM_UP};
use berth_scaling::fluid_model::load::{Load, spread};
use berth_scaling::fluid_model::{self, Control};
use berth_scaling::network::Network;
use berth_scaling::random::Random;
use berth_scaling::scaler::{Margin, Situation, Terms};
use berth_scaling::{MINUTE, TICK_S};

use crate::{Outcome, Request, Router, Server, Setup, by_rule, play};

/// Those of [`compare::SCALERS`] that are played here.
pub const SCALERS: [&str; 6] = [
    "hpa",
    "kpa",
    "forecast",
    "learned",
    "learned-untuned",
    "reactive",
];
const TICK: Micros = TICK_S * SECOND;
/// Clients give up after so long, as in the fluid model.
const PATIENCE: Micros = 60 * SECOND;
/// Most runs of one scaler.
const MOST_RUNS: usize = 7;
/// The search ends at misses within this factor of the budget.
const CLOSE: f64 = 1.04;
/// A minimum of more than so many times the mean load is there for bursts, and decides the misses whatever the target.
const BURSTY: f64 = 5.0;

/// A service, and its requests.
#[derive(Debug)]
pub struct Workload<'l> {
    load: Load,
    /// Only their lengths are used.
    lengths: &'l [Request],
    setup: Setup,
    /// With the history before the run.
    autoscaler: Autoscaler,
    /// In-flight requests of a saturated replica if none of them waited.
    concurrency: f64,
    seed: u64,
}

/// What is asked of the service.
#[derive(Clone, Copy, Debug)]
pub struct Demand {
    /// The series is scaled to keep so many replicas busy on average.
    pub replicas: f64,
    /// From a start until a replica is ready.
    pub start: Micros,
    /// The target for the time to first token.
    pub within: Micros,
    /// Share of requests that may miss it.
    pub budget: f64,
}

impl<'l> Workload<'l> {
    /// From counts of `step_s` seconds each.
    pub fn new(
        (counts, step_s): (&[f64], f64),
        lengths: &'l [Request],
        server: Server,
        demand: Demand,
        seed: u64,
    ) -> Self {
        let mean = |length: fn(&Request) -> u32| {
            lengths.iter().map(length).map(f64::from).sum::<f64>() / lengths.len().max(1) as f64
        };
        let (rate, alone_s) = server.throughput(mean(|one| one.input), mean(|one| one.output));
        let all = demand.replicas * rate * step_s * counts.len() as f64;
        let (scale, mut random) = (
            all / counts.iter().sum::<f64>().max(1.0),
            Random::new(seed, 4),
        );
        let counts = Vec::from_iter(
            counts
                .iter()
                .map(|count| (count * scale + random.share()).floor()),
        );
        let terms = Terms {
            least: 0,
            most: berth_types::service::MAX_REPLICAS,
            budget: demand.budget,
            each: 60.0 * rate,
            start_s: demand.start as f64 / SECOND as f64,
        };
        let load = Load::new(spread(&counts, step_s, seed), terms);
        let [_, judged] = load.halves();
        let (from, mut autoscaler) = (judged.start.saturating_sub(WARM_UP), Autoscaler::default());
        for (tick, count) in (0..).zip(&load.requests[..from]) {
            autoscaler.observer.count(tick, *count, terms.start_s);
        }
        let first: f32 = load.requests[from..].iter().take(MINUTE).sum();
        let setup = Setup {
            server,
            router: Router::Berth,
            range: (terms.least, terms.most),
            first: ((1.3 * f64::from(first) / terms.each).ceil() as u32).min(terms.most),
            start: demand.start,
            within: demand.within,
            budget: demand.budget,
            patience: PATIENCE.max(demand.within),
            from: from as Micros * TICK,
            judged: judged.start as Micros * TICK..judged.end as Micros * TICK,
        };
        Self {
            load,
            lengths,
            setup,
            autoscaler,
            concurrency: rate * alone_s,
            seed,
        }
    }

    /// The same requests in the fluid model.
    pub fn load(&self) -> &Load {
        &self.load
    }

    /// The same in every run.
    fn requests(&self) -> impl Iterator<Item = Request> {
        let mut random = Random::new(self.seed, 5);
        let ticks = (0..)
            .zip(&self.load.requests)
            .skip((self.setup.from / TICK) as usize);
        ticks.flat_map(move |(tick, count): (Micros, _)| {
            let mut requests = Vec::from_iter((0..*count as usize).filter_map(|_| {
                let like = self.lengths.get(random.index(self.lengths.len()))?;
                Some(Request {
                    at: tick * TICK + (random.share() * TICK as f64) as Micros,
                    input: like.input,
                    output: like.output,
                    blocks: Vec::new(),
                })
            }));
            requests.sort_unstable_by_key(|request| request.at);
            requests
        })
    }

    fn play(
        &self,
        margin: Option<f64>,
        decide: impl FnMut(&mut Autoscaler, u64, &Review) -> u32,
    ) -> Outcome {
        let mut autoscaler = self.autoscaler.clone();
        if let Some(margin) = margin {
            (autoscaler.scaler.margin, autoscaler.scaler.is_fixed) = (Margin(margin), true);
        }
        play(&self.setup, self.requests(), autoscaler, decide)
    }

    fn learned(&self, network: &Network, margin: Option<f64>) -> Outcome {
        self.play(margin, |autoscaler, _, review| {
            autoscaler.decide(review, Some(network)).replicas
        })
    }

    /// With the best settings of the fluid model. The target is corrected, and a minimum that covers bursts with it.
    fn baseline<C: Control>(&self, new: impl Fn(f64, u32) -> C) -> Option<fluid_model::Outcome> {
        let (knob, least) = compare::best_settings(&self.load, &new)?;
        let is_bursty = f64::from(least) > BURSTY * compare::mean_replicas(&self.load);
        Some(at_budget((0.0, 0.2), self.setup.budget, |more| {
            let factor = if is_bursty { more.exp() } else { 1.0 };
            let least = (f64::from(least) * factor).round() as u32;
            let mut control = new((-knob - more).exp(), least);
            self.play(None, |_, tick, review| {
                let now = Situation {
                    in_flight: review.in_flight / self.concurrency,
                    queue: 0.0,
                    ..review.situation
                };
                control.replicas(&self.load, tick as usize, &now)
            })
        }))
    }

    /// What one of [`SCALERS`] does in the second half of the series.
    pub fn outcome(&self, name: &str, shipped: &Network) -> Option<fluid_model::Outcome> {
        let tuned = |network: &Network| {
            let (margin, _) = compare::learned(&self.load, network, &self.load.halves()[1]);
            at_budget((margin, 0.8), self.setup.budget, |margin| {
                self.learned(network, Some(margin))
            })
        };
        Some(match name {
            "hpa" => self.baseline(|target, least| Hpa::new(target, least, Hpa::DEFAULT))?,
            "kpa" => self.baseline(|target, least| Kpa::new(target, least, Kpa::DEFAULT))?,
            "forecast" => tuned(&Network::zeros()),
            "learned" => tuned(shipped),
            "learned-untuned" => brief(&self.learned(&Network::zeros(), None)),
            "reactive" => brief(&self.play(None, by_rule)),
            _ => return None,
        })
    }
}

fn brief(outcome: &Outcome) -> fluid_model::Outcome {
    fluid_model::Outcome {
        replica_hours: outcome.replica_hours,
        missed: outcome.missed,
        starts: outcome.starts,
    }
}

/// The outcome at which the misses equal the budget, interpolated between the runs on both sides. More of the knob misses less. Without
/// a run on each side, it is the nearest run.
fn at_budget(
    (mut knob, mut step): (f64, f64),
    budget: f64,
    run: impl Fn(f64) -> Outcome,
) -> fluid_model::Outcome {
    let excess = |outcome: &Outcome| (outcome.missed / budget).max(1e-3).ln();
    let (mut above, mut below) = (None, None);
    for _ in 0..MOST_RUNS {
        let outcome = run(knob);
        let is_above = excess(&outcome) > 0.0;
        *(if is_above { &mut above } else { &mut below }) = Some((knob, outcome));
        if let Some(((low, over), (high, under))) = above.zip(below) {
            if excess(&outcome).abs() < 4.0 * CLOSE.ln() {
                break;
            }
            let share = excess(&over) / (excess(&over) - excess(&under));
            knob = low + share.clamp(0.15, 0.85) * (high - low);
        } else if excess(&outcome).abs() < CLOSE.ln() / 2.0 {
            break;
        } else {
            knob += if is_above { step } else { -step };
            step *= 1.6;
        }
    }
    let Some(((_, over), (_, under))) = above.zip(below) else {
        return above
            .or(below)
            .map(|(_, outcome)| brief(&outcome))
            .unwrap_or_default();
    };
    let share = excess(&over) / (excess(&over) - excess(&under));
    let between = |over: f64, under: f64| over + share * (under - over);
    fluid_model::Outcome {
        replica_hours: between(over.replica_hours, under.replica_hours),
        missed: budget,
        starts: between(over.starts as f64, under.starts as f64).round() as u64,
    }
}

//! Compares autoscalers at request level. A recorded series gives the arrivals, and another trace the lengths.
//!
//! The fluid model, which treats load as a continuous flow, finds each scaler's settings cheaply. They are then tuned
//! here until all scalers have the same miss rate.

use berth_routing::{Micros, SECOND};
use berth_scaling::autoscaler::{ServiceAutoscaler, TickSummary};
use berth_scaling::fluid_model::baselines::{HpaBaseline, KpaBaseline};
use berth_scaling::fluid_model::compare::{self, WARM_UP_TICKS};
use berth_scaling::fluid_model::load::{LoadTrace, spread_over_ticks};
use berth_scaling::fluid_model::{ScalingController, ScalingOutcome};
use berth_scaling::network::ScalerNetwork;
use berth_scaling::random::ScalingRng;
use berth_scaling::scaler::{SafetyMargin, ScalingParams, ServiceTickStats};
use berth_scaling::{TICK_S, TICKS_PER_MINUTE};

use crate::{
    LlmRequest, RoutingPolicy, ServerModel, ServingConfig, ServingOutcome, reactive_decision,
    simulate,
};

/// The subset of [`compare::SCALERS`] that is simulated at request level. `hpa` and `kpa` are the autoscalers of
/// Kubernetes and Knative.
pub const SCALERS: [&str; 6] = [
    "hpa",
    "kpa",
    "forecast",
    "learned",
    "learned-untuned",
    "reactive",
];
const TICK: Micros = TICK_S * SECOND;
/// The same timeout as in the fluid model.
const CLIENT_TIMEOUT: Micros = 60 * SECOND;
/// Maximum number of runs for tuning one scaler.
const MAX_RUNS: usize = 7;
/// The factor between miss rate and budget from which [`tune_to_budget`] derives its stopping thresholds.
const TOLERANCE: f64 = 1.04;
/// A minimum replica count above this multiple of the mean load exists for bursts, and determines the misses whatever
/// the target.
const BURSTY_RATIO: f64 = 5.0;
/// A run begins with this multiple of the replicas that its first minute needs.
const INITIAL_HEADROOM: f64 = 1.3;
/// The first step in tuning a baseline's target, on a logarithmic scale.
const TARGET_STEP: f64 = 0.2;
/// The first step in tuning a safety margin.
const MARGIN_STEP: f64 = 0.8;
/// Factor by which the step grows until the budget is bracketed.
const STEP_GROWTH: f64 = 1.6;
const ROUNDING_RNG_STREAM: u64 = 4;
const REQUESTS_RNG_STREAM: u64 = 5;

/// A service, and its requests.
#[derive(Debug)]
pub struct ServingWorkload<'l> {
    load: LoadTrace,
    /// Requests from which only the token counts are sampled.
    lengths: &'l [LlmRequest],
    config: ServingConfig,
    /// An autoscaler that has observed the history before the run.
    autoscaler: ServiceAutoscaler,
    /// In-flight requests of a saturated replica if none of them waited.
    concurrency: f64,
    seed: u64,
}

/// The load and latency objective of a service.
#[derive(Clone, Copy, Debug)]
pub struct ServiceDemand {
    /// The series is scaled to keep this many replicas busy on average.
    pub replicas: f64,
    /// Time from a replica's start until it is ready.
    pub startup: Micros,
    /// The target for the time to first token.
    pub ttft_target: Micros,
    /// Share of requests that may miss the target.
    pub miss_budget: f64,
}

impl<'l> ServingWorkload<'l> {
    /// Builds a workload from request counts per `step_s` seconds.
    pub fn new(
        (counts, step_s): (&[f64], f64),
        lengths: &'l [LlmRequest],
        server: ServerModel,
        demand: ServiceDemand,
        seed: u64,
    ) -> Self {
        let mean = |length: fn(&LlmRequest) -> u32| {
            lengths.iter().map(length).map(f64::from).sum::<f64>() / lengths.len().max(1) as f64
        };
        let (replica_rps, lone_request_s) = server.throughput(
            mean(|request| request.input_tokens),
            mean(|request| request.output_tokens),
        );
        let total = demand.replicas * replica_rps * step_s * counts.len() as f64;
        let scale = total / counts.iter().sum::<f64>().max(1.0);
        // Random rounding preserves the mean of the scaled counts.
        let mut rng = ScalingRng::new(seed, ROUNDING_RNG_STREAM);
        let counts: Vec<_> = counts
            .iter()
            .map(|count| (count * scale + rng.uniform()).floor())
            .collect();
        let limits = ScalingParams {
            min_replicas: 0,
            max_replicas: berth_types::service::MAX_REPLICAS,
            miss_budget: demand.miss_budget,
            replica_rpm: 60.0 * replica_rps,
            startup_s: demand.startup as f64 / SECOND as f64,
        };
        let load = LoadTrace::new(spread_over_ticks(&counts, step_s, seed), limits);

        // Only the second half and a warm-up are simulated. Earlier ticks just give the autoscaler its history.
        let [_, measured] = load.halves();
        let from = measured.start.saturating_sub(WARM_UP_TICKS);
        let mut autoscaler = ServiceAutoscaler::default();
        for (tick, count) in (0..).zip(&load.requests[..from]) {
            autoscaler
                .observer
                .record_tick(tick, *count, limits.startup_s);
        }

        let first_minute: f32 = load.requests[from..].iter().take(TICKS_PER_MINUTE).sum();
        let initial_replicas = INITIAL_HEADROOM * f64::from(first_minute) / limits.replica_rpm;
        let config = ServingConfig {
            server,
            router: RoutingPolicy::Berth,
            replica_range: (limits.min_replicas, limits.max_replicas),
            initial_replicas: (initial_replicas.ceil() as u32).min(limits.max_replicas),
            startup: demand.startup,
            ttft_target: demand.ttft_target,
            miss_budget: demand.miss_budget,
            client_timeout: CLIENT_TIMEOUT.max(demand.ttft_target),
            from: from as Micros * TICK,
            measured: measured.start as Micros * TICK..measured.end as Micros * TICK,
        };
        Self {
            load,
            lengths,
            config,
            autoscaler,
            // Little's law.
            concurrency: replica_rps * lone_request_s,
            seed,
        }
    }

    /// This workload as input for the fluid model.
    pub fn load(&self) -> &LoadTrace {
        &self.load
    }

    /// Generates the requests, which are identical in every run.
    fn requests(&self) -> impl Iterator<Item = LlmRequest> {
        let mut rng = ScalingRng::new(self.seed, REQUESTS_RNG_STREAM);
        let ticks = (0..)
            .zip(&self.load.requests)
            .skip((self.config.from / TICK) as usize);
        ticks.flat_map(move |(tick, count): (Micros, _)| {
            let mut requests: Vec<_> = (0..*count as usize)
                .filter_map(|_| {
                    let sample = self.lengths.get(rng.index(self.lengths.len()))?;
                    Some(LlmRequest {
                        arrival: tick * TICK + (rng.uniform() * TICK as f64) as Micros,
                        input_tokens: sample.input_tokens,
                        output_tokens: sample.output_tokens,
                        blocks: Vec::new(),
                    })
                })
                .collect();
            requests.sort_unstable_by_key(|request| request.arrival);
            requests
        })
    }

    /// Simulates once, with a fixed safety `margin` or, for `None`, one that the autoscaler adapts.
    fn run(
        &self,
        margin: Option<f64>,
        decide: impl FnMut(&mut ServiceAutoscaler, u64, &TickSummary) -> u32,
    ) -> ServingOutcome {
        let mut autoscaler = self.autoscaler.clone();
        if let Some(margin) = margin {
            autoscaler.scaler.margin = SafetyMargin(margin);
            autoscaler.scaler.is_margin_fixed = true;
        }
        simulate(&self.config, self.requests(), autoscaler, decide)
    }

    fn run_learned(&self, network: &ScalerNetwork, margin: Option<f64>) -> ServingOutcome {
        self.run(margin, |autoscaler, _, summary| {
            autoscaler.decide(summary, Some(network)).replicas
        })
    }

    /// Runs a baseline from the fluid model's best settings. Tunes its target, and also its minimum if that covers
    /// bursts.
    fn run_baseline<C: ScalingController>(
        &self,
        build: impl Fn(f64, u32) -> C,
    ) -> Option<ScalingOutcome> {
        let (log_headroom, min) = compare::best_settings(&self.load, &build)?;
        let is_bursty = f64::from(min) > BURSTY_RATIO * compare::mean_replicas(&self.load);
        let run = |extra_log_headroom: f64| {
            let factor = if is_bursty {
                extra_log_headroom.exp()
            } else {
                1.0
            };
            let min = (f64::from(min) * factor).round() as u32;
            let target_utilisation = (-log_headroom - extra_log_headroom).exp();
            let mut controller = build(target_utilisation, min);
            self.run(None, |_, tick, summary| {
                // Baselines measure load in replicas. `in_flight` already includes the queued requests.
                let stats = ServiceTickStats {
                    in_flight: summary.in_flight / self.concurrency,
                    queued: 0.0,
                    ..summary.stats
                };
                controller.desired_replicas(&self.load, tick as usize, &stats)
            })
        };
        let budget = self.config.miss_budget;
        Some(tune_to_budget(0.0, TARGET_STEP, budget, run))
    }

    /// Evaluates one of [`SCALERS`] on the second half of the series. `shipped` is the trained network.
    pub fn outcome(&self, name: &str, shipped: &ScalerNetwork) -> Option<ScalingOutcome> {
        let tuned = |network: &ScalerNetwork| {
            let [_, measured] = self.load.halves();
            let (margin, _) = compare::tune_margin(&self.load, network, &measured);
            tune_to_budget(margin, MARGIN_STEP, self.config.miss_budget, |margin| {
                self.run_learned(network, Some(margin))
            })
        };
        Some(match name {
            "hpa" => self.run_baseline(|target, min| {
                HpaBaseline::new(target, min, HpaBaseline::DEFAULT_SETTINGS)
            })?,
            "kpa" => self.run_baseline(|target, min| {
                KpaBaseline::new(target, min, KpaBaseline::DEFAULT_SETTINGS)
            })?,
            // A network of zeros leaves the forecast unadjusted.
            "forecast" => tuned(&ScalerNetwork::zeros()),
            "learned" => tuned(shipped),
            "learned-untuned" => to_fluid_outcome(&self.run_learned(&ScalerNetwork::zeros(), None)),
            "reactive" => to_fluid_outcome(&self.run(None, reactive_decision)),
            _ => return None,
        })
    }
}

fn to_fluid_outcome(outcome: &ServingOutcome) -> ScalingOutcome {
    ScalingOutcome {
        replica_hours: outcome.replica_hours,
        miss_rate: outcome.miss_rate,
        starts: outcome.starts,
    }
}

/// Finds the outcome whose miss rate equals the budget, by interpolating between a run above and one below. A higher
/// `knob` must give fewer misses. Returns the nearest run if the budget is never bracketed.
fn tune_to_budget(
    mut knob: f64,
    mut step: f64,
    budget: f64,
    run: impl Fn(f64) -> ServingOutcome,
) -> ScalingOutcome {
    // Positive above the budget. The floor keeps the logarithm finite for a run without misses.
    let excess = |outcome: &ServingOutcome| (outcome.miss_rate / budget).max(1e-3).ln();
    // Where the budget lies between two runs, from 0 at `over` to 1 at `under`.
    let crossing = |over: &ServingOutcome, under: &ServingOutcome| {
        excess(over) / (excess(over) - excess(under))
    };
    let mut above = None;
    let mut below = None;
    for _ in 0..MAX_RUNS {
        let outcome = run(knob);
        let is_above = excess(&outcome) > 0.0;
        if is_above {
            above = Some((knob, outcome));
        } else {
            below = Some((knob, outcome));
        }
        if let Some(((low, over), (high, under))) = above.zip(below) {
            // A bracketed result is interpolated, so it need not be as close as one that is returned as it is.
            if excess(&outcome).abs() < 4.0 * TOLERANCE.ln() {
                break;
            }
            // The clamp makes the bracket shrink even if the crossing is near one end.
            knob = low + crossing(&over, &under).clamp(0.15, 0.85) * (high - low);
        } else if excess(&outcome).abs() < TOLERANCE.ln() / 2.0 {
            break;
        } else {
            knob += if is_above { step } else { -step };
            step *= STEP_GROWTH;
        }
    }

    let (over, under) = match (above, below) {
        (Some((_, over)), Some((_, under))) => (over, under),
        (Some((_, nearest)), None) | (None, Some((_, nearest))) => {
            return to_fluid_outcome(&nearest);
        }
        (None, None) => return ScalingOutcome::default(),
    };
    let share = crossing(&over, &under);
    let interpolate = |over: f64, under: f64| over + share * (under - over);
    ScalingOutcome {
        replica_hours: interpolate(over.replica_hours, under.replica_hours),
        miss_rate: budget,
        starts: interpolate(over.starts as f64, under.starts as f64).round() as u64,
    }
}

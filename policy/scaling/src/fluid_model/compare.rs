//! Compares autoscalers on the second half of a load trace. The first half is their history.

use std::collections::BTreeSet;
use std::ops::Range;

use super::baselines::{FixedReplicas, HpaBaseline, KpaBaseline, OracleScaler};
use super::load::LoadTrace;
use super::{BerthController, ScalingController, ScalingOutcome, simulate, training};
use crate::network::ScalerNetwork;
use crate::scaler::ReplicaScaler;
use crate::{MINUTES_PER_DAY, TICK_S, TICKS_PER_MINUTE};

const BISECTION_STEPS: usize = 10;
/// Ticks that a non-learning scaler runs before evaluation begins.
pub const WARM_UP_TICKS: usize = MINUTES_PER_DAY / 8 * TICKS_PER_MINUTE;
/// The search range for a baseline's headroom, `ln(replicas / load)`.
const LOG_HEADROOM_RANGE: (f64, f64) = (-1.0, 6.0);
/// Minimum replica counts to try, as multiples of the mean load.
const MIN_REPLICA_FACTORS: [f64; 12] = [
    0.0, 0.5, 1.0, 1.5, 2.0, 3.0, 5.0, 8.0, 12.0, 18.0, 27.0, 60.0,
];
/// The search range for Berth's safety margin, in units of the forecast's error.
const MARGIN_RANGE: (f64, f64) = (-4.0, 20.0);

/// Each scaler's name in the results, and its description.
pub const SCALERS: [(&str, &str); 11] = [
    ("fixed", "fixed replica count"),
    ("hpa", "Kubernetes' HPA with default windows"),
    ("kpa", "Knative's KPA with default windows"),
    (
        "hpa-tuned",
        "HPA with the windows that were best in the first half",
    ),
    (
        "kpa-tuned",
        "KPA with the windows that were best in the first half",
    ),
    ("forecast", "Berth's forecast without the network"),
    ("learned", "Berth with the shipped weights"),
    (
        "learned-own",
        "Berth with weights trained on the first half, if they beat the forecast there",
    ),
    ("clairvoyant", "oracle that knows the future load"),
    (
        "learned-untuned",
        "Berth as a new service gets it: the forecast, given only the target",
    ),
    (
        "reactive",
        "Berth's reactive rule for services without a history, untuned",
    ),
];

/// Bisects for the cheapest parameter value that stays within the miss budget, and returns it with its outcome. A
/// higher value must miss less. If no value is within the budget, returns the highest.
pub fn tune_to_budget(
    (mut low, mut high): (f64, f64),
    budget: f64,
    run: impl Fn(f64) -> ScalingOutcome,
) -> (f64, ScalingOutcome) {
    let mut best: Option<(f64, ScalingOutcome)> = None;
    for _ in 0..BISECTION_STEPS {
        let parameter = (low + high) / 2.0;
        let outcome = run(parameter);
        if outcome.miss_rate > budget {
            low = parameter;
            continue;
        }
        high = parameter;
        if best.is_none_or(|(_, best)| outcome.replica_hours <= best.replica_hours) {
            best = Some((parameter, outcome));
        }
    }
    best.unwrap_or_else(|| (high, run(high)))
}

/// Runs Berth's scaler with a fixed margin.
pub fn run_with_margin(
    load: &LoadTrace,
    network: &ScalerNetwork,
    margin: f64,
    ticks: &Range<usize>,
) -> ScalingOutcome {
    let mut controller = BerthController::with_fixed_margin(network, margin);
    let from = ticks.start.saturating_sub(WARM_UP_TICKS);
    simulate(load, &mut controller, from, ticks.clone())
}

/// Finds, in hindsight, the margin that meets the miss budget.
pub fn tune_margin(
    load: &LoadTrace,
    network: &ScalerNetwork,
    ticks: &Range<usize>,
) -> (f64, ScalingOutcome) {
    tune_to_budget(MARGIN_RANGE, load.params.miss_budget, |margin| {
        run_with_margin(load, network, margin, ticks)
    })
}

/// The replicas that the load keeps busy on average.
pub fn mean_replicas(load: &LoadTrace) -> f64 {
    let total: f64 = load.requests.iter().copied().map(f64::from).sum();
    total * TICKS_PER_MINUTE as f64 / load.requests.len() as f64 / load.params.replica_rpm
}

fn tuned_outcome<C: ScalingController>(
    load: &LoadTrace,
    ticks: &Range<usize>,
    build: impl Fn(f64) -> C,
) -> ScalingOutcome {
    let (_, outcome) = tune_target(load, ticks, build);
    outcome
}

/// Finds the cheapest target utilisation within the miss budget, and returns it as `ln(replicas / load)`.
fn tune_target<C: ScalingController>(
    load: &LoadTrace,
    ticks: &Range<usize>,
    build: impl Fn(f64) -> C,
) -> (f64, ScalingOutcome) {
    let from = ticks.start.saturating_sub(WARM_UP_TICKS);
    let outcome =
        |log_headroom: f64| simulate(load, &mut build((-log_headroom).exp()), from, ticks.clone());
    tune_to_budget(LOG_HEADROOM_RANGE, load.params.miss_budget, outcome)
}

/// An outcome, and the setting that produced it.
#[derive(Clone, Copy)]
struct TuningTrial<S> {
    setting: S,
    outcome: ScalingOutcome,
}

/// Returns the cheaper trial within the miss budget, or else the one with fewer misses. Ties keep `best`.
fn better<S>(load: &LoadTrace, best: TuningTrial<S>, trial: TuningTrial<S>) -> TuningTrial<S> {
    let cost = |outcome: &ScalingOutcome| {
        let miss_rate = outcome.miss_rate.max(load.params.miss_budget);
        (miss_rate, outcome.replica_hours)
    };
    if cost(&trial.outcome) < cost(&best.outcome) {
        trial
    } else {
        best
    }
}

/// Finds the best minimum replica count. Without a minimum, no target utilisation copes with a burst after an idle
/// period.
fn tune_minimum<C: ScalingController>(
    load: &LoadTrace,
    ticks: &Range<usize>,
    build: impl Fn(f64, u32) -> C,
) -> TuningTrial<u32> {
    let try_minimum = |minimum: u32| TuningTrial {
        setting: minimum,
        outcome: tuned_outcome(load, ticks, |target| build(target, minimum)),
    };
    let mean = mean_replicas(load);
    let [lowest, higher @ ..] = MIN_REPLICA_FACTORS
        .map(|factor| ((factor * mean).round() as u32).max(load.params.min_replicas));
    let mut best = try_minimum(lowest);
    for minimum in higher {
        // Skip a minimum that alone costs more than the best outcome within the budget.
        let min_hours = f64::from(minimum) * (ticks.len() as u64 * TICK_S) as f64 / 3_600.0;
        let is_over_budget = best.outcome.miss_rate > load.params.miss_budget;
        if is_over_budget || min_hours < best.outcome.replica_hours {
            best = better(load, best, try_minimum(minimum));
        }
    }

    // Refine the result downwards, since the grid is coarse and the minimum can account for the whole cost.
    let mut step = best.setting / 5;
    while step > 0 {
        let lower = best.setting.saturating_sub(step);
        best = better(load, best, try_minimum(lower.max(load.params.min_replicas)));
        step /= 2;
    }
    best
}

/// The headroom, as `ln(replicas / load)`, and the minimum replica count with which a baseline is cheapest in the
/// second half.
pub fn best_settings<C: ScalingController>(
    load: &LoadTrace,
    build: impl Fn(f64, u32) -> C,
) -> Option<(f64, u32)> {
    let [_, evaluated] = load.halves();
    let minimum = tune_minimum(load, &evaluated, &build).setting;
    let (log_headroom, _) = tune_target(load, &evaluated, |target| build(target, minimum));
    Some((log_headroom, minimum))
}

/// Evaluates a baseline with the windows that were cheapest in the first half.
fn tune_windows<S: Copy, C: ScalingController>(
    load: &LoadTrace,
    defaults: S,
    grid: impl Iterator<Item = S>,
    build: impl Fn(f64, u32, S) -> C,
) -> Option<ScalingOutcome> {
    let [past, evaluated] = load.halves();
    // Leave room for the warm-up.
    let past = past.start + WARM_UP_TICKS.min(past.len() / 4)..past.end;
    let with_defaults = |target, minimum| build(target, minimum, defaults);
    let minimum = tune_minimum(load, &past, with_defaults).setting;
    let minimums = BTreeSet::from([load.params.min_replicas, minimum]);
    let pairs = grid.flat_map(|windows| minimums.iter().map(move |minimum| (windows, *minimum)));
    let trials = pairs.map(|(windows, minimum)| TuningTrial {
        setting: windows,
        outcome: tuned_outcome(load, &past, |target| build(target, minimum, windows)),
    });
    let best = trials.reduce(|best, trial| better(load, best, trial))?;
    let with_best = |target, minimum| build(target, minimum, best.setting);
    Some(tune_minimum(load, &evaluated, with_best).outcome)
}

/// Evaluates one of [`SCALERS`] on the second half. All but `learned-untuned` and `reactive` are tuned in hindsight to
/// the same miss budget. Returns `None` for an unknown name.
pub fn evaluate_scaler(
    name: &str,
    load: &LoadTrace,
    shipped: &ScalerNetwork,
    seed: u64,
) -> Option<ScalingOutcome> {
    let [past, evaluated] = load.halves();
    // A network of zeros leaves the forecast unchanged.
    let forecast = ScalerNetwork::zeros();
    let run_untuned = |network| {
        let mut controller = BerthController(network, ReplicaScaler::default());
        simulate(load, &mut controller, 0, evaluated.clone())
    };
    let run_tuned = |network: &ScalerNetwork| {
        let (_, outcome) = tune_margin(load, network, &evaluated);
        outcome
    };
    Some(match name {
        "fixed" => {
            let mean = mean_replicas(load);
            tuned_outcome(load, &evaluated, |target| {
                FixedReplicas(((mean / target).ceil() as u32).min(load.params.max_replicas))
            })
        }
        "hpa" => {
            let build = |target, min| HpaBaseline::new(target, min, HpaBaseline::DEFAULT_SETTINGS);
            tune_minimum(load, &evaluated, build).outcome
        }
        "kpa" => {
            let build = |target, min| KpaBaseline::new(target, min, KpaBaseline::DEFAULT_SETTINGS);
            tune_minimum(load, &evaluated, build).outcome
        }
        "hpa-tuned" => tune_hpa(load)?,
        "kpa-tuned" => tune_kpa(load)?,
        "forecast" => run_tuned(&forecast),
        "learned" => run_tuned(shipped),
        "learned-own" => match training::fine_tune(load, (None, shipped), past, seed) {
            Some(tuned) if tuned.is_improvement() => run_tuned(&tuned.network),
            _ => run_tuned(&forecast),
        },
        "clairvoyant" => tuned_outcome(load, &evaluated, |target| OracleScaler::new(load, target)),
        "learned-untuned" => run_untuned(Some(&forecast)),
        "reactive" => run_untuned(None),
        _ => return None,
    })
}

fn tune_hpa(load: &LoadTrace) -> Option<ScalingOutcome> {
    let windows = [0, 60, 300, 900, 1_800, 3_600];
    let grid = [10, 60, 180, 600]
        .into_iter()
        .flat_map(|metric_s| windows.map(|window_s| (metric_s, window_s)));
    tune_windows(load, HpaBaseline::DEFAULT_SETTINGS, grid, HpaBaseline::new)
}

fn tune_kpa(load: &LoadTrace) -> Option<ScalingOutcome> {
    let mut grid = Vec::new();
    for window_s in [20, 60, 180, 600, 3_600] {
        for delay_s in [0, 300, 900, 3_600] {
            for panic_percent in [200, 1_000] {
                grid.push((window_s, delay_s, panic_percent));
            }
        }
    }
    let defaults = KpaBaseline::DEFAULT_SETTINGS;
    tune_windows(load, defaults, grid.into_iter(), KpaBaseline::new)
}

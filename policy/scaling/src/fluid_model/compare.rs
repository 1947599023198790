//! Compares autoscalers on the second half of a load trace. The first half is their history.

use std::collections::BTreeSet;
use std::ops::Range;

use super::baselines::{FixedReplicas, HpaBaseline, KpaBaseline, OracleScaler};
use super::load::LoadTrace;
use super::{BerthController, ScalingController, ScalingOutcome, simulate, training};
use crate::network::ScalerNetwork;
use crate::scaler::{ReplicaScaler, SafetyMargin};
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

/// Bisects for the cheapest parameter value that stays within the miss budget. A higher value must miss less.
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
    let mut scaler = ReplicaScaler::default();
    scaler.margin = SafetyMargin(margin);
    scaler.is_margin_fixed = true;
    let from = ticks.start.saturating_sub(WARM_UP_TICKS);
    simulate(
        load,
        &mut BerthController(Some(network), scaler),
        from,
        ticks.clone(),
    )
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
    tune_target(load, ticks, build).1
}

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

/// The cheapest trial within the miss budget, or else the one with the fewest misses.
fn cheapest<T>(
    load: &LoadTrace,
    trials: impl Iterator<Item = (ScalingOutcome, T)>,
) -> Option<(ScalingOutcome, T)> {
    let cost = |outcome: &ScalingOutcome| {
        (
            outcome.miss_rate.max(load.params.miss_budget),
            outcome.replica_hours,
        )
    };
    trials.reduce(|best, trial| {
        if cost(&trial.0) < cost(&best.0) {
            trial
        } else {
            best
        }
    })
}

/// Finds the best minimum replica count. Without a minimum, no target utilisation copes with a burst after an idle
/// period.
fn tune_minimum<C: ScalingController>(
    load: &LoadTrace,
    ticks: &Range<usize>,
    build: impl Fn(f64, u32) -> C,
) -> Option<(ScalingOutcome, u32)> {
    let mean = mean_replicas(load);
    let minimums = MIN_REPLICA_FACTORS
        .map(|factor| ((factor * mean).round() as u32).max(load.params.min_replicas));
    let mut best: Option<(ScalingOutcome, u32)> = None;
    for minimum in minimums {
        let min_hours = f64::from(minimum) * (ticks.len() as u64 * TICK_S) as f64 / 3_600.0;
        if best.is_none_or(|(best, _)| {
            best.miss_rate > load.params.miss_budget || min_hours < best.replica_hours
        }) {
            let outcome = tuned_outcome(load, ticks, |target| build(target, minimum));
            best = cheapest(load, best.into_iter().chain([(outcome, minimum)]));
        }
    }
    // The grid is coarse, and the minimum can be all of the cost.
    let mut step = best?.1 / 5;
    while step > 0 {
        let minimum = best?.1.saturating_sub(step).max(load.params.min_replicas);
        let outcome = tuned_outcome(load, ticks, |target| build(target, minimum));
        best = cheapest(load, best.into_iter().chain([(outcome, minimum)]));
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
    let (_, minimum) = tune_minimum(load, &evaluated, &build)?;
    Some((
        tune_target(load, &evaluated, |target| build(target, minimum)).0,
        minimum,
    ))
}

/// Evaluates a baseline with the windows that were cheapest in the first half.
fn tune_windows<S: Copy, C: ScalingController>(
    load: &LoadTrace,
    (defaults, grid): (S, impl Iterator<Item = S>),
    build: impl Fn(f64, u32, S) -> C,
) -> Option<ScalingOutcome> {
    let [past, evaluated] = load.halves();
    let past = past.start + WARM_UP_TICKS.min(past.len() / 4)..past.end;
    let (_, minimum) = tune_minimum(load, &past, |target, minimum| {
        build(target, minimum, defaults)
    })?;
    let minimums = BTreeSet::from([load.params.min_replicas, minimum]);
    let pairs = grid.flat_map(|windows| minimums.iter().map(move |minimum| (windows, *minimum)));
    let trials = pairs.map(|(windows, minimum)| {
        (
            tuned_outcome(load, &past, |target| build(target, minimum, windows)),
            windows,
        )
    });
    let (_, windows) = cheapest(load, trials)?;
    Some(
        tune_minimum(load, &evaluated, |target, minimum| {
            build(target, minimum, windows)
        })?
        .0,
    )
}

/// Evaluates one of [`SCALERS`] on the second half. All but the last two are tuned in hindsight to the same miss
/// budget.
pub fn evaluate_scaler(
    name: &str,
    load: &LoadTrace,
    shipped: &ScalerNetwork,
    seed: u64,
) -> Option<ScalingOutcome> {
    let [past, evaluated] = load.halves();
    let forecast = ScalerNetwork::zeros();
    let run_untuned = |network| {
        simulate(
            load,
            &mut BerthController(network, ReplicaScaler::default()),
            0,
            evaluated.clone(),
        )
    };
    Some(match name {
        "fixed" => {
            let mean = mean_replicas(load);
            tuned_outcome(load, &evaluated, |target| {
                FixedReplicas(((mean / target).ceil() as u32).min(load.params.max_replicas))
            })
        }
        "hpa" => {
            tune_minimum(load, &evaluated, |target, minimum| {
                HpaBaseline::new(target, minimum, HpaBaseline::DEFAULT_SETTINGS)
            })?
            .0
        }
        "kpa" => {
            tune_minimum(load, &evaluated, |target, minimum| {
                KpaBaseline::new(target, minimum, KpaBaseline::DEFAULT_SETTINGS)
            })?
            .0
        }
        "hpa-tuned" => tune_hpa(load)?,
        "kpa-tuned" => tune_kpa(load)?,
        "forecast" => tune_margin(load, &ScalerNetwork::zeros(), &evaluated).1,
        "learned" => tune_margin(load, shipped, &evaluated).1,
        "learned-own" => {
            let tuned = training::fine_tune(load, (None, shipped), past, seed);
            let adopted = tuned
                .filter(|tuned| tuned.is_improvement())
                .map(|tuned| tuned.network);
            tune_margin(
                load,
                &adopted.unwrap_or_else(ScalerNetwork::zeros),
                &evaluated,
            )
            .1
        }
        "clairvoyant" => tuned_outcome(load, &evaluated, |target| OracleScaler::new(load, target)),
        "learned-untuned" => run_untuned(Some(&forecast)),
        "reactive" => run_untuned(None),
        _ => return None,
    })
}

fn tune_hpa(load: &LoadTrace) -> Option<ScalingOutcome> {
    let windows = [0, 60, 300, 900, 1_800, 3_600];
    let grid = [10, 60, 180, 600].map(|metric_s| windows.map(|window_s| (metric_s, window_s)));
    tune_windows(
        load,
        (HpaBaseline::DEFAULT_SETTINGS, grid.into_iter().flatten()),
        HpaBaseline::new,
    )
}

fn tune_kpa(load: &LoadTrace) -> Option<ScalingOutcome> {
    let grid_for = |window_s| {
        [0, 300, 900, 3_600].map(|delay_s| [200, 1_000].map(|panic| (window_s, delay_s, panic)))
    };
    let grid = [20, 60, 180, 600, 3_600].map(grid_for);
    tune_windows(
        load,
        (
            KpaBaseline::DEFAULT_SETTINGS,
            grid.into_iter().flatten().flatten(),
        ),
        KpaBaseline::new,
    )
}

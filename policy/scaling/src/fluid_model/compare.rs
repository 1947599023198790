//! Scalers side by side, on the second half of a load. The first half is their past.

use std::collections::BTreeSet;
use std::ops::Range;

use super::baselines::{Clairvoyant, Fixed, Hpa, Kpa};
use super::load::Load;
use super::{Control, Learned, Outcome, run, training};
use crate::network::Network;
use crate::scaler::{Margin, Scaler};
use crate::{DAY, MINUTE, TICK_S};

/// Halvings of the range of a knob.
const STEPS: usize = 10;
/// Ticks that a scaler runs before it is judged, if it learns nothing meanwhile.
pub const WARM_UP: usize = DAY / 8 * MINUTE;
/// Of the knob of a baseline: the logarithm of replicas over load.
const HEADROOMS: (f64, f64) = (-1.0, 6.0);
/// Times the mean load.
const MINIMUMS: [f64; 12] = [
    0.0, 0.5, 1.0, 1.5, 2.0, 3.0, 5.0, 8.0, 12.0, 18.0, 27.0, 60.0,
];
const MARGINS: (f64, f64) = (-4.0, 20.0);

/// The scalers, as they are named in results, and what each is.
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

/// The knob, and the outcome, at which no more than `budget` is missed and the least is spent. More of the knob misses less.
pub fn matched(
    (mut low, mut high): (f64, f64),
    budget: f64,
    run: impl Fn(f64) -> Outcome,
) -> (f64, Outcome) {
    let mut best: Option<(f64, Outcome)> = None;
    for _ in 0..STEPS {
        let knob = (low + high) / 2.0;
        let outcome = run(knob);
        if outcome.missed > budget {
            low = knob;
            continue;
        }
        high = knob;
        if best.is_none_or(|(_, best)| outcome.replica_hours <= best.replica_hours) {
            best = Some((knob, outcome));
        }
    }
    best.unwrap_or_else(|| (high, run(high)))
}

/// With a margin that stays.
pub fn with_margin(load: &Load, network: &Network, margin: f64, ticks: &Range<usize>) -> Outcome {
    let mut scaler = Scaler::default();
    (scaler.margin, scaler.is_fixed) = (Margin(margin), true);
    let from = ticks.start.saturating_sub(WARM_UP);
    run(
        load,
        &mut Learned(Some(network), scaler),
        from,
        ticks.clone(),
    )
}

/// The margin that keeps the budget in hindsight.
pub fn learned(load: &Load, network: &Network, ticks: &Range<usize>) -> (f64, Outcome) {
    matched(MARGINS, load.terms.budget, |margin| {
        with_margin(load, network, margin, ticks)
    })
}

/// The replicas that the load keeps busy on average.
pub fn mean_replicas(load: &Load) -> f64 {
    let all: f64 = load.requests.iter().copied().map(f64::from).sum();
    all * MINUTE as f64 / load.requests.len() as f64 / load.terms.each
}

fn by_knob<C: Control>(load: &Load, ticks: &Range<usize>, new: impl Fn(f64) -> C) -> Outcome {
    best_knob(load, ticks, new).1
}

fn best_knob<C: Control>(
    load: &Load,
    ticks: &Range<usize>,
    new: impl Fn(f64) -> C,
) -> (f64, Outcome) {
    let from = ticks.start.saturating_sub(WARM_UP);
    let outcome = |knob: f64| run(load, &mut new((-knob).exp()), from, ticks.clone());
    matched(HEADROOMS, load.terms.budget, outcome)
}

/// The cheapest of those that keep the budget, or else the one that misses least.
fn best<T>(load: &Load, tried: impl Iterator<Item = (Outcome, T)>) -> Option<(Outcome, T)> {
    let cost = |outcome: &Outcome| (outcome.missed.max(load.terms.budget), outcome.replica_hours);
    tried.reduce(|one, other| {
        if cost(&other.0) < cost(&one.0) {
            other
        } else {
            one
        }
    })
}

/// With the best of some minimums: without one, no target helps against a burst out of silence.
fn with_minimum<C: Control>(
    load: &Load,
    ticks: &Range<usize>,
    new: impl Fn(f64, u32) -> C,
) -> Option<(Outcome, u32)> {
    let mean = mean_replicas(load);
    let all = MINIMUMS.map(|times| ((times * mean).round() as u32).max(load.terms.least));
    let mut found: Option<(Outcome, u32)> = None;
    for least in all {
        let floor = f64::from(least) * (ticks.len() as u64 * TICK_S) as f64 / 3_600.0;
        if found.is_none_or(|(known, _)| {
            known.missed > load.terms.budget || floor < known.replica_hours
        }) {
            let outcome = by_knob(load, ticks, |target| new(target, least));
            found = best(load, found.into_iter().chain([(outcome, least)]));
        }
    }
    // The grid is coarse, and the minimum can be all of the cost.
    let mut step = found?.1 / 5;
    while step > 0 {
        let least = found?.1.saturating_sub(step).max(load.terms.least);
        let outcome = by_knob(load, ticks, |target| new(target, least));
        found = best(load, found.into_iter().chain([(outcome, least)]));
        step /= 2;
    }
    found
}

/// The knob and the minimum with which a baseline is cheapest in the second half. The knob is the logarithm of replicas over load.
pub fn best_settings<C: Control>(load: &Load, new: impl Fn(f64, u32) -> C) -> Option<(f64, u32)> {
    let [_, judged] = load.halves();
    let (_, least) = with_minimum(load, &judged, &new)?;
    Some((
        best_knob(load, &judged, |target| new(target, least)).0,
        least,
    ))
}

/// With the windows that were cheapest in the past.
fn tuned<S: Copy, C: Control>(
    load: &Load,
    (usual, all): (S, impl Iterator<Item = S>),
    new: impl Fn(f64, u32, S) -> C,
) -> Option<Outcome> {
    let [past, judged] = load.halves();
    let past = past.start + WARM_UP.min(past.len() / 4)..past.end;
    let (_, least) = with_minimum(load, &past, |target, least| new(target, least, usual))?;
    let minimums = BTreeSet::from([load.terms.least, least]);
    let pairs = all.flat_map(|one| minimums.iter().map(move |least| (one, *least)));
    let tried =
        pairs.map(|(one, least)| (by_knob(load, &past, |target| new(target, least, one)), one));
    let (_, windows) = best(load, tried)?;
    Some(with_minimum(load, &judged, |target, least| new(target, least, windows))?.0)
}

/// What one of [`SCALERS`] does in the second half. All but the last two have their knob set in hindsight, so that they miss alike.
pub fn outcome(name: &str, load: &Load, shipped: &Network, seed: u64) -> Option<Outcome> {
    let [past, judged] = load.halves();
    let forecast = Network::zeros();
    let as_it_is = |network| {
        run(
            load,
            &mut Learned(network, Scaler::default()),
            0,
            judged.clone(),
        )
    };
    Some(match name {
        "fixed" => {
            let mean = mean_replicas(load);
            by_knob(load, &judged, |target| {
                Fixed(((mean / target).ceil() as u32).min(load.terms.most))
            })
        }
        "hpa" => {
            with_minimum(load, &judged, |target, least| {
                Hpa::new(target, least, Hpa::DEFAULT)
            })?
            .0
        }
        "kpa" => {
            with_minimum(load, &judged, |target, least| {
                Kpa::new(target, least, Kpa::DEFAULT)
            })?
            .0
        }
        "hpa-tuned" => {
            let windows = [0, 60, 300, 900, 1_800, 3_600];
            let all =
                [10, 60, 180, 600].map(|metric_s| windows.map(|window_s| (metric_s, window_s)));
            tuned(load, (Hpa::DEFAULT, all.into_iter().flatten()), Hpa::new)?
        }
        "kpa-tuned" => {
            let with = |window_s| {
                [0, 300, 900, 3_600]
                    .map(|delay_s| [200, 1_000].map(|panic| (window_s, delay_s, panic)))
            };
            let all = [20, 60, 180, 600, 3_600].map(with);
            tuned(
                load,
                (Kpa::DEFAULT, all.into_iter().flatten().flatten()),
                Kpa::new,
            )?
        }
        "forecast" => learned(load, &Network::zeros(), &judged).1,
        "learned" => learned(load, shipped, &judged).1,
        "learned-own" => {
            let own = training::own(load, (None, shipped), past, seed);
            let taken = own.filter(|own| own.wins()).map(|own| own.network);
            learned(load, &taken.unwrap_or_else(Network::zeros), &judged).1
        }
        "clairvoyant" => by_knob(load, &judged, |share| Clairvoyant::new(load, share)),
        "learned-untuned" => as_it_is(Some(&forecast)),
        "reactive" => as_it_is(None),
        _ => return None,
    })
}

//! Services: weights for each one of a cluster from its own requests, and the table of all scalers on the recorded series.

use std::collections::BTreeMap;
use std::io::Write;

use berth_policy::learned::ModelArtifact;
use berth_replica::{learned_scaling, request_history};
use berth_scaling::fluid_model::ScalingOutcome;
use berth_scaling::fluid_model::compare::{SCALERS, evaluate_scaler};
use berth_scaling::fluid_model::load::{LoadTrace, spread_over_ticks};
use berth_scaling::fluid_model::training::{self, FineTunedNetwork};
use berth_scaling::network::ScalerNetwork;
use berth_scaling::scaler::ScalingParams;
use berth_scaling::{MINUTES_PER_DAY, TICKS_PER_MINUTE};
use berth_sim::load::requests;
use berth_sim::runner::in_parallel;
use berth_sim::statistics::mean_or_zero;
use berth_state::State;
use berth_types::ServiceName;

use crate::workloads::traces;

/// Below `requests` of the traces. Every other one, from the first, is trained on.
pub const SERIES: [&str; 16] = [
    "azure-functions-2019/azfn-01f168",
    "azure-functions-2019/azfn-12f4b1",
    "azure-functions-2019/azfn-2aec78",
    "azure-functions-2019/azfn-385893",
    "azure-functions-2019/azfn-41d587",
    "azure-functions-2019/azfn-83c586",
    "azure-functions-2019/azfn-9c61f9",
    "azure-functions-2019/azfn-a4cd33",
    "azure-functions-2019/azfn-c531d4",
    "microsoft-monitoring-2018/ms-ingress-01",
    "microsoft-monitoring-2018/ms-ingress-03",
    "microsoft-monitoring-2018/ms-ingress-04",
    "microsoft-monitoring-2018/ms-ingress-05",
    "microsoft-monitoring-2018/ms-machine-01",
    "nasa-1995/nasa-1995",
    "servegen-2025/servegen-m-mid",
];
/// Services with weights of their own: more would not fit an artifact.
const MOST_SERVICES: usize = 64;

/// The first two weeks of one of [`SERIES`], as `berth-sim scale` takes it by default.
///
/// # Errors
/// If it is not there.
pub fn recorded(name: &str) -> anyhow::Result<LoadTrace> {
    let series = requests::load(
        &traces()?.join(format!("requests/{name}.csv.gz")),
        None,
        60.0,
    )?;
    let mut ticks = spread_over_ticks(&series.counts, series.step_s, 0);
    ticks.truncate(14 * MINUTES_PER_DAY * TICKS_PER_MINUTE);
    Ok(LoadTrace::for_replicas(ticks, 8.0, 120.0, 0.01))
}

/// As a leader has counted and measured it.
fn load_of(state: &State, name: &ServiceName, seed: u64) -> Option<LoadTrace> {
    let (job, service) = state.service_versions(name).pop()?;
    let spec = job
        .spec
        .service
        .as_ref()
        .filter(|spec| spec.min_replicas < spec.max_replicas)?;
    let terms = ScalingParams {
        min_replicas: spec.min_replicas,
        max_replicas: spec.max_replicas,
        miss_budget: spec.error_budget(),
        replica_rpm: learned_scaling(state, name).capacity.estimate(None)?.rpm,
        startup_s: service.start_ms?.max(1_000) as f64 / 1_000.0,
    };
    let counts: Vec<_> = request_history(state, name)
        .counts()
        .iter()
        .map(|count| f64::from(count.round()))
        .collect();
    Some(LoadTrace::new(
        spread_over_ticks(&counts, 60.0, seed),
        terms,
    ))
}

/// What each service of a cluster has learned that has enough of a history, by `USER/NAME`.
///
/// # Errors
/// If a thread breaks off.
pub fn train(
    state: &State,
    present: &ModelArtifact,
    seed: u64,
    threads: usize,
) -> anyhow::Result<BTreeMap<String, FineTunedNetwork>> {
    let names: Vec<_> = state.services.keys().collect();
    let trained = in_parallel(threads, names.len(), &|at| {
        let before = present
            .scalers
            .get(&names[at].to_string())
            .and_then(|own| ScalerNetwork::from_weights(own));
        let load = load_of(state, names[at], seed);
        let shipped = ScalerNetwork::shipped();
        let weights = (before.as_ref(), &shipped);
        Ok(load.and_then(|load| training::fine_tune(&load, weights, 0..load.requests.len(), seed)))
    })?;
    let trained = names.into_iter().zip(trained);
    Ok(trained
        .filter_map(|(name, own)| Some((name.to_string(), own?)))
        .take(MOST_SERVICES)
        .collect())
}

/// Gives an artifact the weights that have won, and tells of all.
pub fn adopt(
    artifact: &mut ModelArtifact,
    trained: &BTreeMap<String, FineTunedNetwork>,
) -> Vec<String> {
    if !trained.is_empty() {
        artifact
            .scalers
            .retain(|name, _| trained.contains_key(name));
    }
    let told = trained.iter().map(|(name, own)| {
        if own.is_improvement() {
            artifact.scalers.insert(name.clone(), own.network.0.to_vec());
        }
        let verdict = if own.is_improvement() { "takes" } else { "rejects" };
        format!("service {name} {verdict} new weights, under which its newest requests cost {:.3} times as much", own.cost_ratio)
    });
    told.collect()
}

/// Prints each scaler beside the better of HPA and KPA, as geometric means.
///
/// # Errors
/// If a file is not there or not sound.
pub fn evaluate(_: &ModelArtifact, threads: usize, out: &mut dyn Write) -> anyhow::Result<()> {
    let shipped = ScalerNetwork::shipped();
    let all = in_parallel(threads, SERIES.len(), &|at| {
        let load = recorded(SERIES[at])?;
        Ok(SCALERS
            .iter()
            .filter_map(|(name, _)| Some((*name, evaluate_scaler(name, &load, &shipped, 0)?)))
            .collect::<BTreeMap<_, _>>())
    })?;
    let better = |of: &BTreeMap<&str, ScalingOutcome>, names: &[&str]| {
        let kept = names
            .iter()
            .map(|name| of[name])
            .min_by(|one, other| one.replica_hours.total_cmp(&other.replica_hours));
        kept.unwrap_or_default()
    };
    for (title, first, step) in [
        ("series that the weights were not trained on", 1, 2),
        ("all series", 0, 1),
    ] {
        let some: Vec<_> = all.iter().skip(first).step_by(step).collect();
        writeln!(
            out,
            "{} {title}:\n\n| scaler | replica-hours vs default HPA/KPA | vs tuned | starts vs tuned | series with at most 1.5 % \
             missed |\n| --- | --- | --- | --- | --- |",
            some.len()
        )?;
        for (name, _) in SCALERS {
            let ratio = |others: &[&str], figure: fn(ScalingOutcome) -> f64| {
                mean_or_zero(
                    &some
                        .iter()
                        .map(|of| (figure(of[name]) / figure(better(of, others))).ln())
                        .collect::<Vec<_>>(),
                )
                .exp()
            };
            let hours = |one: ScalingOutcome| one.replica_hours;
            let tuned = ["hpa-tuned", "kpa-tuned"];
            let kept = some.iter().filter(|of| of[name].miss_rate <= 0.015).count();
            let starts = ratio(&tuned, |one| one.starts as f64 + 1.0);
            writeln!(
                out,
                "| `{name}` | {:.3} | {:.3} | {starts:.2} | {kept} |",
                ratio(&["hpa", "kpa"], hours),
                ratio(&tuned, hours)
            )?;
        }
        writeln!(out)?;
    }
    Ok(())
}

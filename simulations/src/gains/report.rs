//! Each claimed gain with its definition, what was found, and whether that is enough.

use std::collections::BTreeMap;

use clap::ValueEnum;

use super::limit::{Limit, Pressure, TOLERANCE};
use super::search::{EPOCHS, REDUCTION, RUNGS, TRIALS, WORKERS};
use super::trials::{Bench, Found, GANG_DAYS, GANGS, SEARCHES, Side, Trial};
use crate::compare::plots::{Curve, lines};
use crate::output;

/// The speed of twice the workers, as everywhere in this report.
const DOUBLED: f64 = 1.6;

type Results = BTreeMap<Trial, Found>;
type Limits = BTreeMap<(Side, Pressure), Limit>;

/// A row of the table.
struct Gain {
    claim: &'static str,
    /// None if jobs that it needs have not ended, or a limit lies beyond the search.
    found: Option<(String, bool)>,
    definition: String,
    /// It is mostly [`DOUBLED`], which no run has measured.
    is_assumed: bool,
}

impl Gain {
    fn percent(claim: &'static str, least: f64, found: Option<f64>, definition: &str) -> Self {
        Self {
            claim,
            found: found.map(|found| (format!("{:.0} %", found.round() + 0.0), found >= least)),
            definition: definition.to_owned(),
            is_assumed: false,
        }
    }

    fn row(&self) -> String {
        let (found, verdict) = match &self.found {
            None => ("-", "not measured"),
            Some((found, false)) => (found.as_str(), "falls short"),
            Some((found, true)) if self.is_assumed => (found.as_str(), "assumed, not shown"),
            Some((found, true)) => (found.as_str(), "met"),
        };
        format!("| {} | {found} | {verdict} |\n", self.claim)
    }
}

fn of_the_workload(results: &Results, limits: &Limits) -> Vec<Gain> {
    let sides =
        |trial: fn(Side) -> Trial| [Side::Plain, Side::Berth].map(|side| results[&trial(side)]);
    let [plain, berth] = sides(Trial::Recorded);
    let less = |plain: Option<f64>, berth: Option<f64>| Some(100.0 * (1.0 - berth? / plain?));
    let limit = |side, pressure| limits[&(side, pressure)].percent.map(f64::from);
    let less_at = |pressure| less(limit(Side::Plain, pressure), limit(Side::Berth, pressure));
    let more_held =
        (plain.utilisation > 0.0).then(|| 100.0 * (berth.utilisation / plain.utilisation - 1.0));
    vec![
        Gain::percent(
            "43 % more throughput",
            43.0,
            less_at(Pressure::Load).map(|less| -less),
            &format!(
                "The highest arrival rate at which the mean completion time is at most {TOLERANCE} times the baseline's at the \
                 recorded rate. The search is accurate to 4 %, and goes up to {} % of the recorded rate.",
                Pressure::Load.range().1
            ),
        ),
        Gain::percent(
            "27 % less latency",
            27.0,
            less(plain.completion, berth.completion),
            "Mean time from a job's submission to its end.",
        ),
        Gain::percent(
            "35 % fewer resources",
            35.0,
            less_at(Pressure::Nodes),
            &format!(
                "The fewest nodes that meet the same bound on completion time, searched down to {} % of the cluster. The gains in \
                 resources, throughput and latency are alternatives, and do not add up.",
                Pressure::Nodes.range().1
            ),
        ),
        Gain::percent(
            "40 to 70 % more utilisation",
            40.0,
            more_held,
            "Share of all GPUs allocated to jobs, including borrowed GPUs, from the first arrival to the last.",
        ),
    ]
}

/// With early stopping on Berth's side alone, and on both.
fn of_searches(results: &Results) -> [Gain; 2] {
    let less = |plain_stops_early| {
        let hours = |side, stops_early| results[&Trial::Search(side, stops_early)].search;
        Some(100.0 * (1.0 - hours(Side::Berth, true)? / hours(Side::Plain, plain_stops_early)?))
    };
    let definition = format!(
        "Mean duration of {SEARCHES} hyperparameter searches among the other jobs, each with {TRIALS} one-hour trials on {WORKERS} \
         GPUs. The baseline runs every trial to its end. Under Berth, one trial in {REDUCTION} goes on after each of the epochs \
         {RUNGS:?} of {EPOCHS}, as in examples/sweep. Scores are drawn at random, and the quality of the result is not simulated."
    );
    [
        Gain::percent(
            "80 % less time for a search",
            80.0,
            less(false),
            &definition,
        ),
        Gain::percent(
            "the same if the baseline stops trials early, too",
            80.0,
            less(true),
            "The scheduler's own part of that gain. Early stopping is the search library's work, under any scheduler.",
        ),
    ]
}

/// The speed of a job alone, where one node without faults has 1.
fn speed(results: &Results, side: Side, nodes: u32) -> Option<f64> {
    let kept = (GANG_DAYS * 24) as f64 / results[&Trial::Gang(side, nodes)].completion?;
    Some(kept * DOUBLED.powf(f64::from(nodes).log2()))
}

fn of_one_job(results: &Results) -> [Gain; 2] {
    let ratio = |side, nodes, to| Some(speed(results, side, nodes)? / speed(results, side, to)?);
    let loss = |side| ratio(side, 8, 4).map(|faster| 100.0 * (1.0 - faster / 2.0));
    let (losses, faster) = (
        loss(Side::Berth).zip(loss(Side::Plain)),
        ratio(Side::Berth, 8, 1),
    );
    [
        Gain {
            claim: "no loss of efficiency from 4 to 8 nodes",
            found: losses.map(|(berth, plain)| {
                (
                    format!("{berth:.1} % lost (plain: {plain:.1} %)"),
                    berth <= 0.0,
                )
            }),
            definition: format!(
                "Per-node speed of one job that runs alone for {GANG_DAYS} days. Twice the nodes are assumed to be {DOUBLED} times \
                 as fast, which alone loses 20 %. Only the losses to faults and slow GPUs are simulated."
            ),
            is_assumed: true,
        },
        Gain {
            claim: "3 to 12 times the speed of one node",
            found: faster.map(|faster| (format!("{faster:.1} times"), faster >= 3.0)),
            definition: "The same job on 8 nodes and on one, under the same assumption.".to_owned(),
            is_assumed: true,
        },
    ]
}

fn setting(bench: &Bench<'_>) -> String {
    let (options, setting) = (&bench.options.workload, &bench.workload.setting);
    let days = |ms: u64| ms as f64 / 86_400_000.0;
    let faults = bench.assumed_faults.map_or("those of the cluster's file".to_owned(), |own| {
        format!(
            "assumed: a node fails every {:.0} days, and a GPU runs at {} % for {:.0} hours every {:.0} days",
            days(own.fails_every_ms),
            own.degraded_per_mille / 10,
            24.0 * days(own.degraded_ms),
            days(own.degrades_every_ms)
        )
    });
    let changes = options.resizing.changes.to_possible_value();
    format!(
        "## What is simulated\n\nEverything: {} recorded jobs over {:.1} days on {} GPUs, run through Berth's own state machine \
         and planner. Nothing here has run on a GPU. Only the costs of standby restarts and in-place resizes were measured on real \
         processes, on CPUs (`make restarts`).\n\n- Plain (the baseline): first come, first served with backfill, fixed job sizes \
         and restarts from periodic checkpoints. Services get a static partition, sized in hindsight to miss 1 % of requests. The \
         baseline also detects slow GPUs.\n- Berth: `{}` with GPU lending, `--changes {}`, and autoscaled services. {} % of the \
         jobs are assumed to be {DOUBLED} times as fast with twice their GPUs.\n- On both sides {}.\n- Faults are {faults}. This \
         is one random sample of them, with seed {}.\n",
        setting.trace.jobs.len(),
        days(bench.span_ms.end - bench.span_ms.start),
        setting.cluster.milligpu() / 1_000,
        bench.options.policy,
        changes.as_ref().map_or("", |value| value.get_name()),
        options.resizing.growing,
        options.costs,
        bench.options.seed
    )
}

fn sides(results: &Results) -> String {
    let mut text = "| side | mean completion, h | GPUs held by jobs | their GPU-hours | of those not productive | GPU-hours of services | \
                    requests missed |\n| --- | --- | --- | --- | --- | --- | --- |\n"
        .to_owned();
    for side in [Side::Plain, Side::Berth] {
        let own = results[&Trial::Recorded(side)];
        let services = own
            .services
            .map(|(hours, missed)| format!("{hours:.0} | {:.2} %", 100.0 * missed));
        text += &format!(
            "| {side:?} | {} | {:.1} % | {:.0} | {:.0} | {} |\n",
            own.completion
                .map_or("-".to_owned(), |hours| format!("{hours:.2}")),
            100.0 * own.utilisation,
            own.gpu_hours_of_jobs,
            own.gpu_hours_lost,
            services.as_deref().unwrap_or("- | -")
        );
    }
    text
}

/// The name of each, its title and its SVG.
fn pictures(
    results: &Results,
    limits: &Limits,
) -> anyhow::Result<[(&'static str, &'static str, String); 3]> {
    let curves = |pressure| {
        [Side::Plain, Side::Berth].map(|side| {
            (
                format!("{side:?}"),
                limits[&(side, pressure)].points.clone(),
            )
        })
    };
    let (load, nodes) = (curves(Pressure::Load), curves(Pressure::Nodes));
    let speeds = [Side::Plain, Side::Berth].map(|side| {
        let points = GANGS
            .iter()
            .filter_map(|nodes| Some((f64::from(*nodes), speed(results, side, *nodes)?)));
        (format!("{side:?}"), points.collect())
    });
    let draw = |name, title, x, y, curves: &[Curve]| {
        anyhow::Ok((name, title, lines(title, x, y, curves)?))
    };
    Ok([
        draw(
            "load",
            "Mean completion time when jobs arrive faster",
            "% of the recorded rate",
            "hours",
            &load,
        )?,
        draw(
            "nodes",
            "Mean completion time with fewer nodes",
            "% of the nodes",
            "hours",
            &nodes,
        )?,
        draw(
            "speed",
            "Speed of one job, with assumed scaling",
            "nodes",
            "speedup over one node",
            &speeds,
        )?,
    ])
}

/// Writes the report and its pictures. Returns the table.
pub(super) fn write(
    bench: &Bench<'_>,
    results: &Results,
    limits: &Limits,
) -> anyhow::Result<String> {
    let mut gains = of_the_workload(results, limits);
    gains.extend(of_searches(results));
    gains.extend(of_one_job(results));
    let rows: String = gains.iter().map(Gain::row).collect();
    let table = format!(
        "| claim | simulated | verdict |\n| --- | --- | --- |\n{rows}\n{}",
        sides(results)
    );
    let mut text =
        format!("# Berth against first come, first served\n\n{table}\n## Definitions\n\n");
    for gain in &gains {
        text += &format!("- **{}.** {}\n", gain.claim, gain.definition);
    }
    text += &format!("\n{}", setting(bench));
    let report = &bench.options.report;
    for (name, title, svg) in pictures(results, limits)? {
        let stem = report.file_stem().unwrap_or_default().to_string_lossy();
        let name = format!("{stem}-{name}.svg");
        output::write(&report.with_file_name(&name), |out| {
            out.write_all(svg.as_bytes())
        })?;
        text += &format!("\n![{title}](<{name}>)\n");
    }
    output::write(report, |out| out.write_all(text.as_bytes()))?;
    Ok(table)
}

//! `berth-train packing`: weights for `learned-packing`.
//!
//! A cluster is filled with recorded workloads, as in Weng et al. (USENIX ATC 2023, section 6); what costs is the share of all
//! GPUs that is left unallocated when pods that ask for about as much as there is have arrived.

use std::io::Write;

use berth_baselines::Fgd;
use berth_planner::policy::Policy;
use berth_policy::packing::features::{COUNT, FEATURES};
use berth_policy::packing::{BinPacker, LearnedPacking, PackingWeights, WorkloadSource};
use berth_sim::reproduce::openb::{POD_LISTS, PackingExperiment};
use berth_sim::runner::with_progress;
use berth_sim::statistics::{MeanEstimate, mean_or_zero};

use crate::filling::Filling;
use crate::search::{Search, SearchOptions, Task};
use crate::workloads::traces;

/// Orders of arrival to train on, and those to choose by.
const TRAINED: [u64; 3] = [42, 43, 44];
const CHOICE: [u64; 2] = [45, 46];
/// Orders of arrival for the report alone.
const UNSEEN: [u64; 5] = [47, 48, 49, 50, 51];
/// Lists for the report alone.
const UNSEEN_LISTS: [&str; 5] = ["cpu037", "cpu072", "cpu235", "gpushare20", "gpuspec05"];
/// What has arrived, in percent of the cluster, where policies are compared.
const ARRIVED: [u32; 2] = [100, 130];

/// Clusters that fill up.
struct Fillings {
    lessons: Vec<Filling>,
    choice: Vec<Filling>,
}

impl Task for Fillings {
    type Lesson = Filling;
    const HEURISTIC: &str = "fgd";
    const STEP: f64 = 0.3;
    const TRUST: f64 = 1.0;
    /// Every other list, and the next seed each time.
    const PARTS: usize = 2 * TRAINED.len();
    const ENDING: &str = "json";

    fn first(&self) -> Vec<f64> {
        let mut first = vec![0.0; COUNT];
        first[0] = -FEATURES[0].1;
        first
    }

    fn lessons(&self) -> &[Filling] {
        &self.lessons
    }

    fn choice(&self) -> &[Filling] {
        &self.choice
    }

    fn cost(&self, lesson: &Filling, tried: &[f64]) -> anyhow::Result<f64> {
        Ok(lesson.cost(&weights(tried)))
    }

    fn artifact(&self, tried: &[f64], recipe: String, costs: &[f64]) -> Vec<u8> {
        let cost = mean_or_zero(costs);
        let results = format!("openb, orders 45 and 46: {cost:.4} of what fgd leaves unallocated");
        weights(tried).to_json(recipe, results).into_bytes()
    }
}

/// Weights for what the search tries, which counts every number in its usual size.
fn weights(tried: &[f64]) -> PackingWeights {
    PackingWeights(std::array::from_fn(|at| {
        (tried[at] / FEATURES[at].1) as f32
    }))
}

/// Trains.
///
/// # Errors
/// If files cannot be read or written.
pub fn run(options: &SearchOptions) -> anyhow::Result<()> {
    let kind = format!("{} {TRAINED:?} {FEATURES:?}", Fillings::STEP);
    let search = Search::open(options, &kind)?;
    let fillings = Fillings {
        lessons: Filling::all(&TRAINED, options.jobs)?,
        choice: Filling::all(&CHOICE, options.jobs)?,
    };
    search.run(&fillings, "berth-train packing")
}

/// Prints what `fgd` and `learned-packing` leave unallocated, on lists and orders of arrival that nothing was trained or chosen
/// on.
///
/// # Errors
/// If a file is missing or wrong, or a run breaks off.
pub fn evaluate(
    tried: &[PackingWeights],
    threads: usize,
    out: &mut impl Write,
) -> anyhow::Result<()> {
    let traces = traces()?;
    let lists: Vec<&str> = POD_LISTS.into_iter().chain(UNSEEN_LISTS).collect();
    let runs = with_progress(threads, lists.len() * UNSEEN.len(), &|turn| {
        let list = lists[turn / UNSEEN.len()];
        let seed = UNSEEN[turn % UNSEEN.len()];
        let packing = PackingExperiment::generate(&traces, list, seed)?;
        let left = |mut policy: Box<dyn Policy>| -> anyhow::Result<[f64; ARRIVED.len()]> {
            let at = packing.run_with(&mut *policy, 0)?;
            Ok(ARRIVED.map(|load| 100.0 - at.get(&load).copied().unwrap_or(f64::NAN)))
        };
        let workload = &packing.workload;
        let fgd = left(Box::new(BinPacker::new(Fgd::with_workload(
            workload.clone(),
        ))))?;
        let learned = tried.iter().map(|weights| {
            let typical = WorkloadSource::fixed(workload.clone());
            left(Box::new(BinPacker::new(LearnedPacking::new(
                *weights, typical,
            ))))
        });
        let whole = left(berth_baselines::by_name_with_workload(
            "learned",
            |path| std::fs::read(path),
            workload,
        )?)?;
        Ok(((fgd, learned.collect::<anyhow::Result<Vec<_>>>()?), whole))
    })?;
    let (runs, whole): (Vec<_>, Vec<_>) = runs.into_iter().unzip();
    table(&lists, &runs, tried.len(), out)?;
    let [full, over] =
        [0, 1].map(|at| mean_or_zero(&whole.iter().map(|left| left[at]).collect::<Vec<_>>()));
    Ok(writeln!(
        out,
        "\nUnder `learned`, over all lists: {full:.2} and {over:.2}"
    )?)
}

/// Of each run, what `fgd` leaves, and what each of the weights does.
type Left = ([f64; 2], Vec<[f64; 2]>);

fn table(lists: &[&str], runs: &[Left], tried: usize, out: &mut impl Write) -> anyhow::Result<()> {
    writeln!(
        out,
        "Percentage of GPUs left unallocated when demand reaches 100 % and 130 % of capacity:\n"
    )?;
    writeln!(
        out,
        "| list | 100 %: fgd | learned-packing | vs fgd | 130 %: fgd | learned-packing | vs fgd |"
    )?;
    writeln!(out, "| --- | --- | --- | --- | --- | --- | --- |")?;
    let mean = |values: &mut dyn Iterator<Item = f64>| {
        let values: Vec<f64> = values.collect();
        mean_or_zero(&values)
    };
    let row = |name: &str, runs: &[(_, Vec<_>)]| {
        let mut text = format!("| {name} |");
        for at in 0..ARRIVED.len() {
            let fgd = mean(&mut runs.iter().map(|(fgd, _): &([f64; 2], _)| fgd[at]));
            let each = (0..tried).map(|which| {
                let learned = runs
                    .iter()
                    .map(|(_, learned): &(_, Vec<[f64; 2]>)| learned[which][at]);
                mean(&mut learned.into_iter())
            });
            let each: Vec<f64> = each.collect();
            let ratios: Vec<f64> = each.iter().map(|learned| learned / fgd).collect();
            let cell = |values: &[f64], decimals| {
                MeanEstimate::from_samples(values)
                    .map_or_else(String::new, |mean| mean.format(decimals))
            };
            text += &format!(" {fgd:.2} | {} | {} |", cell(&each, 2), cell(&ratios, 3));
        }
        text
    };
    for (list, runs) in lists.iter().zip(runs.chunks(UNSEEN.len())) {
        writeln!(out, "{}", row(list, runs))?;
    }
    writeln!(out, "{}", row("all", runs))?;
    Ok(())
}

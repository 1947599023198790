//! `berth-sim checkpoints`: evaluates the checkpoint interval that Berth advises.
//!
//! Nodes fail at random, each once a month on average. The scheduler's own code observes them for a while, fits their
//! failure rate and chooses an interval for jobs of several sizes. Each job then runs through the same failures with
//! that interval, with many others around it, and with a fixed one.

use std::io::Write;
use std::iter::successors;
use std::process::ExitCode;

use berth_state::checkpoint::CheckpointCosts;
use berth_state::checkpoint::failures::{FailureRates, NodeReliability};
use clap::Args;
use comfy_table::Table;
use rand_chacha::ChaCha8Rng;
use rand_chacha::rand_core::SeedableRng;

use crate::output;
use crate::output::table::terminal_table;
use crate::synthetic::uniform;

const NODES: u32 = 720;
/// Mean time between failures of one node.
const NODE_MTBF_S: f64 = 30.0 * 86_400.0;
/// How long failures are observed before the rate is fitted.
const OBSERVED_MS: u64 = 7 * 86_400_000;
/// Job sizes, giving from one failure a month to one an hour.
const JOB_NODES: [u32; 5] = [1, 4, 30, 120, NODES];
const SAVE_TIMES_S: [f64; 4] = [1.0, 10.0, 60.0, 300.0];
/// Time from a failure until work resumes.
const RESTORE_S: f64 = 120.0;
/// The conventional interval that serves as a baseline.
const FIXED_INTERVAL_S: f64 = 1_800.0;
/// Failures simulated for each job.
const FAILURES: usize = 20_000;
/// Candidate intervals are within this factor of the advised one.
const SEARCH_RANGE: f64 = 8.0;
/// Ratio between adjacent candidate intervals.
const SEARCH_STEP: f64 = 1.02;

/// Limit on the advised interval's extra waste, relative to the best interval's.
const MAX_EXCESS_WASTE: f64 = 0.03;
/// Required mean reduction in waste, relative to the fixed interval.
const MIN_SAVING: f64 = 0.20;

/// Which failures to draw.
#[derive(Clone, Debug, Args)]
pub struct CheckpointsOptions {
    /// Random seed for the failures.
    #[arg(long, default_value_t = 1)]
    pub seed: u64,
}

/// Results for one job size and save time. Waste is a share of the total time.
#[derive(Clone, Copy, Debug)]
struct IntervalCase {
    nodes: u32,
    save_s: f64,
    /// The interval chosen from the observed failures.
    advised_s: f64,
    best_s: f64,
    advised_waste: f64,
    best_waste: f64,
    fixed_waste: f64,
}

impl IntervalCase {
    /// The advised interval's extra waste, relative to the best interval's.
    fn excess_waste(&self) -> f64 {
        self.advised_waste / self.best_waste - 1.0
    }
}

/// Prints the table. The exit code is 1 if a bound is violated.
pub fn run(options: &CheckpointsOptions) -> anyhow::Result<ExitCode> {
    let cases = cases(options.seed);
    let mut out = std::io::stdout().lock();
    writeln!(out, "{}", table(&cases))?;
    let (over_best, saved) = summary(&cases);
    writeln!(
        out,
        "wasted time: at most {:.1} % more than with the best interval (limit {:.0} %), on average {:.0} % less than with a \
         checkpoint every {} minutes (target {:.0} %)",
        over_best * 100.0,
        MAX_EXCESS_WASTE * 100.0,
        saved * 100.0,
        FIXED_INTERVAL_S / 60.0,
        MIN_SAVING * 100.0,
    )?;
    let has_passed = over_best <= MAX_EXCESS_WASTE && saved >= MIN_SAVING;
    Ok(output::exit_code(has_passed))
}

fn cases(seed: u64) -> Vec<IntervalCase> {
    let mut rng = ChaCha8Rng::seed_from_u64(seed);
    let histories: Vec<NodeReliability> = (0..NODES).map(|_| observe_node(&mut rng)).collect();
    let rates = FailureRates::new(histories.iter(), OBSERVED_MS);
    let mut cases = Vec::new();
    for nodes in JOB_NODES {
        let fitted = histories.iter().take(nodes as usize);
        let failures_per_s = fitted.map(|history| rates.node_per_s(history)).sum();
        let gaps = failure_gaps(&mut rng, NODE_MTBF_S / f64::from(nodes));
        for save_s in SAVE_TIMES_S {
            let costs = CheckpointCosts {
                save_s,
                restore_s: RESTORE_S,
                failures_per_s,
            };
            let advised_s = costs.optimal_interval_s();
            let waste = |work_s| waste(&gaps, work_s, save_s);
            let candidates = successors(Some(advised_s / SEARCH_RANGE), |s| Some(s * SEARCH_STEP));
            let (best_waste, best_s) = candidates
                .take_while(|work_s| *work_s <= advised_s * SEARCH_RANGE)
                .map(|work_s| (waste(work_s), work_s))
                .min_by(|(a, _), (b, _)| a.total_cmp(b))
                .unwrap_or((1.0, advised_s));
            cases.push(IntervalCase {
                nodes,
                save_s,
                advised_s,
                best_s,
                advised_waste: waste(advised_s),
                best_waste,
                fixed_waste: waste(FIXED_INTERVAL_S),
            });
        }
    }
    cases
}

/// Simulates a node's failures during the observation period.
fn observe_node(rng: &mut ChaCha8Rng) -> NodeReliability {
    let mut history = NodeReliability::default();
    history.mark_up(0);
    let mut at_s = exponential(rng, NODE_MTBF_S);
    while at_s * 1000.0 < OBSERVED_MS as f64 {
        history.failures += 1;
        at_s += exponential(rng, NODE_MTBF_S);
    }
    history
}

/// The share of time not spent on useful work, given these times between failures.
fn waste(gaps_s: &[f64], work_s: f64, save_s: f64) -> f64 {
    let useful = gaps_s.iter().map(|gap| {
        // Work counts only once it is saved, so the unfinished interval before a failure is lost.
        let intervals = ((gap - RESTORE_S) / (work_s + save_s)).floor();
        intervals.max(0.0) * work_s
    });
    1.0 - useful.sum::<f64>() / gaps_s.iter().sum::<f64>()
}

fn failure_gaps(rng: &mut ChaCha8Rng, mtbf_s: f64) -> Vec<f64> {
    (0..FAILURES).map(|_| exponential(rng, mtbf_s)).collect()
}

fn exponential(rng: &mut ChaCha8Rng, mean: f64) -> f64 {
    -(-uniform(rng)).ln_1p() * mean
}

/// Returns the worst excess waste over the best interval, and the mean saving over the fixed one.
fn summary(cases: &[IntervalCase]) -> (f64, f64) {
    let excesses = cases.iter().map(IntervalCase::excess_waste);
    let saved: f64 = cases
        .iter()
        .map(|case| 1.0 - case.advised_waste / case.fixed_waste)
        .sum();
    (excesses.fold(0.0, f64::max), saved / cases.len() as f64)
}

fn table(cases: &[IntervalCase]) -> Table {
    let mut table = terminal_table();
    table.set_header([
        "MTBF",
        "save time",
        "interval",
        "best interval",
        "waste",
        "least waste",
        "excess waste",
        "waste at 30 min",
    ]);
    for case in cases {
        let mtbf_h = NODE_MTBF_S / f64::from(case.nodes) / 3_600.0;
        table.add_row([
            format!("{mtbf_h:.0} h"),
            format!("{:.0} s", case.save_s),
            minutes(case.advised_s),
            minutes(case.best_s),
            percent(case.advised_waste),
            percent(case.best_waste),
            percent(case.excess_waste()),
            percent(case.fixed_waste),
        ]);
    }
    table
}

fn minutes(seconds: f64) -> String {
    format!("{:.1} min", seconds / 60.0)
}

fn percent(share: f64) -> String {
    format!("{:.2} %", share * 100.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn advised_interval_is_near_optimal() {
        for seed in 1..=berth_testkit::seed_count(1, 3) {
            let (over_best, saved) = summary(&cases(seed));
            assert!(over_best <= MAX_EXCESS_WASTE, "excess waste: {over_best}");
            assert!(saved >= MIN_SAVING, "saving: {saved}");
        }
    }

    #[test]
    fn cost_model_predicts_simulated_waste() {
        let gaps = failure_gaps(&mut ChaCha8Rng::seed_from_u64(3), 7_200.0);
        let costs = CheckpointCosts {
            save_s: 60.0,
            restore_s: RESTORE_S,
            failures_per_s: 1.0 / 7_200.0,
        };
        for work_s in [300.0, 900.0, 3_600.0] {
            let predicted = costs.wasted_fraction(work_s);
            let simulated = waste(&gaps, work_s, 60.0);
            assert!(
                (predicted - simulated).abs() < 0.01,
                "predicted {predicted}, simulated {simulated}"
            );
        }
    }
}

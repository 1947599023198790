//! The command line.

use clap::{Args, Parser, Subcommand, ValueEnum};

use crate::checkpoints::CheckpointsOptions;
use crate::compare::CompareOptions;
use crate::describe::DescribeOptions;
use crate::experiment::replay::ReplayOptions;
use crate::experiment::run::RunOptions;
use crate::forecast::ForecastOptions;
use crate::generate::GenerateOptions;
use crate::policy_server::PolicyServerOptions;
use crate::reproduce::command::ReproduceOptions;
use crate::stragglers::StragglerOptions;
use crate::whatif::WhatIfOptions;

/// Berth in virtual time: recorded or generated workloads under any policy, and faults of every kind.
#[derive(Debug, Parser)]
#[command(name = "berth-sim", version, about, max_term_width = 100)]
pub struct Arguments {
    /// What to do.
    #[command(subcommand)]
    pub command: Command,
}

/// What to do.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Inject faults into a simulated cluster and check every promise, seed by seed.
    ///
    /// Exit codes: 0 if every seed kept every promise, 1 if one did not.
    Chaos(ChaosOptions),
    /// Run one workload on one cluster under one policy.
    Run(RunOptions),
    /// Run several policies on one workload, with several seeds each, and write a report with plots.
    ///
    /// Exit codes: 0 if every run came to its end, 1 if one did not, 130 after Ctrl-C (the report has what is finished).
    Compare(CompareOptions),
    /// Measure what Berth wins over plain first come, first served, and write a report with plots.
    Gains(crate::gains::GainsOptions),
    /// Replay a cluster's own history under another policy or on another cluster.
    Replay(ReplayOptions),
    /// Measure published results again and tell which of them hold.
    ///
    /// Exit codes: 0 if every band holds, 1 if one does not.
    Reproduce(ReproduceOptions),
    /// Hold the checkpoint interval that jobs are told against the best one, over failure rates and save times.
    ///
    /// Exit codes: 0 if it is as good as promised, 1 if not.
    Checkpoints(CheckpointsOptions),
    /// Compare Berth's scaling of a service with HPA, KPA and others, on any table of requests.
    Scale(crate::scale::ScaleOptions),
    /// Tell what a workload is like.
    Describe(DescribeOptions),
    /// Make up a workload that is like a published one.
    Generate(GenerateOptions),
    /// See where forecasts of failing GPUs come from, and how good they are.
    Forecast(ForecastOptions),
    /// Ask what a change would do to a running cluster, from a backup of its state.
    #[command(name = "what-if")]
    WhatIf(WhatIfOptions),
    /// Let other schedulers and simulators ask a policy over gRPC what to run where.
    ///
    /// Ends with Ctrl-C. See docs/reference/policy-server.md for the messages.
    PolicyServer(PolicyServerOptions),
    /// Measure how well slow ranks and slow jobs are found, explained and cured, on made-up gangs.
    ///
    /// Exit codes: 0 if every figure keeps its bound, 1 if one does not.
    Stragglers(StragglerOptions),
}

/// Which seeds, and how to tell of them.
#[derive(Clone, Debug, Args)]
pub struct ChaosOptions {
    /// How many seeds to run.
    #[arg(long, default_value_t = 300, conflicts_with = "seed")]
    pub seeds: u64,
    /// The first of them.
    #[arg(long, default_value_t = 1, conflicts_with = "seed")]
    pub start: u64,
    /// Run this seed only.
    #[arg(long)]
    pub seed: Option<u64>,
    /// Add a gang of so many workers, with the machines for it, and as many tasks for one machine. Few seeds have any by
    /// themselves.
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=16_384))]
    pub gang: Option<u32>,
    /// Threads; one per core if 0.
    #[arg(long, short = 'j', default_value_t = 0)]
    pub jobs: usize,
    /// Go on after a failure instead of stopping.
    #[arg(long)]
    pub keep_going: bool,
    /// Print the whole event log (with --seed), and what each seed draws.
    #[arg(long, short)]
    pub verbose: bool,
    /// Print for people or for scripts.
    #[arg(long, short, value_enum, default_value_t = Output::Table)]
    pub output: Output,
}

/// How results are printed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Output {
    /// A table for people.
    Table,
    /// JSON with stable keys.
    Json,
}

impl ChaosOptions {
    /// The seeds to run, those that once found something first.
    pub fn seeds(&self) -> Vec<u64> {
        if let Some(seed) = self.seed {
            return vec![seed];
        }
        let asked = self.start..self.start.saturating_add(self.seeds);
        let known: Vec<u64> = berth_world::regressions::SEEDS
            .iter()
            .map(|(seed, _)| *seed)
            .collect();
        let fresh = asked.filter(|seed| !known.contains(seed));
        known.iter().copied().chain(fresh).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_line_is_sound() {
        use clap::CommandFactory;
        Arguments::command().debug_assert();
        let parsed = Arguments::try_parse_from(["berth-sim", "chaos", "--seed", "7"]);
        let Ok(Arguments {
            command: Command::Chaos(options),
        }) = parsed
        else {
            panic!("a seed is a valid request")
        };
        assert_eq!(options.seeds(), [7]);
        let run = [
            "berth-sim run --trace t --format swf --cluster c --policy fifo --interference",
            "berth-sim replay b --policy fifo --interference rates.json",
            "berth-sim describe t",
        ];
        for line in run {
            let parsed = Arguments::try_parse_from(line.split(' '));
            assert!(parsed.is_ok(), "{line}: {parsed:?}");
        }
        // Standard input cannot be read twice, so its beginning does not tell the format.
        let unnamed = "berth-sim run --trace - --cluster c --policy fifo".split(' ');
        let Ok(Arguments {
            command: Command::Run(options),
        }) = Arguments::try_parse_from(unnamed)
        else {
            panic!("the format may be left out")
        };
        assert!(options.workload.format().is_err());
        let both = ["berth-sim", "chaos", "--seed", "7", "--seeds", "3"];
        assert!(Arguments::try_parse_from(both).is_err());
    }
}

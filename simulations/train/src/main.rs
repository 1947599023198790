//! `berth-train`: see `berth-train help`.

use std::io::Write;
use std::process::ExitCode;

use berth_sim::output::EXIT_INTERRUPTED;
use berth_sim::runner::RunInterrupted;
use berth_train::search::SearchOptions;
use berth_train::{environment, evaluate, import, packing, ppo, rule, site, sizing};
use clap::{Parser, Subcommand};

/// Train the learned policies and compare them with baselines. `train`, `packing` and most suites of `evaluate` need BERTH_TRACES.
#[derive(Debug, Parser)]
#[command(name = "berth-train", version, about, max_term_width = 100)]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Train on a cluster's own history, such as a backup or what sacct prints, and test on its newest jobs.
    Site(Box<site::SiteOptions>),
    /// Train the job-sizing weights by gradient-free search on the built-in episodes, or resume training.
    Train(SearchOptions),
    /// Train the placement agent with PPO on generated workloads, or resume training.
    Ppo(Box<ppo::PpoOptions>),
    /// Tune the placement rule on the agent's training workloads, and print its parameters.
    Rule(rule::RuleOptions),
    /// Serve the agent's training environment to the Python package.
    Env(Box<environment::EnvOptions>),
    /// Turn an agent that was trained elsewhere into a weight file that a cluster can load.
    Import(import::ImportOptions),
    /// Train the service autoscaler's weights by gradient descent.
    #[cfg(feature = "torch")]
    Scaler(berth_train::scaler::ScalerOptions),
    /// Train the weights of learned-packing, or resume training.
    Packing(SearchOptions),
    /// Measure the learned policy and every baseline, and print a table for each family of workloads.
    Evaluate(evaluate::EvaluateOptions),
}

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    let result = match Arguments::parse().command {
        Command::Site(options) => site::run(&options),
        Command::Train(options) => sizing::run(&options),
        Command::Ppo(options) => ppo::run(&options),
        Command::Rule(options) => rule::run(&options),
        Command::Env(options) => environment::run(&options),
        Command::Import(options) => import::run(&options),
        #[cfg(feature = "torch")]
        Command::Scaler(options) => berth_train::scaler::run(&options),
        Command::Packing(options) => packing::run(&options),
        Command::Evaluate(options) => evaluate::run(&options),
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) if error.is::<RunInterrupted>() => ExitCode::from(EXIT_INTERRUPTED),
        Err(error) => {
            // If standard error is closed, there is nowhere to report that.
            let _ = writeln!(std::io::stderr(), "error: {error:#}");
            ExitCode::FAILURE
        }
    }
}

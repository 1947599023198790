//! `berth-train`: see `berth-train help`.

use std::io::Write;
use std::process::ExitCode;

#[cfg(feature = "torch")]
use berth_train::ppo;
use berth_train::search::SearchOptions;
use berth_train::{evaluate, packing, site, train};
use clap::{Parser, Subcommand};

/// Train the learned policies and compare them with baselines. Most commands need BERTH_TRACES; `site` and `ppo --placement` do not.
#[derive(Debug, Parser)]
#[command(name = "berth-train", version, about, max_term_width = 100)]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

/// What to do.
#[derive(Debug, Subcommand)]
enum Command {
    /// Train on a cluster's own history, such as a backup or what sacct prints, and test on its newest jobs.
    Site(Box<site::SiteOptions>),
    /// Train the job-sizing weights by gradient-free search on the built-in episodes, or resume training.
    Train(SearchOptions),
    /// Train the networks with PPO, or resume training.
    #[cfg(feature = "torch")]
    Ppo(ppo::PpoOptions),
    /// Train the networks with PPO; needs a build with libtorch.
    #[cfg(not(feature = "torch"))]
    Ppo {
        /// Its options.
        #[arg(trailing_var_arg = true, allow_hyphen_values = true, hide = true)]
        options: Vec<String>,
    },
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
    let done = match Arguments::parse().command {
        Command::Site(options) => site::run(&options),
        Command::Train(options) => train::run(&options),
        #[cfg(feature = "torch")]
        Command::Ppo(options) => ppo::run(&options),
        #[cfg(not(feature = "torch"))]
        Command::Ppo { .. } => Err(anyhow::anyhow!(
            "this binary was built without libtorch; hint: `make libtorch`, then `cargo run --release -p berth-train --features \
             torch -- ppo …`"
        )),
        #[cfg(feature = "torch")]
        Command::Scaler(options) => berth_train::scaler::run(&options),
        Command::Packing(options) => packing::run(&options),
        Command::Evaluate(options) => evaluate::run(&options),
    };
    match done {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            // Whoever closed the pipe has seen enough.
            let _ = writeln!(std::io::stderr(), "error: {error:#}");
            ExitCode::FAILURE
        }
    }
}

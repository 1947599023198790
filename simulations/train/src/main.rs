//! `berth-train`: see `berth-train help`.

use std::io::Write;
use std::process::ExitCode;

#[cfg(feature = "torch")]
use berth_train::ppo;
use berth_train::search::SearchOptions;
use berth_train::{evaluate, packing, site, train};
use clap::{Parser, Subcommand};

/// Trains the learned policies, and measures them beside others. All but `site` needs BERTH_TRACES.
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
    /// Train the weights for sizes on the built-in lessons by a search, or go on training.
    Train(SearchOptions),
    /// Train both networks by their gradient, or go on training.
    #[cfg(feature = "torch")]
    Ppo(ppo::PpoOptions),
    /// Train both networks by their gradient: needs a build with libtorch.
    #[cfg(not(feature = "torch"))]
    Ppo {
        /// Its options.
        #[arg(trailing_var_arg = true, allow_hyphen_values = true, hide = true)]
        options: Vec<String>,
    },
    /// Train the weights that scale services, by their gradient.
    #[cfg(feature = "torch")]
    Scaler(berth_train::scaler::ScalerOptions),
    /// Train the weights of learned-packing, or go on training.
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
            "this program was built without libtorch; hint: `make libtorch`, then `cargo run --release -p berth-train \
             --features torch -- ppo …`"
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

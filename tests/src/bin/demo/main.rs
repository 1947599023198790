//! `make demo`: trains a model on real data while the leader and a node are killed.
//!
//! [`sequence`] runs the steps, [`TrainingRun`] tracks the job, and [`DemoTimeline`] prints progress and results.
#![allow(clippy::print_stdout, clippy::print_stderr)] // command-line tool

mod sequence;
mod timeline;
mod training;

use std::path::PathBuf;
use std::process::ExitCode;

use berth_tests::process::run_until_signal;
use clap::Parser;

use timeline::DemoTimeline;
use training::TrainingRun;

/// Trains on handwritten digits with 4 ranks, kills the leader and a node in the middle, and compares the weights with
/// those of an uninterrupted run, to the bit.
#[derive(Debug, Parser)]
#[command(name = "demo")]
struct Args {
    /// The job file
    #[arg(long, default_value = "examples/digits/job.toml", value_name = "FILE")]
    job: PathBuf,
    /// Steps to train
    #[arg(long, default_value_t = 400)]
    steps: u64,
    /// `result.json` of an uninterrupted run, to save its half minute
    #[arg(long, value_name = "FILE")]
    reference: Option<PathBuf>,
    /// Where to make the cluster's directory [default: the system's temporary directory]
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
    /// Keep the cluster's directory, also when all is well
    #[arg(long)]
    keep: bool,
}

fn main() -> ExitCode {
    match run_until_signal(sequence::run_demo(&Args::parse())) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("error: {error:#}");
            ExitCode::FAILURE
        }
    }
}

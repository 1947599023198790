//! Checks and chores of this repository. The Makefile calls them: `make check` the lints, and CI the others.
//!
//! Start at [`Task`]. Each check is one file with one entry point that returns the faults it found; [`steps`] runs
//! them and prints. The table of crates that must stay PURE is [`layering::PURE`].
#![allow(clippy::print_stdout, clippy::print_stderr)] // a command line tool talks to its user

mod bench_against;
mod dependencies;
mod layering;
mod packages;
mod steps;
mod tidy;
mod tools;

use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Parser, Subcommand};

use steps::Build;

#[derive(Parser)]
#[command(name = "cargo xtask", about = "Checks and chores of this repository")]
struct Cli {
    #[command(subcommand)]
    task: Task,
}

#[derive(Subcommand)]
enum Task {
    /// Every check below, in the order of their price
    Ci,
    /// The checks that need no tool but Rust's own: fmt, tidy, arrows, clippy
    Lints,
    /// Formatting, without changing anything
    Fmt,
    /// Sizes, crate docs, leftovers, PURE bans, file names and links
    Tidy,
    /// Which crate may know which, against `cargo metadata`
    Arrows,
    /// Bans, licences and sources of third-party crates
    Deny,
    /// Lints over all targets, warnings denied
    Clippy,
    /// Documentation, warnings denied
    Docs,
    /// Installs the pinned tools that are missing into .deps/tools
    Tools {
        /// Only this one, such as cargo-nextest
        name: Option<String>,
    },
    /// Debian packages into target/debian, a Python wheel into target/wheels, and how large the programs are
    Packages,
    /// Speed and memory of the working tree against a commit: builds both for release, and runs `berth bench` with each in turns
    BenchAgainst {
        /// A hash, a tag or a branch
        commit: String,
        /// How often each is measured
        #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..))]
        rounds: u32,
    },
    /// The Python wheel alone, of programs that are built already
    Wheel {
        /// The folder that has them
        #[arg(long, value_name = "DIR")]
        programs: PathBuf,
        /// Where to put the wheel
        #[arg(long, value_name = "DIR")]
        out: PathBuf,
    },
    /// Failures with real processes: builds the daemons, then runs berth-tests' `nemesis` with the arguments that follow
    #[command(disable_help_flag = true)]
    Nemesis {
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        args: Vec<String>,
    },
    /// Real frameworks over several agents: builds the daemons, then runs berth-tests' `frameworks` with the arguments that follow
    #[command(disable_help_flag = true)]
    Frameworks {
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        args: Vec<String>,
    },
    /// The main job on real data: builds the daemons, then runs berth-tests' `demo`
    #[command(disable_help_flag = true)]
    Demo {
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        args: Vec<String>,
    },
}

fn main() -> ExitCode {
    let result = match Cli::parse().task {
        Task::Ci => steps::run(&steps::ALL),
        Task::Lints => steps::run(&steps::LINTS),
        Task::Fmt => steps::run(&[steps::FMT]),
        Task::Tidy => steps::run(&[steps::TIDY]),
        Task::Arrows => steps::run(&[steps::ARROWS]),
        Task::Deny => steps::run(&[steps::DENY]),
        Task::Clippy => steps::run(&[steps::CLIPPY]),
        Task::Docs => steps::run(&[steps::DOCS]),
        Task::Tools { name } => tools::install(name.as_deref()),
        Task::Packages => packages::all(),
        Task::BenchAgainst { commit, rounds } => bench_against::run(&commit, rounds),
        Task::Wheel { programs, out } => packages::wheel(&programs, &out),
        Task::Nemesis { args } => steps::with_daemons(Build::Fast, "nemesis", &args),
        Task::Frameworks { args } => steps::with_daemons(Build::Soon, "frameworks", &args),
        Task::Demo { args } => steps::with_daemons(Build::Soon, "demo", &args),
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("error: {error:#}");
            ExitCode::FAILURE
        }
    }
}

//! `berth bench`: what a cluster does in a second, and what it costs.
//!
//! [`load`] is the closed-loop load, [`submit`], [`memory`], [`mod@run`] and [`array`] are the measurements. A cluster that nobody
//! named is brought up for the measurement, in a temporary directory, and taken down after it.

mod array;
mod latency;
mod listers;
mod load;
mod memory;
mod run;
mod start_overhead;
mod submit;
mod target;
mod teams;
mod units;

use crate::args::{Bench, BenchWhat};
use crate::context::Context;
use crate::failure::Outcome;
use crate::process::asked_to_end;

/// Runs a measurement; Ctrl-C and the like end it, and the cluster that it brought up.
pub(crate) async fn run(context: &Context, args: Bench) -> Outcome {
    let asked = asked_to_end()?;
    let measure = async {
        match args.what {
            BenchWhat::Submit(args) if args.report_memory => memory::report(context, &args).await,
            BenchWhat::Submit(args) => submit::measure(context, &args).await,
            BenchWhat::Run(args) if args.array => array::measure(context, &args).await,
            BenchWhat::Run(args) => run::measure(context, &args).await,
        }
    };
    tokio::select! {
        outcome = measure => outcome,
        code = asked => Ok(code),
    }
}

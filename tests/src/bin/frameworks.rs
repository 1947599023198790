//! Runs the examples of frameworks over several agents: `make frameworks`.
#![allow(clippy::print_stdout, clippy::print_stderr)] // a command line tool talks to its user

use std::process::ExitCode;
use std::time::Duration;

use berth_tests::examples::{ALL, Example};
use clap::Parser;

/// Starts, cancels and interrupts real frameworks. Their environments are installed below `.deps/frameworks`.
#[derive(Debug, Parser)]
#[command(name = "frameworks")]
struct Args {
    /// Which; all of them without a name
    names: Vec<String>,
}

#[tokio::main]
async fn main() -> anyhow::Result<ExitCode> {
    let args = Args::parse();
    let examples: Vec<&Example> = match args.names.is_empty() {
        true => ALL.iter().collect(),
        false => args
            .names
            .iter()
            .map(|name| Example::named(name))
            .collect::<anyhow::Result<_>>()?,
    };
    Example::isolate(&examples)?;
    let mut code = ExitCode::SUCCESS;
    println!(
        "{:<18} {:>8} {:>8} {:>12}  result",
        "framework", "run", "cancel", "node lost"
    );
    for example in examples {
        let mut cluster = example.cluster().await?;
        let seconds = |time: Duration| format!("{:.1} s", time.as_secs_f64());
        let ran = example.run(&mut cluster).await;
        match cluster.explain(ran) {
            Ok(seen) => println!(
                "{:<18} {:>8} {:>8} {:>12}  works: {}",
                example.name,
                seconds(seen.run),
                seconds(seen.cancel),
                seconds(seen.lost),
                seen.notes.join("; "),
            ),
            Err(error) => {
                println!("{:<18} {:>8} {:>8} {:>12}  fails", example.name, "", "", "");
                eprintln!("{}: {error:#}", example.name);
                code = ExitCode::FAILURE;
            }
        }
    }
    Ok(code)
}

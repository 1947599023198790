//! `make frameworks`: runs the framework examples across several agents.
#![allow(clippy::print_stdout, clippy::print_stderr)] // command-line tool

use std::process::ExitCode;
use std::time::Duration;

use berth_tests::examples::{EXAMPLES, FrameworkExample};
use clap::Parser;

/// Starts, cancels and interrupts real frameworks. Their environments are installed below `.deps/frameworks`.
#[derive(Debug, Parser)]
#[command(name = "frameworks")]
struct Args {
    /// Which; all of them without a name
    names: Vec<String>,
}

fn print_row(name: &str, run: &str, cancel: &str, recovery: &str, result: &str) {
    println!("{name:<18} {run:>8} {cancel:>8} {recovery:>12}  {result}");
}

#[tokio::main]
async fn main() -> anyhow::Result<ExitCode> {
    let args = Args::parse();
    let examples: Vec<&FrameworkExample> = if args.names.is_empty() {
        EXAMPLES.iter().collect()
    } else {
        args.names
            .iter()
            .map(|name| FrameworkExample::by_name(name))
            .collect::<anyhow::Result<_>>()?
    };
    // This re-executes the program in a network namespace, so it must precede any output.
    FrameworkExample::isolate(&examples)?;

    let mut code = ExitCode::SUCCESS;
    print_row("framework", "run", "cancel", "node lost", "result");
    for example in examples {
        let mut cluster = example.start_cluster().await?;
        let seconds = |time: Duration| format!("{:.1} s", time.as_secs_f64());
        let result = example.run(&mut cluster).await;
        match cluster.keep_on_error(result) {
            Ok(report) => print_row(
                example.name,
                &seconds(report.run_time),
                &seconds(report.cancel_time),
                &seconds(report.recovery_time),
                &format!("works: {}", report.notes.join("; ")),
            ),
            Err(error) => {
                print_row(example.name, "", "", "", "fails");
                eprintln!("{}: {error:#}", example.name);
                code = ExitCode::FAILURE;
            }
        }
    }
    Ok(code)
}

//! Measures the time from calling `berth` to the first line of a job's output.

use std::ffi::OsStr;
use std::io::{BufRead, BufReader};
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use hdrhistogram::Histogram;

use super::target::BenchTarget;
use crate::args::BenchRunArgs;
use crate::failure::CliError;

/// Lets the cluster become idle before each run.
const PAUSE_BETWEEN_RUNS: Duration = Duration::from_millis(150);

/// Measures the time from `berth submit --logs` to the first line of output, in microseconds.
pub(super) fn submit_latency(
    args: &BenchRunArgs,
    target: &BenchTarget,
    extra_args: &[&str],
) -> Result<Histogram<u64>, CliError> {
    let scratch = tempfile::tempdir()?;
    let job = scratch.path().join("hello.toml");
    let text = "command = [\"echo\", \"hello\"]\ncpus = 0\nlabels = { berth-bench = \"1\" }\n";
    std::fs::write(&job, text).map_err(|e| CliError::file(&job, e))?;
    let path = job.display().to_string();
    first_line_latency(
        args.latency_runs,
        target,
        &[&["submit", "--logs", &path], extra_args].concat(),
    )
}

/// Runs `berth` repeatedly, and records the microseconds until it prints `hello`.
pub(super) fn first_line_latency(
    runs: usize,
    target: &BenchTarget,
    arguments: &[&str],
) -> Result<Histogram<u64>, CliError> {
    let berth: PathBuf = std::env::current_exe()?;
    let to_error = |e: hdrhistogram::CreationError| CliError::local(e.to_string(), "");
    let mut latency_us = Histogram::new_with_max(120_000_000, 3).map_err(to_error)?;
    let tls_args = target
        .tls_dir
        .iter()
        .flat_map(|dir| [OsStr::new("--tls-dir"), dir.as_os_str()]);
    for _ in 0..runs {
        std::thread::sleep(PAUSE_BETWEEN_RUNS);
        let start = Instant::now();
        let mut child = Command::new(&berth)
            .args(["--addr", &target.masters.join(",")])
            .args(tls_args.clone())
            .args(arguments)
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .map_err(|e| CliError::file(&berth, e))?;
        let mut line = String::new();
        if let Some(out) = child.stdout.take() {
            BufReader::new(out).read_line(&mut line)?;
        }
        let us = u64::try_from(start.elapsed().as_micros()).unwrap_or(u64::MAX);
        let output = child.wait_with_output()?;
        if line.trim() != "hello" || !output.status.success() {
            return Err(CliError::local(
                format!(
                    "`berth {}` failed: {}",
                    arguments.join(" "),
                    String::from_utf8_lossy(&output.stderr).trim()
                ),
                "look into the daemons' logs",
            ));
        }
        latency_us.saturating_record(us);
    }
    Ok(latency_us)
}

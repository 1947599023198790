//! The time from calling `berth` to the first line of a job's output.

use std::ffi::OsStr;
use std::io::{BufRead, BufReader};
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use hdrhistogram::Histogram;

use super::target::Target;
use crate::args::BenchRun;
use crate::failure::Failure;

/// Pause between two runs, so that each finds an idle cluster.
const IDLE: Duration = Duration::from_millis(150);

/// The time from `berth submit --logs` to the first line of output.
pub(super) fn submission(
    args: &BenchRun,
    target: &Target,
    more: &[&str],
) -> Result<Histogram<u64>, Failure> {
    let scratch = tempfile::tempdir()?;
    let job = scratch.path().join("hello.toml");
    let text = "command = [\"echo\", \"hello\"]\ncpus = 0\nlabels = { berth-bench = \"1\" }\n";
    std::fs::write(&job, text).map_err(|e| Failure::file(&job, e))?;
    let path = job.display().to_string();
    first_line(
        args.latency_runs,
        target,
        &[&["submit", "--logs", &path], more].concat(),
    )
}

/// Runs `berth` with these arguments again and again and takes the time to the first `hello`.
pub(super) fn first_line(
    runs: usize,
    target: &Target,
    call: &[&str],
) -> Result<Histogram<u64>, Failure> {
    let berth: PathBuf = std::env::current_exe()?;
    let failed = |e: hdrhistogram::CreationError| Failure::local(e.to_string(), "");
    let mut latency_us = Histogram::new_with_max(120_000_000, 3).map_err(failed)?;
    let certificate = target
        .tls_dir
        .iter()
        .flat_map(|dir| [OsStr::new("--tls-dir"), dir.as_os_str()]);
    for _ in 0..runs {
        std::thread::sleep(IDLE);
        let start = Instant::now();
        let mut child = Command::new(&berth)
            .args(["--addr", &target.masters.join(",")])
            .args(certificate.clone())
            .args(call)
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .map_err(|e| Failure::file(&berth, e))?;
        let mut line = String::new();
        if let Some(out) = child.stdout.take() {
            BufReader::new(out).read_line(&mut line)?;
        }
        let us = u64::try_from(start.elapsed().as_micros()).unwrap_or(u64::MAX);
        let output = child.wait_with_output()?;
        if line.trim() != "hello" || !output.status.success() {
            return Err(Failure::local(
                format!(
                    "`berth {}` failed: {}",
                    call.join(" "),
                    String::from_utf8_lossy(&output.stderr).trim()
                ),
                "look into the daemons' logs",
            ));
        }
        latency_us.saturating_record(us);
    }
    Ok(latency_us)
}

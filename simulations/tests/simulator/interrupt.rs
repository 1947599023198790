//! Tests that Ctrl-C leaves readable results that are marked as partial, and exits with 130.
#![cfg(target_os = "linux")]

use std::path::Path;
use std::process::{Child, Command, Stdio};

use berth_testkit::wait;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

use crate::support::{CSV_HEADER, assert_contains, write};

/// The bit of SIGINT in a signal mask.
const SIGINT_MASK: u64 = 0b10;
/// Nodes fail often, so that the simulation is still running when it is interrupted.
const CLUSTER: &str = r#"
[gpu_models.a]
[[pools]]
name = "p"
gpu = "a"
nodes = 50
gpus_per_node = 8
mean_time_between_failures = "1h"
repair_time = "1m"
"#;

fn spawn_long_run(folder: &Path, arguments: &str) -> Child {
    let mut jobs = CSV_HEADER.to_owned();
    for id in 0..40_000 {
        jobs += &format!("{id},{},u,f,{},3600,completed,0\n", id * 3, 1 + id % 8);
    }
    write(folder, "jobs.csv", &jobs);
    write(folder, "c.toml", CLUSTER);
    let files = "--trace jobs.csv --format berth-csv --cluster c.toml";
    spawn(folder, &format!("{arguments} {files}"))
}

fn spawn(folder: &Path, arguments: &str) -> Child {
    Command::new(env!("CARGO_BIN_EXE_berth-sim"))
        .args(arguments.split(' '))
        .current_dir(folder)
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("berth-sim starts")
}

/// Sends SIGINT, asserts that the child exits with 130, and returns its standard output.
fn interrupt(mut child: Child) -> String {
    let exit_status = |child: &mut Child| child.try_wait().expect("the child can be polled");
    // A signal before the handler is installed would end the child without results.
    let is_ready = || {
        assert_eq!(exit_status(&mut child), None, "the child exited early");
        handles_sigint(&child).then_some(())
    };
    wait::until_blocking("the child handles SIGINT", is_ready).expect("no timeout");

    kill_process(Pid::from_child(&child), Signal::INT).expect("the child is running");
    if wait::until_blocking("the child exits", || exit_status(&mut child)).is_err() {
        child.kill().expect("the child can be killed");
        panic!("Ctrl-C did not end the child");
    }
    let output = child.wait_with_output().expect("the output is readable");
    assert_eq!(output.status.code(), Some(130), "{output:?}");
    String::from_utf8_lossy(&output.stdout).into_owned()
}

/// Reads the mask of caught signals, `SigCgt` in proc_pid_status(5).
fn handles_sigint(child: &Child) -> bool {
    let path = format!("/proc/{}/status", child.id());
    let status = std::fs::read_to_string(path).unwrap_or_default();
    status
        .lines()
        .find_map(|line| line.strip_prefix("SigCgt:"))
        .and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok())
        .is_some_and(|mask| mask & SIGINT_MASK != 0)
}

#[test]
fn interrupted_run_writes_partial_report() {
    let folder = tempfile::tempdir().unwrap();
    let arguments = "run --policy srtf:preempt=yes --check --json o.json";
    interrupt(spawn_long_run(folder.path(), arguments));
    let text = std::fs::read(folder.path().join("o.json")).unwrap();
    let report: Value = serde_json::from_slice(&text).unwrap();
    assert_eq!(report["interrupted"], true);
    assert_eq!(report["jobs"], 40_000);
    assert!(report["completed"].as_u64().unwrap() < 40_000);
}

#[test]
fn interrupted_comparison_reports_finished_runs() {
    let folder = tempfile::tempdir().unwrap();
    let arguments = "compare --policies fifo,srtf:preempt=yes --seeds 50 -j 1 --report r.md";
    interrupt(spawn_long_run(folder.path(), arguments));
    let report = std::fs::read_to_string(folder.path().join("r.md")).unwrap();
    // Two policies with 50 seeds each.
    assert_contains(&report, "of 100 runs are finished");
}

#[test]
fn interrupted_campaign_summarises_finished_seeds() {
    let folder = tempfile::tempdir().unwrap();
    let stdout = interrupt(spawn(folder.path(), "chaos --seeds 1000000"));
    assert_contains(&stdout, " of 1000000");
}

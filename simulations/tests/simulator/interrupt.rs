//! Tests that Ctrl-C leaves readable results that are marked as partial, and exits with 130.
#![cfg(unix)]

use std::path::Path;
use std::process::{Child, Command, Output, Stdio};

use berth_testkit::wait;
use serde_json::Value;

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

fn spawn_long_run(folder: &Path, arguments: &[&str]) -> Child {
    let header = "job_id,submit_s,user,family,gpus,run_s,end,expected_s\n";
    let rows: String = (0..40_000)
        .map(|id| format!("{id},{},u,f,{},{},completed,0\n", id * 3, 1 + id % 8, 3_600))
        .collect();
    std::fs::write(folder.join("jobs.csv"), header.to_owned() + &rows).expect("it can be written");
    std::fs::write(folder.join("c.toml"), CLUSTER).expect("it can be written");
    let files = [
        "--trace",
        "jobs.csv",
        "--format",
        "berth-csv",
        "--cluster",
        "c.toml",
    ];
    spawn(folder, &[arguments, &files].concat())
}

fn spawn(folder: &Path, arguments: &[&str]) -> Child {
    Command::new(env!("CARGO_BIN_EXE_berth-sim"))
        .args(arguments)
        .current_dir(folder)
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("it was built")
}

/// Sends SIGINT once `ready` holds, and returns the child's output. A signal before the handler is installed would end
/// the child without results.
fn interrupt(mut child: Child, ready: impl Fn() -> bool) -> Output {
    let is_ready = || {
        assert!(child.try_wait().expect("it is ours").is_none(), "it ended");
        ready().then_some(())
    };
    wait::until_blocking("it is ready", is_ready).expect("in time");
    let pid = rustix::process::Pid::from_child(&child);
    rustix::process::kill_process(pid, rustix::process::Signal::INT).expect("it runs");
    if wait::until_blocking("it ends", || child.try_wait().expect("it is ours")).is_err() {
        child.kill().expect("it is ours");
        panic!("Ctrl-C did not end it");
    }
    child.wait_with_output().expect("it has ended")
}

/// Returns a check for whether the child has installed its SIGINT handler.
fn handles_sigint(child: &Child) -> impl Fn() -> bool + use<> {
    let path = format!("/proc/{}/status", child.id());
    move || {
        let status = std::fs::read_to_string(&path).unwrap_or_default();
        let caught = status.lines().find_map(|line| line.strip_prefix("SigCgt:"));
        let caught = caught.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok());
        caught.is_some_and(|mask| mask & 0b10 != 0)
    }
}

#[test]
#[cfg(target_os = "linux")]
fn interrupted_run_writes_partial_report() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let arguments = [
        "run",
        "--policy",
        "srtf:preempt=yes",
        "--check",
        "--json",
        "o.json",
    ];
    let child = spawn_long_run(folder.path(), &arguments);
    let ready = handles_sigint(&child);
    let output = interrupt(child, ready);
    let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
    assert_eq!(output.status.code(), Some(130), "{stderr}");
    let text = std::fs::read(folder.path().join("o.json")).expect("it was written");
    let report: Value = serde_json::from_slice(&text).expect("it is JSON");
    assert_eq!(report["interrupted"], true);
    assert_eq!(report["jobs"], 40_000);
    assert!(report["completed"].as_u64() < Some(40_000));
}

#[test]
#[cfg(target_os = "linux")]
fn interrupted_comparison_reports_finished_runs() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let arguments = [
        "compare",
        "--policies",
        "fifo,srtf:preempt=yes",
        "--seeds",
        "50",
        "-j",
        "1",
        "--report",
        "r.md",
    ];
    let child = spawn_long_run(folder.path(), &arguments);
    let ready = handles_sigint(&child);
    let output = interrupt(child, ready);
    let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
    assert_eq!(output.status.code(), Some(130), "{stderr}");
    let report = std::fs::read_to_string(folder.path().join("r.md")).expect("it was written");
    assert!(report.contains("of 100 runs are finished"), "{report}");
}

#[test]
#[cfg(target_os = "linux")]
fn interrupted_campaign_summarises_finished_seeds() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let child = spawn(folder.path(), &["chaos", "--seeds", "1000000"]);
    let ready = handles_sigint(&child);
    let output = interrupt(child, ready);
    let stdout = String::from_utf8_lossy(&output.stdout);
    assert_eq!(output.status.code(), Some(130), "{stdout}");
    assert!(stdout.contains(" of 1000000"), "{stdout}");
}

//! Jobs that waited in an earlier release run as they would have there. `tests/released` has them, and how they were recorded.

use std::path::{Path, PathBuf};
use std::process::Command;

use berth_tests::binaries::Programs;
use berth_tests::examples::environment;
use berth_tests::scratch::Scratch;

pub(crate) const RELEASES: [&str; 3] = ["539a154", "9fb97b12", "499c9899"];

pub(crate) fn here() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("released")
}

/// Runs the jobs on today's programs, and compares with what was recorded.
pub(crate) fn check(release: &str, way: &[&str]) {
    run("check.py", &[here().join(release)], way);
}

/// Runs a script of `tests/released`.
pub(crate) fn run(script: &str, fixtures: &[PathBuf], way: &[&str]) {
    let (programs, scratch) = (Programs::find().unwrap(), Scratch::new(None).unwrap());
    let done = Command::new(environment("grpc").unwrap().join("bin/python"))
        .arg("-B")
        .arg(here().join(script))
        .arg(programs.berth.parent().unwrap())
        .args(fixtures)
        .arg(scratch.path())
        .args(way)
        .output()
        .unwrap();
    let (told, logs) = (
        String::from_utf8_lossy(&done.stderr),
        scratch.path().display(),
    );
    assert!(
        done.status.success(),
        "{script} {fixtures:?}: {told}\nlogs are kept in {logs}"
    );
}

#[test]
fn jobs_in_a_data_directory_run_as_they_would_have() {
    for release in RELEASES {
        check(release, &["directory"]);
    }
}

#[test]
fn jobs_in_a_backup_run_as_they_would_have() {
    for release in RELEASES {
        check(release, &["backup"]);
    }
}

#[test]
fn recorded_calls_of_released_clients_get_the_same_answers() {
    for release in ["1d2f392"].into_iter().chain(RELEASES) {
        run("calls.py", &[here().join(release)], &["replay"]);
    }
}

#[test]
fn scripts_read_and_run_a_slurm_import_as_they_did() {
    run("slurm_import.py", &[here().join("slurm-import")], &[]);
}

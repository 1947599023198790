//! Standbys and changes in place, on real daemons. The tests themselves are in `tests/resizing`.

use std::process::Command;

use berth_tests::{launched, programs::Programs};

fn passes(environment: &str, class: &str) {
    passes_in("resizing", environment, class);
}

/// Runs Python tests of a directory below `tests` in a framework environment.
pub(super) fn passes_in(directory: &str, environment: &str, class: &str) {
    let python = launched::environment(environment)
        .unwrap()
        .join("bin/python");
    let programs = Programs::find().unwrap();
    let programs = programs.berth.parent().unwrap().display();
    let path = format!("{programs}:{}", std::env::var("PATH").unwrap());
    let done = Command::new(python)
        .args(["-B", "-m", "unittest", class])
        .current_dir(format!("{}/{directory}", env!("CARGO_MANIFEST_DIR")))
        .env_remove("BERTH_ADDR")
        .env("PATH", path)
        .output()
        .unwrap();
    let said = String::from_utf8_lossy(&done.stderr);
    assert!(done.status.success() && !said.contains("Ran 0"), "{said}");
}

#[test]
fn standbys_start_programs_as_if_cold() {
    passes("training", "test_standby.Quick");
}

#[test]
fn a_gang_regroups() {
    passes("training", "test_in_place.Quick");
}

#[test]
fn long_frameworks_start_from_standbys() {
    passes("torch", "test_standby.Long");
}

#[test]
fn long_gangs_lose_nothing() {
    passes("training", "test_in_place.Long");
}

#[test]
fn a_plain_loop_trains_the_same_among_other_jobs() {
    passes("training", "test_among_other_jobs.Quick");
}

#[test]
fn long_frameworks_train_the_same_among_other_jobs() {
    passes("torch", "test_among_other_jobs.Long");
}

#[test]
fn long_frameworks_resume_at_their_next_sample() {
    passes("torch", "test_positions");
}

#[test]
fn overflows_and_lost_peers_cost_no_work() {
    passes("training", "test_mishaps");
}

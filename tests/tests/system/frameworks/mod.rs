//! Tests with real frameworks. After installing them, each test moves into its own network namespace.

mod api_clients;
mod detection;
mod evicted_saves;
mod grpc;
mod gymnasium;
mod hooks;
mod launchers;
mod object_store;
mod resizing;
mod setup;
mod single_worker;
mod slurm;
mod stragglers;

use berth_tests::examples::isolated_environment;

use crate::script::{assert_passes, command};

/// Runs Python tests from a subdirectory of `tests`, in a framework's environment.
fn run_unittest(dir: &str, environment: &str, name: &str) {
    let python = isolated_environment(environment)
        .unwrap()
        .join("bin/python");
    assert_passes(command(python, dir).args(["-m", "unittest", name]));
}

//! Real frameworks. Each test moves into a network namespace of its own once they are installed.

mod detection;
mod grpc;
mod launchers;
mod resizing;
mod single_worker;
mod slurm;

use berth_tests::examples::isolated_environment;

use crate::script::{command, passes};

/// Runs Python tests of a directory below `tests` in a framework's environment.
fn unittest(dir: &str, environment: &str, name: &str) {
    let python = isolated_environment(environment)
        .unwrap()
        .join("bin/python");
    passes(command(python, dir).args(["-m", "unittest", name]));
}

//! The wheel's gRPC stubs, and the examples for them and for grpcurl. The tests are in `tests/api`.

use berth_tests::examples::{install_environment, isolated_environment};

use crate::script::{assert_passes, command};

fn run_with_wheel(environment: &str, test: &str) {
    install_environment("grpc-clients").unwrap();
    // The newest protoc builds the wheel.
    let builder = install_environment("grpc").unwrap().join("bin/python");
    let python = isolated_environment(environment)
        .unwrap()
        .join("bin/python");
    let package = tempfile::tempdir().unwrap();
    assert_passes(
        command(&builder, "../sdk/python")
            // protoc finds its plugins there.
            .env("PATH", builder.parent().unwrap())
            .args(["-m", "pip", "install", "--quiet", "--no-index"])
            .args(["--no-build-isolation", ".", "--target"])
            .arg(package.path()),
    );
    assert_passes(
        command(python, "api")
            .args(["-m", "unittest", test])
            .env_remove("BERTH_TLS_DIR")
            .env("PYTHONPATH", package.path()),
    );
}

#[test]
fn stubs_work_with_the_oldest_libraries() {
    run_with_wheel("grpc-clients", "test_stubs.Runtime");
}

#[test]
fn stubs_are_typed_and_work_with_the_newest_libraries() {
    run_with_wheel("grpc", "test_stubs");
}

#[test]
fn examples_follow_torchrun_through_a_leader_change_and_requeue_it() {
    run_with_wheel("training", "test_examples");
}

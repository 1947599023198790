//! The Gymnasium environment and its example, on the real `berth-train`.

use berth_tests::binaries::TestBinaries;
use berth_tests::examples::isolated_environment;

use crate::script::{assert_passes, command};

const SDK_DIR: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../sdk/python");

fn run_with_trainer(name: &str) {
    let trainer = TestBinaries::find()
        .unwrap()
        .berth
        .with_file_name("berth-train");
    let python = isolated_environment("training").unwrap().join("bin/python");
    assert_passes(
        command(python, "frameworks/placement")
            .env("PYTHONPATH", SDK_DIR)
            .env("BERTH_TRAIN", trainer)
            .args(["-m", "unittest", name]),
    );
}

#[test]
fn environment_works_with_gymnasium_and_sb3() {
    run_with_trainer("test_gym.EnvironmentTest");
}

#[test]
fn maskable_ppo_example_beats_random_actions() {
    run_with_trainer("test_gym.ExampleTest");
}

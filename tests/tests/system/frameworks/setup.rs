//! Environments that nodes build with real uv and pip.

#[test]
fn sweep_builds_once_per_node() {
    super::run_unittest(
        ".",
        "uv",
        "frameworks.test_setup.Setup.test_sweep_builds_once_per_node",
    );
}

#[test]
fn killed_build_leaves_nothing() {
    super::run_unittest(
        ".",
        "uv",
        "frameworks.test_setup.Setup.test_killed_build_leaves_nothing",
    );
}

#[test]
fn failed_build_has_reason_and_log() {
    super::run_unittest(
        ".",
        "uv",
        "frameworks.test_setup.Setup.test_failed_build_has_reason_and_log",
    );
}

#[test]
fn requirements_are_resolved_once() {
    super::run_unittest(
        ".",
        "uv",
        "frameworks.test_setup.Setup.test_requirements_are_resolved_once",
    );
}

#[test]
fn packages_of_an_images_virtualenv_stay_visible() {
    super::run_unittest(".", "uv", "frameworks.test_setup.BuildScript");
}

#[test]
fn command_chooses_extras_and_groups() {
    super::run_unittest(
        ".",
        "uv",
        "frameworks.test_setup.Requests.test_command_chooses_extras_and_groups",
    );
}

#[test]
fn extension_is_compiled_once_or_fails_the_setup() {
    super::run_unittest(
        ".",
        "uv",
        "frameworks.test_setup.Requests.test_extension_is_compiled_once_or_fails_the_setup",
    );
}

#[test]
fn build_is_told_of_gpus_and_reuses_no_wheel_of_other_variables() {
    super::run_unittest(
        ".",
        "uv",
        "frameworks.test_setup.Requests.test_build_is_told_of_gpus_and_reuses_no_wheel_of_other_variables",
    );
}

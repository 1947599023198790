//! The Python hooks on the newest and the oldest supported frameworks. The tests are in `tests/hooks`.

fn run_suite(environment: &str, name: &str) {
    super::run_unittest("hooks", environment, name);
}

#[test]
fn hooks_check_their_needs_on_the_newest_releases() {
    run_suite("training", "test_needs");
}

#[test]
fn hooks_check_their_needs_on_the_oldest_releases() {
    run_suite("oldest", "test_needs.Needs");
}

#[test]
fn hooks_work_on_the_newest_releases() {
    run_suite("training", "test_releases");
}

#[test]
fn hooks_work_on_the_oldest_releases() {
    run_suite("oldest", "test_releases.All");
}

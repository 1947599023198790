//! A single worker trains as a workstation does, and resumes only from its own checkpoints. The tests are in
//! `tests/training`.

fn run_suite(test: &str) {
    super::run_unittest("training", "training", test);
}

#[test]
fn frameworks_train_as_without_berth() {
    run_suite("test_single_worker");
}

#[test]
fn trainers_resume_from_their_own_checkpoints() {
    run_suite("test_own_checkpoints");
}

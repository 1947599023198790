//! A single worker trains as a workstation does, and resumes only from its own checkpoints. The tests are in `tests/training`.

fn passes(test: &str) {
    super::unittest("training", "training", test);
}

#[test]
fn frameworks_train_as_without_berth() {
    passes("test_single_worker");
}

#[test]
fn trainers_resume_from_their_own_checkpoints() {
    passes("test_own_checkpoints");
}

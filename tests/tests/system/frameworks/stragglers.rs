//! Stragglers, hangs and stops of unchanged PyTorch scripts. The tests are in `tests/stragglers`.

fn run_suite(class: &str) {
    super::run_unittest("stragglers", "training", &format!("test_unchanged.{class}"));
}

#[test]
fn stragglers_are_named_and_mitigated() {
    run_suite("Stragglers");
}

#[test]
fn hangs_end_and_evaluations_do_not() {
    run_suite("Hangs");
}

#[test]
fn hooks_change_no_result_and_helpers_outlive_their_rank() {
    run_suite("Hooks");
}

mod long {
    #[test]
    fn oldest_pytorch_is_timed_and_its_hangs_end() {
        for name in [
            "Stragglers.test_job_leaves_its_slow_node_at_a_checkpoint",
            "Hangs.test_hang_after_a_failover_ends_but_a_long_evaluation_completes",
            "Hooks.test_helpers_live_until_the_rank_has_saved",
        ] {
            super::super::run_unittest("stragglers", "oldest", &format!("test_unchanged.{name}"));
        }
    }
}

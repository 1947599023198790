//! Standbys (Python processes warmed up for a restart) and in-place resizing, on real daemons. The tests are
//! in `tests/resizing`.

fn run_suite(environment: &str, class: &str) {
    super::run_unittest("resizing", environment, class);
}

#[test]
fn standby_start_matches_cold_start() {
    run_suite("training", "test_standby.Quick");
}

#[test]
fn gang_resizes_in_place() {
    run_suite("training", "test_in_place.Quick");
}

#[test]
fn plain_loop_trains_identically_among_other_jobs() {
    run_suite("training", "test_among_other_jobs.Quick");
}

#[test]
fn overflows_and_lost_peers_cost_no_work() {
    run_suite("training", "test_mishaps");
}

#[test]
fn frameworks_resume_at_their_next_sample() {
    run_suite("training", "test_positions");
}

mod long {
    use super::*;

    #[test]
    fn frameworks_start_from_standbys() {
        run_suite("torch", "test_standby.Long");
    }

    #[test]
    fn in_place_resizing_loses_no_work() {
        run_suite("training", "test_in_place.Long");
    }

    #[test]
    fn frameworks_train_the_same_among_other_jobs() {
        run_suite("torch", "test_among_other_jobs.Long");
    }

    #[test]
    fn oldest_frameworks_resume_at_their_next_sample() {
        run_suite("oldest", "test_positions");
    }
}

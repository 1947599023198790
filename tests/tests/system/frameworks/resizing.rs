//! Standbys and changes in place, on real daemons. The tests themselves are in `tests/resizing`.

fn passes(environment: &str, class: &str) {
    super::unittest("resizing", environment, class);
}

#[test]
fn standbys_start_programs_as_if_cold() {
    passes("training", "test_standby.Quick");
}

#[test]
fn a_gang_regroups() {
    passes("training", "test_in_place.Quick");
}

#[test]
fn a_plain_loop_trains_the_same_among_other_jobs() {
    passes("training", "test_among_other_jobs.Quick");
}

#[test]
fn overflows_and_lost_peers_cost_no_work() {
    passes("training", "test_mishaps");
}

mod long {
    use super::*;

    #[test]
    fn frameworks_start_from_standbys() {
        passes("torch", "test_standby.Long");
    }

    #[test]
    fn gangs_lose_nothing() {
        passes("training", "test_in_place.Long");
    }

    #[test]
    fn frameworks_train_the_same_among_other_jobs() {
        passes("torch", "test_among_other_jobs.Long");
    }

    #[test]
    fn frameworks_resume_at_their_next_sample() {
        passes("torch", "test_positions");
    }
}

//! Tests that choosing victims by their loss wastes at most half as much work as choosing by priority alone.

use berth_sim::reproduce::preemption;
use berth_sim::reproduce::table::RowVerdict;

mod full_size {
    use super::*;

    #[test]
    fn loss_aware_victim_selection_halves_lost_work() {
        for row in preemption::rows(&preemption::SEEDS).unwrap() {
            assert_ne!(row.verdict, RowVerdict::Fail, "{row:?}");
            let measured = row.measured.unwrap();
            if row.metric.contains("wait") {
                // Urgent jobs may start at once.
                assert!(measured >= 0.0, "{row:?}");
            } else {
                // Guard against a run that passes because nothing was evicted.
                assert!(measured > 0.0, "{row:?}");
            }
        }
    }
}

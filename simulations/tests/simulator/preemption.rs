//! Tests that choosing victims by their loss wastes at most half as much work as choosing by priority alone.

use berth_sim::reproduce::preemption;
use berth_sim::reproduce::table::RowVerdict;

mod full_size {
    use super::*;

    #[test]
    fn loss_aware_victim_selection_halves_lost_work() {
        let rows = preemption::rows(&preemption::SEEDS).expect("all runs come to their end");
        for row in &rows {
            assert_ne!(row.verdict, RowVerdict::Fail, "{row:?}");
            // Urgent jobs may start at once.
            let lower_bound = if row.metric.contains("wait") {
                -1.0
            } else {
                0.0
            };
            assert!(
                row.measured.is_some_and(|measured| measured > lower_bound),
                "{row:?}"
            );
        }
    }
}

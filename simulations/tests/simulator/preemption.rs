//! Victims that are chosen by what they lose throw away at most half of what those chosen by priority alone do.

use berth_sim::reproduce::preemption;
use berth_sim::reproduce::table::Comparison;

mod full_size {
    use super::*;

    #[test]
    fn who_loses_least_goes_first() {
        let rows = preemption::rows(&preemption::SEEDS).expect("all runs come to their end");
        for row in &rows {
            assert_ne!(row.verdict, Comparison::Fail, "{row:?}");
            // Urgent jobs may start at once.
            let least = if row.what.contains("wait") { -1.0 } else { 0.0 };
            assert!(
                row.measured.is_some_and(|measured| measured > least),
                "{row:?}"
            );
        }
    }
}

//! Checks that each Raft term has at most one leader.

use std::collections::BTreeMap;

use berth_types::MasterId;

use super::CheckResult;
use crate::report::ChaosViolation;

#[derive(Debug, Default)]
pub(crate) struct LeaderChecker {
    by_term: BTreeMap<u64, MasterId>,
}

impl LeaderChecker {
    /// Records that master `id` serves as leader of `term`.
    pub(crate) fn on_serving(&mut self, id: MasterId, term: u64) -> CheckResult {
        let first = *self.by_term.entry(term).or_insert(id);
        ChaosViolation::ensure(first == id, "one leader per term", || {
            format!("masters {first} and {id} both served term {term}")
        })
    }
}

#[cfg(test)]
mod tests {
    use berth_types::MasterId;

    use super::LeaderChecker;

    #[test]
    fn second_leader_in_a_term_is_a_violation() {
        let mut leaders = LeaderChecker::default();
        assert!(leaders.on_serving(MasterId(1), 3).is_ok());
        assert!(leaders.on_serving(MasterId(1), 3).is_ok());
        assert!(leaders.on_serving(MasterId(2), 4).is_ok());
        assert!(leaders.on_serving(MasterId(2), 3).is_err());
    }
}

//! Checks the generations of elastic jobs. A generation is an attempt's set of workers between two in-place resizes.
//! Each has a single member list, its first member carries the previous generation's state, and none is entered after a
//! later one.

use std::collections::BTreeMap;

use berth_types::{Epoch, GenerationOrder, JobId, Rank, TaskKey};

use super::CheckResult;
use crate::report::ChaosViolation;

const INVARIANT: &str = "two generations never both count";

#[derive(Debug, Default)]
pub(crate) struct GenerationChecker {
    /// Per attempt, the number and members of the newest generation that any process has entered.
    newest: BTreeMap<(JobId, Epoch), (u32, Vec<Rank>)>,
}

impl GenerationChecker {
    /// Checks a process that enters a generation. `from` is its previous generation, or 0 if it is new.
    pub(crate) fn on_enter(
        &mut self,
        key: TaskKey,
        from: u32,
        order: &GenerationOrder,
    ) -> CheckResult {
        let entered = (order.number, order.members.clone());
        let newest = self.newest.entry((key.job, key.epoch)).or_default();
        let (newest_number, _) = *newest;
        let is_in_order = entered == *newest || order.number > newest_number;
        let has_state = from + 1 == order.number;
        let may_be_new = from == 0 && order.members.first() != Some(&key.rank);
        let is_valid = is_in_order && (has_state || may_be_new);
        let result = ChaosViolation::ensure(is_valid, INVARIANT, || {
            format!("{key:?} comes from {from} into {entered:?}, and {newest:?} was entered")
        });
        *newest = entered;
        result
    }
}

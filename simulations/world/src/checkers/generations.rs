//! A generation has one list of members, its rank 0 has the state of the one before, and none is entered after a later one.

use std::collections::BTreeMap;

use berth_types::{Epoch, GenerationOrder, JobId, Rank, TaskKey};

use super::Checked;
use crate::report::Violation;

const PROMISE: &str = "two generations never both count";

/// The newest that a process has entered, by attempt.
#[derive(Debug, Default)]
pub(crate) struct Generations(BTreeMap<(JobId, Epoch), (u32, Vec<Rank>)>);

impl Generations {
    /// A process comes from one generation, 0 if it is new, into another.
    pub(crate) fn on_enter(&mut self, key: TaskKey, from: u32, order: &GenerationOrder) -> Checked {
        let entered = (order.number, order.members.clone());
        let newest = self.0.entry((key.job, key.epoch)).or_default();
        let is_next = entered == *newest || entered.0 > newest.0;
        let has_state = from + 1 == order.number;
        let may_be_new = from == 0 && order.members.first() != Some(&key.rank);
        let verdict = Violation::unless(is_next && (has_state || may_be_new), PROMISE, || {
            format!("{key:?} comes from {from} into {entered:?}, and {newest:?} was entered")
        });
        *newest = entered;
        verdict
    }
}

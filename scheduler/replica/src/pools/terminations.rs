//! Machines that are being taken away.
//!
//! ```text
//! due --the provider is asked--> asked --done--> done --no machine of this name any more--> forgotten
//!  ^                              |               |
//!  `--refused: later, and later---'---------------'--it still speaks after a while
//! ```
//! A name stays here until the provider has done it, whether the log knows a node of this name or not: a machine that nobody
//! remembers would be paid for for ever.

use std::collections::BTreeMap;

use super::{PATIENCE_MS, PendingInstanceRecords, is_absent, pause_ms};
use berth_state::State;
use berth_state::operations::InstancePhase;

/// By name of the node.
#[derive(Default)]
pub(super) struct Leaving(BTreeMap<String, Departure>);

struct Departure {
    pool: String,
    stage: Stage,
    /// Times in a row that the provider has not done it.
    refusals: u32,
}

#[derive(Clone, Copy)]
enum Stage {
    /// The provider is to be asked, no earlier than this.
    Due(u64),
    /// The provider has it in hand.
    Asked,
    /// It is done, though the node may still speak until then.
    Done(u64),
}

impl Leaving {
    pub(super) fn has(&self, name: &str) -> bool {
        self.0.contains_key(name)
    }

    pub(super) fn names(&self) -> impl Iterator<Item = &String> {
        self.0.keys()
    }

    pub(super) fn names_in(&self, pool: &str) -> impl Iterator<Item = &String> {
        let of_pool = self
            .0
            .iter()
            .filter(move |(_, departure)| departure.pool == pool);
        of_pool.map(|(name, _)| name)
    }

    /// How many of a pool.
    pub(super) fn count(&self, pool: &str) -> u32 {
        u32::try_from(self.names_in(pool).count()).unwrap_or(u32::MAX)
    }

    /// A machine is to be taken away.
    pub(super) fn add(&mut self, pool: &str, name: &str, now_ms: u64) {
        let departure = || Departure {
            pool: pool.to_owned(),
            stage: Stage::Due(now_ms),
            refusals: 0,
        };
        self.0.entry(name.to_owned()).or_insert_with(departure);
    }

    /// Forgets those that are gone.
    pub(super) fn forget_absent(&mut self, state: &State) {
        self.0.retain(|name, departure| match departure.stage {
            Stage::Due(_) | Stage::Asked => true,
            Stage::Done(_) => !is_absent(state, name),
        });
    }

    /// Those of a pool that the provider is to be asked for now. A job that came there in the last moment may finish.
    pub(super) fn ask(
        &mut self,
        pool: &str,
        records: &PendingInstanceRecords,
        state: &State,
        now_ms: u64,
    ) -> Vec<String> {
        let may_go = |name: &str| {
            let node = state.node_named(name);
            node.is_none_or(|node| node.is_idle() && (node.lost || node.drain.is_some()))
                && records.has(state, name, InstancePhase::Terminating)
        };
        let mut asked = Vec::new();
        for (name, departure) in &mut self.0 {
            let is_due = match departure.stage {
                Stage::Due(from_ms) | Stage::Done(from_ms) => from_ms <= now_ms,
                Stage::Asked => false,
            };
            if is_due && departure.pool == pool && may_go(name) {
                departure.stage = Stage::Asked;
                asked.push(name.clone());
            }
        }
        asked
    }

    /// What came of asking.
    pub(super) fn on_answer(&mut self, name: &str, ok: bool, now_ms: u64) {
        let Some(departure) = self.0.get_mut(name) else {
            return;
        };
        if ok {
            departure.stage = Stage::Done(now_ms + PATIENCE_MS);
            departure.refusals = 0;
        } else {
            departure.stage = Stage::Due(now_ms + pause_ms(departure.refusals));
            departure.refusals += 1;
        }
    }
}

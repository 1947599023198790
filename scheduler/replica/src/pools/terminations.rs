//! Tracks the termination of pool nodes.
//!
//! ```text
//! Due --provider called--> Requested --success--> Done --node gone--> forgotten
//!  ^                        |     ^                |
//!  `---failure, back off----'     `----------------' node still reports after a timeout
//! ```
//! A name stays here until the provider succeeds, whether or not the log has such a node, because a forgotten machine
//! would be billed for ever.

use std::collections::BTreeMap;

use super::{PendingInstanceRecords, TIMEOUT_SLACK_MS, backoff_ms, is_absent};
use berth_state::State;
use berth_state::operations::InstancePhase;

/// Terminations in progress.
#[derive(Default)]
pub(super) struct PoolTerminations {
    by_name: BTreeMap<String, Termination>,
}

struct Termination {
    pool: String,
    stage: TerminationStage,
    /// Consecutive failures of the provider.
    failures: u32,
}

#[derive(Clone, Copy)]
enum TerminationStage {
    /// The provider is to be called, no earlier than this.
    Due(u64),
    /// The provider's command is running.
    Requested,
    /// The provider has succeeded. The node may keep reporting until this time.
    Done(u64),
}

impl PoolTerminations {
    pub(super) fn contains(&self, name: &str) -> bool {
        self.by_name.contains_key(name)
    }

    pub(super) fn names(&self) -> impl Iterator<Item = &String> {
        self.by_name.keys()
    }

    pub(super) fn names_in(&self, pool: &str) -> impl Iterator<Item = &String> {
        self.by_name
            .iter()
            .filter(move |(_, termination)| termination.pool == pool)
            .map(|(name, _)| name)
    }

    pub(super) fn count(&self, pool: &str) -> u32 {
        u32::try_from(self.names_in(pool).count()).unwrap_or(u32::MAX)
    }

    /// Schedules a termination, unless the node has one already.
    pub(super) fn add(&mut self, pool: &str, name: &str, due_ms: u64) {
        let entry = self.by_name.entry(name.to_owned());
        entry.or_insert_with(|| Termination {
            pool: pool.to_owned(),
            stage: TerminationStage::Due(due_ms),
            failures: 0,
        });
    }

    /// Drops the completed terminations whose nodes are gone.
    pub(super) fn forget_absent(&mut self, state: &State) {
        self.by_name.retain(|name, termination| {
            let is_done = matches!(termination.stage, TerminationStage::Done(_));
            !is_done || !is_absent(state, name)
        });
    }

    /// Marks and returns the pool's nodes for which the provider is to be called now.
    pub(super) fn start_due(
        &mut self,
        pool: &str,
        records: &PendingInstanceRecords,
        state: &State,
        now_ms: u64,
    ) -> Vec<String> {
        // A job that started on the node at the last moment may finish first. The termination must be in the log
        // before the call, so that a new leader can resume it.
        let may_terminate = |name: &str| {
            let node = state.node_named(name);
            node.is_none_or(|node| node.is_idle() && (node.lost || node.drain.is_some()))
                && records.is_logged(state, name, InstancePhase::Terminating)
        };
        let mut started = Vec::new();
        for (name, termination) in &mut self.by_name {
            let is_due = match termination.stage {
                TerminationStage::Due(from_ms) | TerminationStage::Done(from_ms) => {
                    from_ms <= now_ms
                }
                TerminationStage::Requested => false,
            };
            if is_due && termination.pool == pool && may_terminate(name) {
                termination.stage = TerminationStage::Requested;
                started.push(name.clone());
            }
        }
        started
    }

    pub(super) fn on_result(&mut self, name: &str, ok: bool, now_ms: u64) {
        let Some(termination) = self.by_name.get_mut(name) else {
            return;
        };
        if ok {
            termination.stage = TerminationStage::Done(now_ms + TIMEOUT_SLACK_MS);
            termination.failures = 0;
        } else {
            termination.stage = TerminationStage::Due(now_ms + backoff_ms(termination.failures));
            termination.failures += 1;
        }
    }
}

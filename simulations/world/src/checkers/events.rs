//! Checks that all masters publish the same events under the same sequence numbers.

use std::collections::BTreeMap;
use std::sync::Arc;

use berth_types::{ClusterEvent, JobId, NodeId};

use super::CheckResult;
use crate::digest::StableHasher;
use crate::report::ChaosViolation;

/// Remembers the digest of each event, by sequence number.
#[derive(Debug, Default)]
pub(crate) struct EventChecker {
    digests: BTreeMap<u64, u64>,
}

impl EventChecker {
    /// Compares a master's events with those first published under the same numbers.
    pub(crate) fn on_published(&mut self, events: &[Arc<ClusterEvent>]) -> CheckResult {
        for event in events {
            let digest = StableHasher::hash_value(&(
                event.at_ms,
                &event.kind,
                event.job.map(|JobId(id)| id),
                event.node.map(|NodeId(id)| id),
                &event.text,
            ));
            let first = *self.digests.entry(event.seq).or_insert(digest);
            ChaosViolation::ensure(
                first == digest,
                "masters publish the same events, once each",
                || format!("event {} has two meanings, one is {event:?}", event.seq),
            )?;
        }
        Ok(())
    }
}

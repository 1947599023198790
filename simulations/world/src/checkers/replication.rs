//! Checks that masters apply the same entries in the same order, and have the same state at the same index.

use std::collections::BTreeMap;

use berth_types::MasterId;

use super::CheckResult;
use crate::master_host::MasterHost;
use crate::report::ChaosViolation;

const INVARIANT: &str = "masters apply the same entries and reach the same state";

/// Remembers, by log index, the first digest seen and the master that it came from.
#[derive(Debug, Default)]
pub(crate) struct ReplicationChecker {
    entries: BTreeMap<u64, (u64, MasterId)>,
    states: BTreeMap<u64, (u64, MasterId)>,
}

impl ReplicationChecker {
    /// Checks the entries that a master applied after `before`, up to `applied`. Entries received in a snapshot are not
    /// in its log, and are covered by [`on_state`](Self::on_state).
    pub(crate) fn on_applied(
        &mut self,
        host: &MasterHost,
        before: u64,
        applied: u64,
    ) -> CheckResult {
        let id = host.id;
        for (index, digest) in host.log_digests.range(before + 1..=applied) {
            let (first, other) = *self.entries.entry(*index).or_insert((*digest, id));
            ChaosViolation::ensure(first == *digest, INVARIANT, || {
                format!("masters {other} and {id} applied different entries at index {index}")
            })?;
        }
        Ok(())
    }

    /// Compares the digest of a master's state with other masters' at the same index.
    pub(crate) fn on_state(&mut self, id: MasterId, applied: u64, digest: u64) -> CheckResult {
        let (first, other) = *self.states.entry(applied).or_insert((digest, id));
        ChaosViolation::ensure(first == digest, INVARIANT, || {
            format!("the states of masters {other} and {id} differ at index {applied}")
        })
    }
}

#[cfg(test)]
mod tests {
    use berth_types::MasterId;

    use super::ReplicationChecker;

    #[test]
    fn diverging_states_are_a_violation() {
        let mut checker = ReplicationChecker::default();
        assert!(checker.on_state(MasterId(1), 10, 77).is_ok());
        assert!(checker.on_state(MasterId(2), 10, 77).is_ok());
        assert!(checker.on_state(MasterId(2), 11, 78).is_ok());
        assert!(checker.on_state(MasterId(3), 10, 78).is_err());
    }
}

//! The durable state from which a member restarts.

use crate::{HardState, Membership, PersistBatch, RaftEntry, RaftSnapshot};

/// The durable state of a member.
///
/// The application's state is rebuilt from `snapshot` (before [`crate::RaftNode::new`]) and by applying the log again.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct RecoveredLog {
    pub hard_state: HardState,
    /// The newest local snapshot.
    pub snapshot: Option<RaftSnapshot>,
    /// The membership at the start of the log: that of the snapshot, or the initial voters. Empty in a member that
    /// waits to be added to a group.
    pub membership: Membership,
    /// Consecutive entries. They may start at or before the snapshot's index, as a tail kept for slow peers.
    pub entries: Vec<RaftEntry>,
}

impl RecoveredLog {
    /// The initial state of a member of a new group.
    pub fn bootstrap(membership: Membership) -> RecoveredLog {
        RecoveredLog {
            membership,
            ..RecoveredLog::default()
        }
    }

    /// True when nothing was ever written.
    pub fn is_blank(&self) -> bool {
        self.hard_state == HardState::default()
            && self.snapshot.is_none()
            && self.entries.is_empty()
    }

    /// Index of the last entry, or of the snapshot, or 0.
    pub fn last_index(&self) -> u64 {
        let (snapshot_index, _) = self.snapshot_position();
        let last_entry = self.entries.last().map_or(0, |entry| entry.index);
        last_entry.max(snapshot_index)
    }

    /// Index and term of the snapshot, or zeros without one.
    pub(crate) fn snapshot_position(&self) -> (u64, u64) {
        match &self.snapshot {
            Some(snapshot) => (snapshot.meta.index, snapshot.meta.term),
            None => (0, 0),
        }
    }

    /// The membership from which the log is replayed.
    pub(crate) fn base_membership(&self) -> &Membership {
        match &self.snapshot {
            Some(snapshot) => &snapshot.meta.membership,
            None => &self.membership,
        }
    }

    /// Applies a durable batch. This is the reference model for log stores, and can serve as a simulated disk.
    pub fn apply(&mut self, batch: &PersistBatch) {
        if batch.reset_log {
            self.entries.clear();
        }
        if let Some(first) = batch.entries.first() {
            let keep = self.entries.partition_point(|e| e.index < first.index);
            self.entries.truncate(keep);
            self.entries.extend(batch.entries.iter().cloned());
        }
        if let Some(hard_state) = batch.hard_state {
            self.hard_state = hard_state;
        }
        if let Some(membership) = &batch.membership {
            self.membership = membership.clone();
        }
        if let Some(snapshot) = &batch.snapshot {
            self.snapshot = Some(snapshot.clone());
        }
        if let Some(to) = batch.compact_to {
            let compacted = self.entries.partition_point(|e| e.index <= to);
            self.entries.drain(..compacted);
        }
    }

    /// Checks that membership, snapshot, entries and hard state are consistent.
    pub fn validate(&self) -> Result<(), String> {
        if !self.membership.is_valid() {
            return Err(format!("the membership {:?} is not valid", self.membership));
        }

        let pairs = || self.entries.iter().zip(self.entries.iter().skip(1));
        if let Some((prev, next)) = pairs().find(|(prev, next)| next.index != prev.index + 1) {
            return Err(format!("entry {} follows entry {}", next.index, prev.index));
        }
        if let Some((_, next)) = pairs().find(|(prev, next)| next.term < prev.term) {
            return Err(format!("the term falls at entry {}", next.index));
        }

        let (base, snapshot_term) = self.snapshot_position();
        if let Some(first) = self.entries.first()
            && (first.index == 0 || first.index > base + 1)
        {
            return Err(format!(
                "the log starts at {} but the snapshot ends at {base}",
                first.index
            ));
        }
        if self.entries.last().is_some_and(|last| last.index < base) {
            return Err(format!("the log ends before the snapshot at {base}"));
        }
        if let Some(entry) = self.entries.iter().find(|entry| entry.index == base)
            && entry.term != snapshot_term
        {
            return Err(format!(
                "entry {base} has term {} but the snapshot has term {snapshot_term}",
                entry.term
            ));
        }

        let HardState { term, commit, .. } = self.hard_state;
        if commit > self.last_index() {
            return Err(format!(
                "index {commit} is known to be committed but the log ends at {}",
                self.last_index()
            ));
        }
        if self.entries.last().map_or(snapshot_term, |last| last.term) > term {
            return Err(format!("the log is newer than term {term}"));
        }
        Ok(())
    }
}

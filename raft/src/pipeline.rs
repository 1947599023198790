//! The outputs of a Raft member, and the ordering between disk writes, peer messages and applied entries.
//!
//! ```text
//! raft-rs ready --+-- leader's messages --------------------------------> RaftReady.messages, at once
//!                 +-- other messages --- wait for on_persisted(n) ------> RaftReady.messages
//!                 +-- entries, vote ---- batch n -----------------------> RaftReady.persist
//!                 +-- snapshot --------- batch n --- on_persisted(n) ---> RaftReady.install
//!                 +-- committed, reads ---------------------------------> RaftReady, at once
//! ```

use raft::StateRole;

use crate::facade::RaftNode;
use crate::{
    Membership, PersistBatch, RaftEntry, RaftError, RaftMessage, RaftReady, RaftSnapshot,
    ReadReady, eraft,
};

/// Accumulates the writes for the next `PersistBatch`.
#[derive(Debug, Default)]
pub(crate) struct PendingBatch {
    pub(crate) reset_log: bool,
    pub(crate) entries: Vec<RaftEntry>,
    pub(crate) membership: Option<Membership>,
    pub(crate) snapshot: Option<RaftSnapshot>,
    /// The snapshot came from the leader and is to be installed once durable.
    pub(crate) needs_install: bool,
    pub(crate) compact_to: Option<u64>,
    /// Whether the term or the vote changed.
    pub(crate) vote_changed: bool,
}

impl PendingBatch {
    fn has_changes(&self) -> bool {
        self.reset_log
            || !self.entries.is_empty()
            || self.membership.is_some()
            || self.snapshot.is_some()
            || self.compact_to.is_some()
            || self.vote_changed
    }

    /// A compaction alone needs no sync, because losing it only costs disk space until the next one.
    fn must_sync(&self) -> bool {
        self.reset_log
            || !self.entries.is_empty()
            || self.membership.is_some()
            || self.vote_changed
            || self.needs_install
    }

    /// Appends `entries`, replacing any staged ones that they overlap.
    fn append(&mut self, entries: &[raft::eraftpb::Entry]) {
        if let Some(first) = entries.first() {
            self.entries.retain(|entry| entry.index < first.index);
            self.entries
                .extend(entries.iter().map(eraft::entry_from_pb));
        }
    }

    fn reset_to_snapshot(&mut self, snapshot: RaftSnapshot) {
        *self = PendingBatch {
            reset_log: true,
            membership: Some(snapshot.meta.membership.clone()),
            snapshot: Some(snapshot),
            needs_install: true,
            vote_changed: self.vote_changed,
            ..PendingBatch::default()
        };
    }
}

/// A batch that was passed to the caller and is not durable yet.
#[derive(Debug)]
pub(crate) struct InFlightBatch {
    number: u64,
    /// Number of the last raft-rs ready that becomes durable with this batch; 0 if there is none.
    ready_number: u64,
    /// Whether the batch changes the term or vote. If so, the leader's messages also wait until it is durable.
    vote_changed: bool,
    snapshot_to_install: Option<RaftSnapshot>,
    held_messages: Vec<RaftMessage>,
}

impl RaftNode {
    /// Takes all pending outputs. One call after a batch of inputs is enough.
    pub fn ready(&mut self) -> RaftReady {
        let mut out = RaftReady {
            messages: std::mem::take(&mut self.released_messages),
            ..RaftReady::default()
        };
        if self.drain(&mut out).is_err() {
            // The replica has stopped, so nothing may leave it.
            return RaftReady::default();
        }
        out.install = self.snapshot_to_install.take();
        let role = (self.role(), self.term(), self.leader());
        if role != self.reported_role {
            self.reported_role = role;
            out.role_changed = Some(role);
        }
        out
    }

    /// Reports that every batch up to `number` is durable. Call [`RaftNode::ready`] for the outputs that this releases.
    ///
    /// # Errors
    /// [`RaftError::UnknownBatch`] for a number that was never issued, or [`RaftError::Fatal`] if the replica has
    /// stopped.
    pub fn on_persisted(&mut self, number: u64) -> Result<(), RaftError> {
        self.ensure_running()?;
        if number >= self.next_batch_number {
            return Err(RaftError::UnknownBatch(number));
        }
        while let Some(batch) = self.in_flight.pop_front_if(|batch| batch.number <= number) {
            self.catch_panic(|node| node.on_persist_ready(batch.ready_number))?;
            self.released_messages.extend(batch.held_messages);
            if batch.snapshot_to_install.is_some() {
                self.snapshot_to_install = batch.snapshot_to_install;
            }
        }
        self.override_election_timeout();
        Ok(())
    }

    /// Whether the current term or vote is not durable yet.
    pub(crate) fn is_vote_in_flight(&self) -> bool {
        self.next_batch.vote_changed || self.in_flight.iter().any(|batch| batch.vote_changed)
    }

    /// Merges all pending raft-rs readies into `out`.
    fn drain(&mut self, out: &mut RaftReady) -> Result<(), RaftError> {
        let mut immediate = Vec::new();
        let mut deferred = Vec::new();
        // raft-rs numbers its readies from 1, so 0 means that there was none.
        let mut ready_number = 0;
        while self.node.has_ready() {
            let mut ready = self.catch_panic(raft::RawNode::ready)?;
            ready_number = ready.number();
            // A leader may replicate while it writes. Other members may acknowledge or vote only once that is durable.
            let (queue, messages) = match self.node.raft.state {
                StateRole::Leader => (&mut immediate, ready.take_messages()),
                _ => (&mut deferred, ready.take_persisted_messages()),
            };
            queue.extend(messages.into_iter().map(eraft::message_from_pb));
            let committed = ready.take_committed_entries();
            out.committed
                .extend(committed.iter().map(eraft::entry_from_pb));
            let reads = ready.take_read_states();
            out.reads.extend(reads.iter().filter_map(read_ready));
            self.stage_writes(&mut ready);
            self.catch_panic(|node| node.advance_append_async(ready))?;
        }
        for message in &mut immediate {
            self.resends.on_send(message);
        }
        self.emit(out, immediate, deferred, ready_number)
    }

    /// Moves the writes in `ready` into the in-memory log and the next batch.
    fn stage_writes(&mut self, ready: &mut raft::Ready) {
        if !ready.snapshot().is_empty() {
            let mut snapshot = eraft::snapshot_from_pb(ready.snapshot());
            // Undo `patch_snapshot_membership`, which was meant for raft-rs only.
            if self.patched_snapshot_index.take() == Some(snapshot.meta.index) {
                let learners = &mut snapshot.meta.membership.learners;
                learners.retain(|id| *id != self.config.id);
            }
            self.membership = snapshot.meta.membership.clone();
            self.node
                .mut_store()
                .reset_to(eraft::snapshot_to_pb(&snapshot));
            self.next_batch.reset_to_snapshot(snapshot);
        }
        let entries = ready.take_entries();
        self.next_batch.append(&entries);
        self.node.mut_store().append(entries);
        if let Some(new) = ready.hs() {
            let old = self.emitted_hard_state;
            self.next_batch.vote_changed |= new.term != old.term || new.vote != old.vote;
        }
    }

    /// Emits the next batch, if it has changes, and decides which messages must wait for it.
    fn emit(
        &mut self,
        out: &mut RaftReady,
        immediate: Vec<RaftMessage>,
        deferred: Vec<RaftMessage>,
        ready_number: u64,
    ) -> Result<(), RaftError> {
        if self.next_batch.has_changes() {
            out.persist = Some(self.seal_batch(ready_number));
        }
        match self.in_flight.back_mut() {
            // Even a ready without writes of its own may depend on those still in flight.
            Some(batch) => {
                batch.ready_number = batch.ready_number.max(ready_number);
                batch.held_messages.extend(deferred);
            }
            // Everything is durable already.
            None => {
                if ready_number != 0 {
                    self.catch_panic(|node| node.on_persist_ready(ready_number))?;
                }
                out.messages.extend(deferred);
            }
        }
        // A sole voter becomes leader before its vote is durable, and raft-rs would let it send messages at once.
        match self.in_flight.iter_mut().rfind(|batch| batch.vote_changed) {
            Some(batch) => batch.held_messages.extend(immediate),
            None => out.messages.extend(immediate),
        }
        Ok(())
    }

    /// Turns the staged writes into a numbered batch, and records it as in flight.
    fn seal_batch(&mut self, ready_number: u64) -> PersistBatch {
        let draft = std::mem::take(&mut self.next_batch);
        let number = self.next_batch_number;
        self.next_batch_number += 1;
        let must_sync = draft.must_sync();
        self.in_flight.push_back(InFlightBatch {
            number,
            ready_number,
            vote_changed: draft.vote_changed,
            snapshot_to_install: if draft.needs_install {
                draft.snapshot.clone()
            } else {
                None
            },
            held_messages: Vec::new(),
        });

        let hard_state = eraft::hard_state_from_pb(&self.node.raft.hard_state());
        let changed = hard_state != self.emitted_hard_state;
        self.emitted_hard_state = hard_state;
        PersistBatch {
            number,
            reset_log: draft.reset_log,
            entries: draft.entries,
            hard_state: changed.then_some(hard_state),
            membership: draft.membership,
            snapshot: draft.snapshot,
            compact_to: draft.compact_to,
            must_sync,
        }
    }
}

fn read_ready(state: &raft::ReadState) -> Option<ReadReady> {
    let context = u64::from_be_bytes(state.request_ctx.as_slice().try_into().ok()?);
    Some(ReadReady {
        context,
        index: state.index,
    })
}

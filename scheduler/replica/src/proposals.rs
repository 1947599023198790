//! Batches commands into log entries, and tracks the callers that wait for them.
//!
//! A batch is proposed at once while few are in flight, and otherwise when one is applied. A lone caller thus has no
//! delay, and concurrent callers share entries and flushes.

use std::collections::{BTreeMap, VecDeque};

use berth_api::Request;
use berth_raft::RaftNode;
use berth_types::site::MAX_CONFIG_BYTES;
use berth_types::workflow::MAX_WORKFLOW_BYTES;
use bytes::Bytes;

use super::calls::CallOrigin;
use super::{Replica, ReplicaConfig};
use berth_state::codec;
use berth_state::command::{Command, LogEntry, PlanBundle, ProposalTag};

/// Every command must fit in an entry that the codec can read back, with room for the entry's own fields. The largest
/// commands are plans that place a gang, at 7 bytes for each worker and 3 for each of its GPUs.
pub(super) const MAX_COMMAND_BYTES: usize = codec::MAX_PLAIN_ENTRY_BYTES - 4_096;
/// Bounds the duration of one flush to disk.
const MAX_ENTRIES_PER_BATCH: usize = 16;

/// A client call that awaits its response.
#[derive(Clone, Debug)]
pub(super) struct PendingCall {
    pub(super) origin: CallOrigin,
    pub(super) request: Request,
    pub(super) deadline_ms: u64,
}

struct QueuedCommand {
    command: Command,
    /// The command's encoding, which gives its size and then becomes part of its entry.
    bytes: Vec<u8>,
    waiter: Option<PendingCall>,
}

#[derive(Default)]
pub(super) struct ProposalQueue {
    /// Identifies this process in the entries that it proposes; see [`ReplicaConfig::proposer`].
    proposer: u64,
    queue: VecDeque<QueuedCommand>,
    /// Last sequence number of each batch in flight.
    batches: VecDeque<u64>,
    /// The callers of each entry in flight, by sequence number, with one slot per command.
    waiters: BTreeMap<u64, Vec<Option<PendingCall>>>,
    last_seq: u64,
    pub(super) cluster_version: u32,
}

/// An estimate of a bundle's encoded size.
pub(super) fn bundle_size(bundle: &PlanBundle) -> usize {
    const START_BYTES: usize = 24;
    const PLACEMENT_BYTES: usize = 16;
    const EVICTION_BYTES: usize = 64;

    let mut bytes = EVICTION_BYTES * bundle.evictions.len();
    for start in &bundle.starts {
        bytes += START_BYTES + start.reason.len() + PLACEMENT_BYTES * start.placements.len();
    }
    bytes
}

impl ProposalQueue {
    pub(super) fn new(proposer: u64, cluster_version: u32) -> Self {
        Self {
            proposer,
            cluster_version,
            ..Self::default()
        }
    }

    /// Queues a command, or drops it if it is too large or too new for the cluster version. Dropping is safe, because
    /// clients' calls were checked earlier, and agents repeat important reports.
    pub(super) fn push(&mut self, command: Command, waiter: Option<PendingCall>) {
        self.try_push(command, waiter);
    }

    /// Like `push`, but returns whether the command was queued.
    pub(super) fn try_push(&mut self, command: Command, waiter: Option<PendingCall>) -> bool {
        let is_supported = command.min_cluster_version() <= self.cluster_version;
        let bytes = codec::encode_command(&command);
        let is_queued = is_supported && bytes.len() <= max_bytes(&command);
        if is_queued {
            self.queue.push_back(QueuedCommand {
                command,
                bytes,
                waiter,
            });
        }
        is_queued
    }

    /// Queues a client's command, whose version and size have already been checked.
    pub(super) fn push_call(&mut self, command: Command, bytes: Vec<u8>, call: PendingCall) {
        self.queue.push_back(QueuedCommand {
            command,
            bytes,
            waiter: Some(call),
        });
    }

    /// The number of commands that are queued or in flight.
    pub(super) fn pending_count(&self) -> usize {
        self.queue.len() + self.waiters.values().map(Vec::len).sum::<usize>()
    }

    /// An entry with the next sequence number.
    pub(super) fn next_entry(&mut self, stamp_ms: u64, commands: Vec<Command>) -> LogEntry {
        self.last_seq += 1;
        let tag = ProposalTag {
            proposer: self.proposer,
            seq: self.last_seq,
        };
        LogEntry {
            tag,
            stamp_ms,
            commands,
        }
    }

    /// Encodes an entry in a layout that every master can read.
    pub(super) fn encode(&self, entry: &LogEntry) -> Bytes {
        codec::encode_entry(entry, codec::layout(self.cluster_version))
    }

    /// Proposes an entry without callers, bypassing the queue. Returns whether Raft accepted it.
    pub(super) fn propose_now(
        &mut self,
        raft: &mut RaftNode,
        stamp_ms: u64,
        commands: Vec<Command>,
    ) -> bool {
        let entry = self.next_entry(stamp_ms, commands);
        raft.propose_all([self.encode(&entry)]).is_ok()
    }

    /// Registers the callers of an entry that was proposed outside the queue.
    pub(super) fn await_entry(&mut self, seq: u64, waiters: Vec<Option<PendingCall>>) {
        self.waiters.insert(seq, waiters);
    }

    /// Marks an entry as applied, and returns its callers, one slot per command; empty if another process proposed it.
    pub(super) fn take_waiters(&mut self, tag: ProposalTag) -> Vec<Option<PendingCall>> {
        let ProposalTag { proposer, seq } = tag;
        if proposer != self.proposer {
            return Vec::new();
        }
        while self.batches.front().is_some_and(|last| *last <= seq) {
            self.batches.pop_front();
        }
        self.waiters.remove(&seq).unwrap_or_default()
    }

    /// Empties the queue and returns all callers, when leadership is lost.
    pub(super) fn drain(&mut self) -> Vec<PendingCall> {
        let slots = std::mem::take(&mut self.waiters).into_values().flatten();
        let mut calls: Vec<PendingCall> = slots.flatten().collect();
        calls.extend(self.queue.drain(..).filter_map(|queued| queued.waiter));
        self.batches.clear();
        calls
    }

    /// Removes the callers that are past their deadline. Their commands may still be applied.
    pub(super) fn expire(&mut self, now_ms: u64) -> Vec<PendingCall> {
        let queued = self.queue.iter_mut().map(|queued| &mut queued.waiter);
        queued
            .chain(self.waiters.values_mut().flatten())
            .filter_map(|slot| slot.take_if(|waiter| waiter.deadline_ms <= now_ms))
            .collect()
    }

    /// The next batch of entries, and their callers; `None` if there is nothing to do or enough in flight.
    fn next_batch(&mut self, stamp_ms: u64, config: &ReplicaConfig) -> Option<Vec<DraftEntry>> {
        if self.queue.is_empty() || self.batches.len() >= config.max_batches_in_flight {
            return None;
        }
        let mut batch = Vec::new();
        while !self.queue.is_empty() && batch.len() < MAX_ENTRIES_PER_BATCH {
            let mut commands = Vec::new();
            let mut waiters = Vec::new();
            let mut encoded = Vec::new();
            let mut bytes = 0;
            while let Some(next) = self.queue.pop_front_if(|next| {
                commands.is_empty() || bytes + next.bytes.len() <= config.max_entry_bytes
            }) {
                bytes += next.bytes.len();
                encoded.push(next.bytes);
                commands.push(next.command);
                waiters.push(next.waiter);
            }
            let entry = self.next_entry(stamp_ms, commands);
            let data = codec::assemble_entry(&entry, &encoded, codec::layout(self.cluster_version));
            batch.push(DraftEntry {
                entry,
                data,
                waiters,
            });
        }
        Some(batch)
    }

    /// Returns a batch that Raft refused to the front of the queue.
    fn requeue(&mut self, batch: Vec<DraftEntry>) {
        for draft in batch.into_iter().rev() {
            for (command, waiter) in draft.entry.commands.into_iter().zip(draft.waiters).rev() {
                let bytes = codec::encode_command(&command);
                self.queue.push_front(QueuedCommand {
                    command,
                    bytes,
                    waiter,
                });
            }
        }
    }

    fn mark_in_flight(&mut self, batch: Vec<DraftEntry>) {
        self.batches.push_back(self.last_seq);
        for draft in batch {
            self.waiters.insert(draft.entry.tag.seq, draft.waiters);
        }
    }
}

/// The size limit for a client's command of this kind.
pub(super) fn max_call_bytes(command: &Command) -> usize {
    match command {
        Command::SubmitWorkflow(_) => MAX_WORKFLOW_BYTES,
        Command::ApplyConfig(..) => MAX_CONFIG_BYTES,
        _ => codec::MAX_PLAIN_ENTRY_BYTES / 2,
    }
}

/// The size limit for any command of this kind, including the leader's own.
fn max_bytes(command: &Command) -> usize {
    max_call_bytes(command).max(MAX_COMMAND_BYTES)
}

struct DraftEntry {
    entry: LogEntry,
    data: Bytes,
    waiters: Vec<Option<PendingCall>>,
}

impl Replica {
    /// Proposes the next batch. Returns whether Raft accepted one.
    pub(super) fn propose_queued(&mut self) -> bool {
        if !self.raft.is_ready_to_lead() {
            return false;
        }
        let Some(batch) = self.proposals.next_batch(self.now_ms, &self.config) else {
            return false;
        };
        let encoded: Vec<_> = batch.iter().map(|draft| draft.data.clone()).collect();
        match self.raft.propose_all(encoded) {
            Ok(()) => {
                self.proposals.mark_in_flight(batch);
                true
            }
            Err(_) => {
                // Raft is busy or losing leadership. If it is lost, `run_until_idle` reroutes the callers.
                self.proposals.requeue(batch);
                false
            }
        }
    }
}

//! Commands on their way into the log, and who waits for them.
//!
//! Commands gather in a queue. A batch leaves at once while few batches are in flight, and otherwise when one comes back:
//! a single caller waits for nothing, and many share entries and flushes.

use std::collections::{BTreeMap, VecDeque};

use berth_api::Request;
use berth_raft::Raft;
use berth_types::workflow::MAX_WORKFLOW_BYTES;
use bytes::Bytes;

use super::Replica;
use super::calls::Origin;
use berth_state::codec;
use berth_state::command::{Command, LogEntry, ProposalTag};

/// A caller that waits for a command.
#[derive(Clone, Debug)]
pub(super) struct Waiter {
    pub(super) origin: Origin,
    pub(super) request: Request,
    pub(super) deadline_ms: u64,
}

struct Queued {
    command: Command,
    /// Its size in an entry, which costs an encoding to find.
    bytes: usize,
    waiter: Option<Waiter>,
}

#[derive(Default)]
pub(super) struct Proposals {
    /// See [`ReplicaConfig::proposer`](super::ReplicaConfig::proposer).
    proposer: u64,
    queue: VecDeque<Queued>,
    /// Last sequence number of each batch in flight.
    batches: VecDeque<u64>,
    waiters: BTreeMap<u64, Vec<Option<Waiter>>>,
    last_seq: u64,
    /// What every master can apply.
    pub(super) version: u32,
}

/// A guess at a bundle's encoded size.
pub(super) fn bundle_size(bundle: &berth_state::Bundle) -> usize {
    let starts: usize = bundle
        .starts
        .iter()
        .map(|s| 24 + s.because.len() + 16 * s.placements.len())
        .sum();
    starts + 64 * bundle.evictions.len()
}

impl Proposals {
    pub(super) fn new(proposer: u64, version: u32) -> Self {
        Self {
            proposer,
            version,
            ..Self::default()
        }
    }

    /// Queues a command. One that is too large to be read back, or that not every master can apply yet, is dropped: callers
    /// were refused before, and agents repeat what matters.
    pub(super) fn push(&mut self, command: Command, waiter: Option<Waiter>) {
        self.offer(command, waiter);
    }

    /// The same. True if it was queued.
    pub(super) fn offer(&mut self, command: Command, waiter: Option<Waiter>) -> bool {
        let is_open = command.since() <= self.version;
        let bytes = codec::command_bytes(&command);
        let is_queued = is_open && bytes <= most_bytes(&command);
        if is_queued {
            self.queue.push_back(Queued {
                command,
                bytes,
                waiter,
            });
        }
        is_queued
    }

    /// Queues a caller's command, of which it is known that every master can apply it and that it takes so many bytes.
    pub(super) fn push_call(&mut self, command: Command, bytes: usize, call: Waiter) {
        let waiter = Some(call);
        self.queue.push_back(Queued {
            command,
            bytes,
            waiter,
        });
    }

    pub(super) fn waiting(&self) -> usize {
        self.queue.len() + self.waiters.values().map(Vec::len).sum::<usize>()
    }

    /// An entry with the next sequence number.
    pub(super) fn entry(&mut self, stamp_ms: u64, commands: Vec<Command>) -> LogEntry {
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

    /// As every master can read it.
    pub(super) fn encode(&self, entry: &LogEntry) -> Bytes {
        codec::encode_entry(entry, codec::layout(self.version))
    }

    /// Proposes an entry past the queue, for which nobody waits. True if it left.
    pub(super) fn propose_alone(
        &mut self,
        raft: &mut Raft,
        stamp_ms: u64,
        commands: Vec<Command>,
    ) -> bool {
        let entry = self.entry(stamp_ms, commands);
        raft.propose_all([self.encode(&entry)]).is_ok()
    }

    /// Remembers who waits for an entry that was proposed by itself.
    pub(super) fn await_entry(&mut self, seq: u64, waiters: Vec<Option<Waiter>>) {
        self.waiters.insert(seq, waiters);
    }

    /// The callers of an applied entry, one slot per command; none if it is of another master.
    pub(super) fn take_waiters(&mut self, tag: ProposalTag) -> Vec<Option<Waiter>> {
        let ProposalTag { proposer, seq } = tag;
        if proposer != self.proposer {
            return Vec::new();
        }
        while self.batches.front().is_some_and(|last| *last <= seq) {
            self.batches.pop_front();
        }
        self.waiters.remove(&seq).unwrap_or_default()
    }

    /// Everybody who waits, when leadership is lost.
    pub(super) fn drain(&mut self) -> Vec<Waiter> {
        let flown = std::mem::take(&mut self.waiters)
            .into_values()
            .flatten()
            .flatten();
        let mut all: Vec<Waiter> = flown.collect();
        all.extend(self.queue.drain(..).filter_map(|queued| queued.waiter));
        self.batches.clear();
        all
    }

    /// Callers past their deadline; their commands stay on their way.
    pub(super) fn expire(&mut self, now_ms: u64) -> Vec<Waiter> {
        let queued = self.queue.iter_mut().map(|queued| &mut queued.waiter);
        queued
            .chain(self.waiters.values_mut().flatten())
            .filter_map(|slot| slot.take_if(|waiter| waiter.deadline_ms <= now_ms))
            .collect()
    }

    /// The next batch of entries, and their callers; `None` if there is nothing to do or enough in flight.
    fn next_batch(&mut self, stamp_ms: u64, limits: (usize, usize)) -> Option<Vec<Drafted>> {
        let (max_entry_bytes, max_in_flight) = limits;
        if self.queue.is_empty() || self.batches.len() >= max_in_flight {
            return None;
        }
        let mut batch = Vec::new();
        while !self.queue.is_empty() && batch.len() < MAX_ENTRIES_PER_BATCH {
            let (mut commands, mut waiters, mut bytes) = (Vec::new(), Vec::new(), 0);
            while let Some(next) = (self.queue)
                .pop_front_if(|next| commands.is_empty() || bytes + next.bytes <= max_entry_bytes)
            {
                bytes += next.bytes;
                commands.push(next.command);
                waiters.push(next.waiter);
            }
            let entry = self.entry(stamp_ms, commands);
            batch.push(Drafted { entry, waiters });
        }
        Some(batch)
    }

    /// Puts a refused batch back where it was.
    fn put_back(&mut self, batch: Vec<Drafted>) {
        for drafted in batch.into_iter().rev() {
            for (command, waiter) in drafted
                .entry
                .commands
                .into_iter()
                .zip(drafted.waiters)
                .rev()
            {
                let bytes = codec::command_bytes(&command);
                self.queue.push_front(Queued {
                    command,
                    bytes,
                    waiter,
                });
            }
        }
    }

    fn flown(&mut self, batch: Vec<Drafted>) {
        self.batches.push_back(self.last_seq);
        for drafted in batch {
            self.waiters.insert(drafted.entry.tag.seq, drafted.waiters);
        }
    }
}

/// An entry holds at least one command whatever its size, and must stay below what the codec reads back. The largest are plans
/// that place a gang: 7 bytes for each worker and 3 for each of its GPUs.
pub(super) const MAX_COMMAND_BYTES: usize = codec::MAX_PLAIN_ENTRY_BYTES - 4_096;

/// Largest command of this kind that a call may ask for.
pub(super) fn most_bytes_of_call(command: &Command) -> usize {
    match command {
        Command::SubmitWorkflow(_) => MAX_WORKFLOW_BYTES,
        Command::ApplyConfig(..) => berth_types::site::MAX_CONFIG_BYTES,
        _ => codec::MAX_PLAIN_ENTRY_BYTES / 2,
    }
}

fn most_bytes(command: &Command) -> usize {
    most_bytes_of_call(command).max(MAX_COMMAND_BYTES)
}

/// Entries in one batch; more would only make one flush long.
const MAX_ENTRIES_PER_BATCH: usize = 16;

struct Drafted {
    entry: LogEntry,
    waiters: Vec<Option<Waiter>>,
}

impl Replica {
    /// Proposes what has gathered. True if something left.
    pub(super) fn propose_queued(&mut self) -> bool {
        if !self.raft.ready_to_lead() {
            return false;
        }
        let limits = (
            self.config.max_entry_bytes,
            self.config.max_batches_in_flight,
        );
        let Some(batch) = self.proposals.next_batch(self.now_ms, limits) else {
            return false;
        };
        let encoded: Vec<_> = batch
            .iter()
            .map(|drafted| self.proposals.encode(&drafted.entry))
            .collect();
        match self.raft.propose_all(encoded) {
            Ok(()) => {
                self.proposals.flown(batch);
                true
            }
            Err(_) => {
                // Busy, or leadership is going: settle() parks the callers if it has gone.
                self.proposals.put_back(batch);
                false
            }
        }
    }
}

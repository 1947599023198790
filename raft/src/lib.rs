//! Raft consensus for Berth: tikv's raft-rs behind a small, deterministic facade.
//!
//! **Owns** the in-memory tail of the log, the order in which effects may leave a replica (what a leader may send at
//! once, what must wait for the disk), the election timeouts, membership changes, and the wire form of peer messages.
//!
//! **Must not know** what an entry means, how bytes reach a disk or a peer, or what time it is. It does no I/O, reads
//! no clock, starts no thread and draws no unseeded randomness: ticks, messages and "this batch is durable" are inputs,
//! [`RaftReady`] is the output.
//!
//! Nothing of raft-rs is visible outside: its generated protobuf types never parse bytes from the network
//! ([`RaftMessage`] is our own), and a panic inside it is caught and becomes [`RaftError::Fatal`].
//!
//! Start reading at [`RaftNode`], then [`RaftReady`] and [`PersistBatch`]; [`RecoveredLog::apply`] is the reference of
//! what a log store has to do.

mod backoff;
mod config;
mod election;
mod eraft;
mod error;
mod facade;
mod log;
mod member_change;
mod membership;
mod message;
mod pipeline;
mod queries;
mod ready;
mod recovered;
mod resend;
mod status;
mod tail;
mod validate;

pub use config::RaftConfig;
pub use error::{ProposeError, RaftError};
pub use facade::RaftNode;
pub use log::{EntryKind, HardState, RaftEntry, RaftSnapshot, SnapshotMeta};
pub use membership::{Membership, MembershipChange};
pub use message::{RaftMessage, RaftMessageKind};
pub use ready::{PersistBatch, RaftReady, ReadReady};
pub use recovered::RecoveredLog;
pub use status::{LogSize, PeerProgress, ProgressKind, RaftRole, RaftStatus};

/// Identifies a member of the Raft group. Never 0, and never reused for another disk.
pub type PeerId = u64;

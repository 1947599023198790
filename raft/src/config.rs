//! Raft settings and their validation.

use crate::{PeerId, RaftError};

/// Raft settings. Times are in ticks, whose length the caller chooses (20 ms by default).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RaftConfig {
    /// This member's id. Must be set, since the default of 0 is invalid.
    pub id: PeerId,
    /// Seed of the jitter in election timeouts.
    pub seed: u64,
    /// Minimum election timeout. Actual timeouts lie in `[election_ticks, 2 * election_ticks)`.
    pub election_ticks: u32,
    /// Interval between heartbeats. Must be less than `election_ticks`.
    pub heartbeat_ticks: u32,
    /// A snapshot that a peer neither acknowledged nor reported as failed for this long counts as failed.
    pub snapshot_timeout_ticks: u32,
    /// Maximum number of append messages in flight to one peer.
    pub max_inflight_msgs: usize,
    /// Maximum payload bytes of an append message, unless a single entry is larger.
    pub max_size_per_msg: u64,
    /// Maximum payload of the committed entries in one [`crate::RaftReady`], unless a single entry is larger.
    pub max_committed_bytes_per_ready: u64,
    /// Proposals are rejected as busy while the uncommitted payload exceeds this.
    pub max_uncommitted_bytes: u64,
    /// `read_index` fails as busy once this many reads await confirmation.
    pub max_pending_reads: usize,
    /// Compaction keeps at most this much of the log that the newest snapshot already covers.
    pub tail_max_bytes: u64,
    /// Sends followers a separate message for every advance of the commit index. Without it they learn of a commit
    /// from the next append or heartbeat, which halves the messages.
    pub broadcast_commits: bool,
}

impl Default for RaftConfig {
    fn default() -> RaftConfig {
        RaftConfig {
            id: 0,
            seed: 0,
            election_ticks: 10,
            heartbeat_ticks: 2,
            snapshot_timeout_ticks: 1_500,
            max_inflight_msgs: 256,
            max_size_per_msg: 1 << 20,
            max_committed_bytes_per_ready: 4 << 20,
            max_uncommitted_bytes: 64 << 20,
            max_pending_reads: 1_024,
            tail_max_bytes: 64 << 20,
            broadcast_commits: false,
        }
    }
}

impl RaftConfig {
    /// Checks what raft-rs does not check itself.
    pub(crate) fn validate(&self) -> Result<(), RaftError> {
        let invalid = |reason: &str| Err(RaftError::Config(reason.to_owned()));
        if self.id == 0 {
            return invalid("a member id is never 0");
        }
        if self.heartbeat_ticks == 0 || self.election_ticks <= self.heartbeat_ticks {
            return invalid(
                "election_ticks must be greater than heartbeat_ticks, and both greater than 0",
            );
        }
        if self.max_inflight_msgs == 0
            || self.max_pending_reads == 0
            || self.snapshot_timeout_ticks == 0
        {
            return invalid(
                "max_inflight_msgs, max_pending_reads and snapshot_timeout_ticks must be greater than 0",
            );
        }
        if self.max_uncommitted_bytes < self.max_size_per_msg {
            return invalid("max_uncommitted_bytes must not be less than max_size_per_msg");
        }
        Ok(())
    }

    /// Converts to the configuration of raft-rs, for a member that has applied the log up to `applied`.
    pub(crate) fn to_eraft(&self, applied: u64) -> raft::Config {
        let election_tick = self.election_ticks as usize;
        raft::Config {
            id: self.id,
            election_tick,
            heartbeat_tick: self.heartbeat_ticks as usize,
            applied,
            max_size_per_msg: self.max_size_per_msg,
            max_inflight_msgs: self.max_inflight_msgs,
            check_quorum: true,
            pre_vote: true,
            min_election_tick: election_tick,
            max_election_tick: 2 * election_tick,
            read_only_option: raft::ReadOnlyOption::Safe,
            skip_bcast_commit: !self.broadcast_commits,
            batch_append: true,
            priority: 0,
            max_uncommitted_size: self.max_uncommitted_bytes,
            max_committed_size_per_ready: self.max_committed_bytes_per_ready,
        }
    }
}

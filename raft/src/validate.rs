//! Validates every peer message before raft-rs sees it, because raft-rs panics on invalid input.

use raft::StateRole;

use crate::eraft::CONF_CHANGE_V2;
use crate::message::{RaftMessage, RaftMessageKind, WireSnapshot};
use crate::{Membership, PeerId, RaftError};

/// Exclusive limit on terms and indexes, so that the sum of two cannot overflow.
const MAX_NUMBER: u64 = 1 << 62;

/// The receiver's state that validation depends on.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ValidationContext {
    pub(crate) id: PeerId,
    pub(crate) term: u64,
    pub(crate) role: StateRole,
    /// 0 if no leader is known.
    pub(crate) leader: PeerId,
    pub(crate) last_index: u64,
    /// Whether some log entries are not durable yet.
    pub(crate) has_unpersisted: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum MessageAdmission {
    /// Pass the message to raft-rs.
    Accept,
    /// Drop the message, which is valid but cannot be acted on.
    Ignore,
}

/// Decides whether raft-rs may process a message.
///
/// # Errors
/// [`RaftError::Refused`] for an invalid message, or [`RaftError::LostLog`] if the leader proves that this member has
/// lost entries.
pub(crate) fn validate_message(
    message: &RaftMessage,
    local: &ValidationContext,
) -> Result<MessageAdmission, RaftError> {
    check_well_formed(message, local).map_err(|reason| RaftError::Refused {
        from: message.from,
        reason,
    })?;
    let is_current = message.term >= local.term;
    match message.kind() {
        // A heartbeat commits only entries that this member has acknowledged, so the log must once have held them.
        RaftMessageKind::Heartbeat if is_current && message.commit > local.last_index => {
            Err(RaftError::LostLog {
                leader: message.from,
                acknowledged: message.commit,
                last_index: local.last_index,
            })
        }
        RaftMessageKind::AppendResponse
            if message.term == local.term
                && local.role == StateRole::Leader
                && message.index > local.last_index =>
        {
            Err(RaftError::Refused {
                from: message.from,
                reason: "acknowledges entries that were never sent",
            })
        }
        // Only the leader may transfer leadership, and raft-rs must not campaign with an unflushed log.
        RaftMessageKind::TimeoutNow if message.from != local.leader || local.has_unpersisted => {
            Ok(MessageAdmission::Ignore)
        }
        // A vote could win the election, and raft-rs asserts that a new leader's whole log is durable.
        RaftMessageKind::RequestVoteResponse | RaftMessageKind::RequestPreVoteResponse
            if local.has_unpersisted =>
        {
            Ok(MessageAdmission::Ignore)
        }
        _ => Ok(MessageAdmission::Accept),
    }
}

/// Runs the checks that do not depend on the receiver's term, role or log.
fn check_well_formed(message: &RaftMessage, local: &ValidationContext) -> Result<(), &'static str> {
    if message.to != local.id {
        return Err("addressed to another member");
    }
    if message.from == 0 || message.from == local.id {
        return Err("no valid sender");
    }
    let numbers = [
        message.term,
        message.log_term,
        message.index,
        message.commit,
        message.commit_term,
        message.reject_hint,
    ];
    if message.term == 0 || numbers.iter().any(|n| *n >= MAX_NUMBER) {
        return Err("number out of range");
    }
    if message.request_snapshot != 0 {
        return Err("asks for a snapshot, which this version never does");
    }
    let has_entries = !message.entries.is_empty();
    let has_snapshot = message.snapshot.is_some();
    match message.kind() {
        RaftMessageKind::Unspecified => Err("unknown kind of message"),
        RaftMessageKind::Append if has_snapshot => Err("carries a snapshot"),
        RaftMessageKind::Append => check_entries(message),
        RaftMessageKind::Snapshot if has_entries => Err("carries entries"),
        RaftMessageKind::Snapshot => check_snapshot(message.snapshot.as_ref(), message.term),
        RaftMessageKind::AppendResponse
        | RaftMessageKind::RequestVote
        | RaftMessageKind::RequestVoteResponse
        | RaftMessageKind::Heartbeat
        | RaftMessageKind::HeartbeatResponse
        | RaftMessageKind::TimeoutNow
        | RaftMessageKind::RequestPreVote
        | RaftMessageKind::RequestPreVoteResponse => {
            if has_entries || has_snapshot {
                return Err("carries a payload that its kind does not allow");
            }
            Ok(())
        }
    }
}

fn check_entries(message: &RaftMessage) -> Result<(), &'static str> {
    // raft-rs treats any index beyond its log as having term 0, so a `log_term` of 0 would match a missing entry.
    let is_consistent = (message.index == 0) == (message.log_term == 0);
    if !is_consistent || message.log_term > message.term {
        return Err("impossible log position");
    }
    let mut index = message.index;
    let mut term = message.log_term;
    for entry in &message.entries {
        if entry.index != index + 1 {
            return Err("entries are not consecutive");
        }
        if entry.term < term || entry.term > message.term || entry.term == 0 {
            return Err("entries are not in the order of their terms");
        }
        let is_normal = entry.entry_type == 0;
        if !is_normal && entry.entry_type != CONF_CHANGE_V2 {
            return Err("unknown kind of entry");
        }
        index = entry.index;
        term = entry.term;
    }
    Ok(())
}

fn check_snapshot(snapshot: Option<&WireSnapshot>, term: u64) -> Result<(), &'static str> {
    let meta = snapshot
        .and_then(|s| s.metadata.as_ref())
        .ok_or("snapshot without metadata")?;
    if !(1..MAX_NUMBER).contains(&meta.index) || !(1..=term).contains(&meta.term) {
        return Err("snapshot position out of range");
    }
    let conf = meta
        .conf_state
        .as_ref()
        .ok_or("snapshot without membership")?;
    if !conf.voters_outgoing.is_empty() || !conf.learners_next.is_empty() {
        return Err("snapshot in a joint membership, which this version never uses");
    }
    let membership = Membership::new(conf.voters.iter().copied(), conf.learners.iter().copied());
    let is_unique = membership.voters.len() == conf.voters.len()
        && membership.learners.len() == conf.learners.len();
    if !is_unique || !membership.is_valid() || membership.voters.is_empty() {
        return Err("snapshot with an invalid membership");
    }
    Ok(())
}

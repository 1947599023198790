//! Conversions between our types and those of raft-rs. Payload bytes are shared, never copied.

use protobuf::ProtobufEnum;
use raft::eraftpb as pb;

use crate::log::{EntryKind, HardState, RaftEntry, RaftSnapshot, SnapshotMeta};
use crate::message::{RaftMessage, WireConfState, WireEntry, WireSnapshot, WireSnapshotMetadata};
use crate::{Membership, RaftError};

/// `eraftpb.EntryType` of a membership change.
pub(crate) const CONF_CHANGE_V2: i32 = pb::EntryType::EntryConfChangeV2 as i32;

/// For a membership change, raft-rs keeps the change in `data`, and the application's payload in `context`.
pub(crate) fn entry_from_pb(entry: &pb::Entry) -> RaftEntry {
    match entry.entry_type {
        pb::EntryType::EntryNormal => {
            RaftEntry::normal(entry.index, entry.term, entry.data.clone())
        }
        pb::EntryType::EntryConfChange | pb::EntryType::EntryConfChangeV2 => RaftEntry {
            index: entry.index,
            term: entry.term,
            kind: EntryKind::Membership,
            data: entry.context.clone(),
            change: entry.data.clone(),
        },
    }
}

pub(crate) fn entry_to_pb(entry: &RaftEntry) -> pb::Entry {
    let mut out = pb::Entry {
        index: entry.index,
        term: entry.term,
        ..Default::default()
    };
    match entry.kind {
        EntryKind::Normal => out.data = entry.data.clone(),
        EntryKind::Membership => {
            out.entry_type = pb::EntryType::EntryConfChangeV2;
            out.data = entry.change.clone();
            out.context = entry.data.clone();
        }
    }
    out
}

pub(crate) fn hard_state_from_pb(state: &pb::HardState) -> HardState {
    HardState {
        term: state.term,
        vote: state.vote,
        commit: state.commit,
    }
}

pub(crate) fn hard_state_to_pb(state: &HardState) -> pb::HardState {
    pb::HardState {
        term: state.term,
        vote: state.vote,
        commit: state.commit,
        ..Default::default()
    }
}

pub(crate) fn membership_from_pb(conf: &pb::ConfState) -> Membership {
    Membership::new(conf.voters.iter().copied(), conf.learners.iter().copied())
}

pub(crate) fn membership_to_pb(membership: &Membership) -> pb::ConfState {
    pb::ConfState {
        voters: membership.voters.clone(),
        learners: membership.learners.clone(),
        ..Default::default()
    }
}

pub(crate) fn snapshot_from_pb(snapshot: &pb::Snapshot) -> RaftSnapshot {
    let meta = snapshot.get_metadata();
    RaftSnapshot {
        meta: SnapshotMeta {
            index: meta.index,
            term: meta.term,
            membership: membership_from_pb(meta.get_conf_state()),
        },
        data: snapshot.data.clone(),
    }
}

pub(crate) fn snapshot_to_pb(snapshot: &RaftSnapshot) -> pb::Snapshot {
    let mut meta = pb::SnapshotMetadata {
        index: snapshot.meta.index,
        term: snapshot.meta.term,
        ..Default::default()
    };
    meta.set_conf_state(membership_to_pb(&snapshot.meta.membership));
    let mut out = pb::Snapshot {
        data: snapshot.data.clone(),
        ..Default::default()
    };
    out.set_metadata(meta);
    out
}

/// Converts an outgoing raft-rs message to its wire form.
pub(crate) fn message_from_pb(mut message: pb::Message) -> RaftMessage {
    let snapshot = message.snapshot.take().map(|snapshot| {
        let meta = snapshot.get_metadata();
        let conf = meta.get_conf_state();
        WireSnapshot {
            data: snapshot.data.clone(),
            metadata: Some(WireSnapshotMetadata {
                conf_state: Some(WireConfState {
                    voters: conf.voters.clone(),
                    learners: conf.learners.clone(),
                    ..WireConfState::default()
                }),
                index: meta.index,
                term: meta.term,
            }),
        }
    });
    let entries = message.take_entries().into_iter().map(|entry| WireEntry {
        entry_type: entry.entry_type as i32,
        term: entry.term,
        index: entry.index,
        data: entry.data,
        context: entry.context,
    });
    RaftMessage {
        msg_type: message.msg_type as i32,
        to: message.to,
        from: message.from,
        term: message.term,
        log_term: message.log_term,
        index: message.index,
        entries: entries.collect(),
        commit: message.commit,
        snapshot,
        reject: message.reject,
        reject_hint: message.reject_hint,
        context: message.context,
        request_snapshot: message.request_snapshot,
        commit_term: message.commit_term,
        priority: message.priority,
    }
}

/// Converts an incoming message for raft-rs. The message must have passed `validate_message`.
pub(crate) fn message_to_pb(message: RaftMessage) -> Result<pb::Message, RaftError> {
    let Some(msg_type) = pb::MessageType::from_i32(message.msg_type) else {
        return Err(RaftError::Refused {
            from: message.from,
            reason: "unknown kind of message",
        });
    };
    let mut out = pb::Message {
        msg_type,
        to: message.to,
        from: message.from,
        term: message.term,
        log_term: message.log_term,
        index: message.index,
        commit: message.commit,
        commit_term: message.commit_term,
        request_snapshot: message.request_snapshot,
        reject: message.reject,
        reject_hint: message.reject_hint,
        context: message.context,
        priority: message.priority,
        ..Default::default()
    };
    let entries: Vec<pb::Entry> = message.entries.into_iter().map(wire_entry_to_pb).collect();
    out.set_entries(entries.into());
    if let Some(snapshot) = message.snapshot {
        out.set_snapshot(wire_snapshot_to_pb(snapshot));
    }
    Ok(out)
}

fn wire_entry_to_pb(entry: WireEntry) -> pb::Entry {
    let mut out = pb::Entry {
        index: entry.index,
        term: entry.term,
        data: entry.data,
        context: entry.context,
        ..Default::default()
    };
    if entry.entry_type == CONF_CHANGE_V2 {
        out.entry_type = pb::EntryType::EntryConfChangeV2;
    }
    out
}

fn wire_snapshot_to_pb(snapshot: WireSnapshot) -> pb::Snapshot {
    let meta = snapshot.metadata.unwrap_or_default();
    let conf = meta.conf_state.unwrap_or_default();
    snapshot_to_pb(&RaftSnapshot {
        meta: SnapshotMeta {
            index: meta.index,
            term: meta.term,
            membership: Membership {
                voters: conf.voters,
                learners: conf.learners,
            },
        },
        data: snapshot.data,
    })
}

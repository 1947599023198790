//! Tests of peer messages: their wire form, the rejection of invalid ones, and that none makes raft-rs panic.

use berth_raft::{
    EntryKind, HardState, Membership, RaftConfig, RaftError, RaftMessage, RaftMessageKind,
    RaftNode, RaftRole, RaftSnapshot, RecoveredLog, SnapshotMeta,
};
use bytes::Bytes;
use proptest::collection::vec;
use proptest::prelude::*;

// Values of `eraftpb.MessageType`.
const PROPOSE: u64 = 2;
const APPEND: u64 = 3;
const APPEND_RESPONSE: u64 = 4;
const SNAPSHOT: u64 = 7;
const HEARTBEAT: u64 = 8;
const READ_INDEX: u64 = 15;

// Values of `eraftpb.EntryType`.
const NORMAL_ENTRY: u64 = 0;
const CONF_CHANGE_V1: u64 = 1;

/// Appends a protobuf varint field.
fn varint_field(out: &mut Vec<u8>, tag: u64, value: u64) {
    varint(out, tag << 3);
    varint(out, value);
}

fn varint(out: &mut Vec<u8>, mut value: u64) {
    while value >= 0x80 {
        out.push(value as u8 | 0x80);
        value >>= 7;
    }
    out.push(value as u8);
}

/// Appends a length-delimited protobuf field, which has wire type 2.
fn bytes_field(out: &mut Vec<u8>, tag: u64, value: &[u8]) {
    varint(out, tag << 3 | 2);
    varint(out, value.len() as u64);
    out.extend_from_slice(value);
}

/// The fields of a message, mostly plausible, so that the checks behind the decoder are reached.
#[derive(Debug, Clone, Default)]
struct RawMessage {
    kind: u64,
    from: u64,
    to: u64,
    term: u64,
    log_term: u64,
    index: u64,
    /// Kind, term, index and data of each entry.
    entries: Vec<(u64, u64, u64, Vec<u8>)>,
    commit: u64,
    /// Index, term, voters and learners.
    snapshot: Option<(u64, u64, Vec<u64>, Vec<u64>)>,
    reject: bool,
    reject_hint: u64,
    request_snapshot: u64,
    commit_term: u64,
    context: Vec<u8>,
}

impl RawMessage {
    /// Encodes the fields by hand with the tags of `eraftpb.proto`, and decodes them as a receiver would.
    fn decoded(&self) -> RaftMessage {
        let mut out = Vec::new();
        for (tag, value) in [
            (1, self.kind),
            (2, self.to),
            (3, self.from),
            (4, self.term),
            (5, self.log_term),
            (6, self.index),
            (8, self.commit),
            (10, u64::from(self.reject)),
            (11, self.reject_hint),
            (13, self.request_snapshot),
            (15, self.commit_term),
        ] {
            varint_field(&mut out, tag, value);
        }
        for (kind, term, index, data) in &self.entries {
            let mut entry = Vec::new();
            varint_field(&mut entry, 1, *kind);
            varint_field(&mut entry, 2, *term);
            varint_field(&mut entry, 3, *index);
            bytes_field(&mut entry, 4, data);
            bytes_field(&mut out, 7, &entry);
        }
        if let Some((index, term, voters, learners)) = &self.snapshot {
            let mut conf = Vec::new();
            let mut meta = Vec::new();
            let mut snapshot = Vec::new();
            voters.iter().for_each(|v| varint_field(&mut conf, 1, *v));
            learners.iter().for_each(|l| varint_field(&mut conf, 2, *l));
            bytes_field(&mut meta, 1, &conf);
            varint_field(&mut meta, 2, *index);
            varint_field(&mut meta, 3, *term);
            bytes_field(&mut snapshot, 1, b"state");
            bytes_field(&mut snapshot, 2, &meta);
            bytes_field(&mut out, 9, &snapshot);
        }
        bytes_field(&mut out, 12, &self.context);
        RaftMessage::decode(out.into()).unwrap()
    }
}

fn mostly_small() -> impl Strategy<Value = u64> {
    prop_oneof![8 => 0..12u64, 1 => any::<u64>(), 1 => Just(u64::MAX)]
}

fn entries() -> impl Strategy<Value = Vec<(u64, u64, u64, Vec<u8>)>> {
    let entry = (
        0..4u64,
        mostly_small(),
        mostly_small(),
        vec(any::<u8>(), 0..20),
    );
    let consecutive = (mostly_small(), 1..6u64, 0..4u64).prop_map(|(from, term, n)| {
        (1..=n)
            .map(|i| (NORMAL_ENTRY, term, from.wrapping_add(i), b"x".to_vec()))
            .collect::<Vec<_>>()
    });
    prop_oneof![3 => consecutive, 1 => vec(entry, 0..4)]
}

prop_compose! {
    fn fields()(
        kind in 0..20u64,
        from in 0..5u64,
        to in prop_oneof![9 => Just(1u64), 1 => mostly_small()],
        (term, log_term, index) in (mostly_small(), mostly_small(), mostly_small()),
        entries in entries(),
        commit in mostly_small(),
        snapshot in proptest::option::of((mostly_small(), mostly_small(), vec(0..6u64, 0..4), vec(0..6u64, 0..3))),
        (reject, reject_hint) in (any::<bool>(), mostly_small()),
        request_snapshot in prop_oneof![9 => Just(0u64), 1 => mostly_small()],
        (commit_term, context) in (mostly_small(), vec(any::<u8>(), 0..18)),
    ) -> RawMessage {
        RawMessage {
            kind, from, to, term, log_term, index, entries, commit, snapshot,
            reject, reject_hint, request_snapshot, commit_term, context,
        }
    }
}

fn member_one(log: RecoveredLog) -> RaftNode {
    let config = RaftConfig {
        id: 1,
        ..RaftConfig::default()
    };
    RaftNode::new(config, log).unwrap()
}

/// Starts member 1 and runs it alone. It becomes the leader only if it is the sole voter.
fn start_member(membership: Membership) -> RaftNode {
    let is_sole_voter = membership.voters.len() == 1;
    let mut raft = member_one(RecoveredLog::bootstrap(membership));
    for _ in 0..40 {
        raft.tick();
        drain(&mut raft);
    }
    assert_eq!(raft.role() == RaftRole::Leader, is_sole_voter);
    raft
}

fn start_non_leader() -> RaftNode {
    start_member(Membership::from_voters([1, 2, 3]))
}

/// Persists and applies all of a member's output, and discards its messages.
fn drain(raft: &mut RaftNode) {
    loop {
        let ready = raft.ready();
        if ready.is_empty() {
            return;
        }
        if let Some(snapshot) = ready.install {
            raft.on_applied(snapshot.meta.index);
        }
        for entry in ready.committed {
            if entry.kind == EntryKind::Membership && raft.apply_membership(&entry).is_err() {
                return;
            }
            raft.on_applied(entry.index);
        }
        if let Some(batch) = ready.persist {
            raft.on_persisted(batch.number).unwrap();
        }
    }
}

/// Whether the member stopped because of a caught panic in raft-rs. A lost log or an invalid membership change stops it
/// on purpose.
fn has_panicked(raft: &RaftNode) -> bool {
    raft.failure()
        .is_some_and(|f| !f.contains("lost acknowledged") && !f.contains("membership"))
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 2_000, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn arbitrary_bytes_never_panic(bytes in vec(any::<u8>(), 0..300)) {
        if let Ok(message) = RaftMessage::decode(bytes.into()) {
            let mut raft = start_non_leader();
            let _ = raft.step(message);
            drain(&mut raft);
            prop_assert!(!has_panicked(&raft));
        }
    }

    #[test]
    fn messages_round_trip(fields in fields()) {
        let message = fields.decoded();
        prop_assert_eq!((message.from, message.to, message.term()), (fields.from, fields.to, fields.term));
        let decoded = RaftMessage::decode(message.encode()).unwrap();
        prop_assert_eq!(message, decoded);
    }

    #[test]
    fn arbitrary_messages_never_panic(is_leader in any::<bool>(), messages in vec(fields(), 1..20)) {
        let mut raft = if is_leader { start_member(Membership::new([1], [2])) } else { start_non_leader() };
        for (i, fields) in messages.iter().enumerate() {
            let _ = raft.step(fields.decoded());
            // Skip some ticks and drains, so that messages also arrive while earlier entries are not yet durable.
            if i % 3 == 0 {
                raft.tick();
            }
            if i % 2 == 0 {
                drain(&mut raft);
            }
            prop_assert!(!has_panicked(&raft), "{:?} by {:?}", raft.failure(), fields);
        }
    }
}

/// A message from member 2 to member 1 in term 1.
fn of_kind(kind: u64) -> RawMessage {
    RawMessage {
        kind,
        from: 2,
        to: 1,
        term: 1,
        ..RawMessage::default()
    }
}

/// Asserts that a message of `kind`, once edited, is rejected for `reason` and changes nothing.
#[track_caller]
fn assert_rejected(kind: u64, edit: impl FnOnce(&mut RawMessage), reason: &str) {
    let mut fields = of_kind(kind);
    edit(&mut fields);
    let mut raft = start_non_leader();
    let before = raft.status();
    match raft.step(fields.decoded()) {
        Err(RaftError::Refused { reason: actual, .. }) => assert_eq!(actual, reason, "{fields:?}"),
        other => panic!("{other:?} for {fields:?}"),
    }
    assert_eq!(raft.status(), before);
}

#[test]
fn invalid_header_is_rejected_with_a_reason() {
    assert_rejected(HEARTBEAT, |m| m.to = 2, "addressed to another member");
    assert_rejected(HEARTBEAT, |m| m.from = 0, "no valid sender");
    assert_rejected(HEARTBEAT, |m| m.from = 1, "no valid sender");
    assert_rejected(HEARTBEAT, |m| m.term = 0, "number out of range");
    assert_rejected(APPEND, |m| m.index = u64::MAX, "number out of range");
    assert_rejected(APPEND, |m| m.index = 4, "impossible log position");
    assert_rejected(
        APPEND_RESPONSE,
        |m| m.request_snapshot = 1,
        "asks for a snapshot, which this version never does",
    );
    // raft-rs knows the first two kinds, but Berth's members never send them.
    for kind in [PROPOSE, READ_INDEX, 99] {
        assert_rejected(kind, |_| {}, "unknown kind of message");
    }
}

#[test]
fn invalid_snapshot_is_rejected_with_a_reason() {
    assert_rejected(SNAPSHOT, |_| {}, "snapshot without metadata");
    let bad_membership = "snapshot with an invalid membership";
    for (term, voters, learners, reason) in [
        (1, vec![], vec![], bad_membership),
        (1, vec![1, 2], vec![2], bad_membership),
        // A later term than the message's own.
        (9, vec![1, 2], vec![], "snapshot position out of range"),
    ] {
        let snapshot = (5, term, voters, learners);
        assert_rejected(SNAPSHOT, |m| m.snapshot = Some(snapshot), reason);
    }
}

#[test]
fn invalid_entry_is_rejected_with_a_reason() {
    let bad_term = "entries are not in the order of their terms";
    let bad_payload = "carries a payload that its kind does not allow";
    // Each case differs in one value from a valid append of a normal entry with term 1 and index 1.
    for (kind, entry_kind, term, index, reason) in [
        (APPEND, NORMAL_ENTRY, 1, 2, "entries are not consecutive"),
        (APPEND, NORMAL_ENTRY, 2, 1, bad_term),
        (APPEND, CONF_CHANGE_V1, 1, 1, "unknown kind of entry"),
        (HEARTBEAT, NORMAL_ENTRY, 1, 1, bad_payload),
    ] {
        let entry = (entry_kind, term, index, vec![]);
        assert_rejected(kind, |m| m.entries.push(entry), reason);
    }
}

#[test]
fn member_that_lost_its_log_stops() {
    let mut raft = start_non_leader();
    // The leader knows that this member has acknowledged entry 7, but the member's log is empty.
    let heartbeat = RawMessage {
        commit: 7,
        ..of_kind(HEARTBEAT)
    };
    let error = raft.step(heartbeat.decoded()).unwrap_err();
    assert!(
        matches!(
            error,
            RaftError::LostLog {
                leader: 2,
                acknowledged: 7,
                last_index: 0
            }
        ),
        "{error}"
    );
    let next_error = raft.step(of_kind(HEARTBEAT).decoded()).unwrap_err();
    assert!(matches!(next_error, RaftError::Fatal(_)));
    assert!(raft.ready().is_empty() && raft.propose(Bytes::new()).is_err());
}

#[test]
fn snapshot_payload_can_be_sent_separately() {
    let membership = Membership::new([1], [2]);
    let recovered = RecoveredLog {
        hard_state: HardState {
            term: 3,
            vote: 1,
            commit: 9,
        },
        snapshot: Some(RaftSnapshot {
            meta: SnapshotMeta {
                index: 9,
                term: 3,
                membership: membership.clone(),
            },
            data: Bytes::from_static(b"the state"),
        }),
        membership,
        entries: Vec::new(),
    };

    let mut raft = member_one(recovered);
    let mut sent = None;
    for _ in 0..60 {
        raft.tick();
        let ready = raft.ready();
        if let Some(batch) = &ready.persist {
            raft.on_persisted(batch.number).unwrap();
        }
        for message in ready.messages.into_iter().chain(raft.ready().messages) {
            if message.snapshot_data().is_some() {
                sent = Some(message);
            } else if message.kind() == RaftMessageKind::Append {
                // The learner's log is empty, so it rejects the append.
                let answer = RawMessage {
                    term: message.term(),
                    reject: true,
                    index: 9,
                    ..of_kind(APPEND_RESPONSE)
                };
                raft.step(answer.decoded()).unwrap();
            }
        }
    }

    let mut message = sent.expect("the learner was sent no snapshot");
    assert_eq!(message.kind(), RaftMessageKind::Snapshot);
    let original = message.clone();
    let data = message.take_snapshot_data().unwrap();
    assert_eq!(data, "the state");
    assert!(message.encoded_len() < original.encoded_len());
    message.put_snapshot_data(data);
    assert_eq!(message, original);
}

//! Tests of the wire form of peer messages, and that no message makes raft-rs panic.

use berth_raft::{
    Membership, RaftConfig, RaftError, RaftMessage, RaftMessageKind, RaftNode, RaftRole,
    RaftSnapshot, RecoveredLog, SnapshotMeta,
};
use bytes::Bytes;
use proptest::collection::vec;
use proptest::prelude::*;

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

fn bytes_field(out: &mut Vec<u8>, tag: u64, value: &[u8]) {
    varint(out, tag << 3 | 2);
    varint(out, value.len() as u64);
    out.extend_from_slice(value);
}

/// The fields of a message, mostly plausible, so that the checks behind the decoder are reached.
#[derive(Debug, Clone)]
struct RawMessage {
    kind: u64,
    from: u64,
    to: u64,
    term: u64,
    log_term: u64,
    index: u64,
    entries: Vec<(u64, u64, u64, Vec<u8>)>,
    commit: u64,
    snapshot: Option<(u64, u64, Vec<u64>, Vec<u64>)>,
    reject: bool,
    reject_hint: u64,
    request_snapshot: u64,
    commit_term: u64,
    context: Vec<u8>,
}

impl RawMessage {
    fn encode(&self) -> Bytes {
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
        out.into()
    }
}

fn mostly_small() -> impl Strategy<Value = u64> {
    prop_oneof![8 => 0..12u64, 1 => any::<u64>(), 1 => Just(u64::MAX)]
}

fn fields() -> impl Strategy<Value = RawMessage> {
    let entry = (
        0..4u64,
        mostly_small(),
        mostly_small(),
        vec(any::<u8>(), 0..20),
    );
    let consecutive = (mostly_small(), 1..6u64, 0..4u64).prop_map(|(from, term, n)| {
        (1..=n)
            .map(|i| (0, term, from.wrapping_add(i), b"x".to_vec()))
            .collect::<Vec<_>>()
    });
    let entries = prop_oneof![3 => consecutive, 1 => vec(entry, 0..4)];
    let snapshot = (
        mostly_small(),
        mostly_small(),
        vec(0..6u64, 0..4),
        vec(0..6u64, 0..3),
    );
    (
        (
            0..20u64,
            0..5u64,
            prop_oneof![9 => Just(1u64), 1 => mostly_small()],
            mostly_small(),
            mostly_small(),
            mostly_small(),
        ),
        (
            entries,
            mostly_small(),
            proptest::option::of(snapshot),
            any::<bool>(),
            mostly_small(),
        ),
        (
            prop_oneof![9 => Just(0u64), 1 => mostly_small()],
            mostly_small(),
            vec(any::<u8>(), 0..18),
        ),
    )
        .prop_map(|(a, b, c)| RawMessage {
            kind: a.0,
            from: a.1,
            to: a.2,
            term: a.3,
            log_term: a.4,
            index: a.5,
            entries: b.0,
            commit: b.1,
            snapshot: b.2,
            reject: b.3,
            reject_hint: b.4,
            request_snapshot: c.0,
            commit_term: c.1,
            context: c.2,
        })
}

/// Starts member 1, either as the sole voter and leader, or as one of three voters.
fn start_member(is_leader: bool) -> RaftNode {
    let voters = if is_leader {
        Membership::new([1], [2])
    } else {
        Membership::from_voters([1, 2, 3])
    };
    let mut raft = RaftNode::new(
        RaftConfig {
            id: 1,
            ..RaftConfig::default()
        },
        RecoveredLog::bootstrap(voters),
    )
    .unwrap();
    for _ in 0..40 {
        raft.tick();
        drain(&mut raft);
    }
    assert_eq!(raft.role() == RaftRole::Leader, is_leader);
    raft
}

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
            if entry.kind == berth_raft::EntryKind::Membership
                && raft.apply_membership(&entry).is_err()
            {
                return;
            }
            raft.on_applied(entry.index);
        }
        if let Some(batch) = ready.persist {
            raft.on_persisted(batch.number).unwrap();
        }
    }
}

/// Whether the member stopped because of a caught panic in raft-rs.
fn has_panicked(raft: &RaftNode) -> bool {
    raft.failure()
        .is_some_and(|f| !f.contains("lost acknowledged") && !f.contains("membership"))
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 2_000, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn arbitrary_bytes_never_panic(bytes in vec(any::<u8>(), 0..300)) {
        if let Ok(message) = RaftMessage::decode(bytes.into()) {
            let mut raft = start_member(false);
            let _ = raft.step(message);
            drain(&mut raft);
            prop_assert!(!has_panicked(&raft));
        }
    }

    #[test]
    fn messages_round_trip(fields in fields()) {
        let message = RaftMessage::decode(fields.encode()).unwrap();
        prop_assert_eq!((message.from, message.to, message.term()), (fields.from, fields.to, fields.term));
        let decoded = RaftMessage::decode(message.encode()).unwrap();
        prop_assert_eq!(message, decoded);
    }

    #[test]
    fn arbitrary_messages_never_panic(is_leader in any::<bool>(), messages in vec(fields(), 1..20)) {
        let mut raft = start_member(is_leader);
        for (i, fields) in messages.iter().enumerate() {
            let message = RaftMessage::decode(fields.encode()).unwrap();
            let _ = raft.step(message);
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

fn of_kind(kind: u64) -> RawMessage {
    RawMessage {
        kind,
        from: 2,
        to: 1,
        term: 1,
        log_term: 0,
        index: 0,
        entries: Vec::new(),
        commit: 0,
        snapshot: None,
        reject: false,
        reject_hint: 0,
        request_snapshot: 0,
        commit_term: 0,
        context: Vec::new(),
    }
}

/// Messages with an invalid header, each with the expected reason for its rejection.
fn invalid_headers() -> Vec<(RawMessage, &'static str)> {
    vec![
        (
            RawMessage {
                to: 2,
                ..of_kind(8)
            },
            "addressed to another member",
        ),
        (
            RawMessage {
                from: 0,
                ..of_kind(8)
            },
            "no valid sender",
        ),
        (
            RawMessage {
                from: 1,
                ..of_kind(8)
            },
            "no valid sender",
        ),
        (
            RawMessage {
                term: 0,
                ..of_kind(8)
            },
            "number out of range",
        ),
        (
            RawMessage {
                index: u64::MAX,
                ..of_kind(3)
            },
            "number out of range",
        ),
        (
            RawMessage {
                index: 4,
                ..of_kind(3)
            },
            "a position that no log has",
        ),
        (of_kind(2), "unknown kind of message"),
        (of_kind(15), "unknown kind of message"),
        (of_kind(99), "unknown kind of message"),
    ]
}

/// Messages with an invalid payload, each with the expected reason for its rejection.
fn invalid_payloads() -> Vec<(RawMessage, &'static str)> {
    vec![
        (of_kind(7), "snapshot without metadata"),
        (
            RawMessage {
                snapshot: Some((5, 1, vec![], vec![])),
                ..of_kind(7)
            },
            "snapshot with an invalid membership",
        ),
        (
            RawMessage {
                snapshot: Some((5, 1, vec![1, 2], vec![2])),
                ..of_kind(7)
            },
            "snapshot with an invalid membership",
        ),
        (
            RawMessage {
                snapshot: Some((5, 9, vec![1, 2], vec![])),
                ..of_kind(7)
            },
            "snapshot position out of range",
        ),
        (
            RawMessage {
                entries: vec![(0, 1, 2, vec![])],
                ..of_kind(3)
            },
            "entries are not consecutive",
        ),
        (
            RawMessage {
                entries: vec![(0, 2, 1, vec![])],
                ..of_kind(3)
            },
            "entries are not in the order of their terms",
        ),
        (
            RawMessage {
                entries: vec![(1, 1, 1, vec![])],
                ..of_kind(3)
            },
            "unknown kind of entry",
        ),
        (
            RawMessage {
                entries: vec![(0, 1, 1, vec![])],
                ..of_kind(8)
            },
            "carries what its kind never carries",
        ),
        (
            RawMessage {
                request_snapshot: 1,
                ..of_kind(4)
            },
            "asks for a snapshot, which this version never does",
        ),
    ]
}

#[test]
fn invalid_message_is_rejected_with_a_reason() {
    let cases = invalid_headers().into_iter().chain(invalid_payloads());
    for (fields, reason) in cases {
        let mut raft = start_member(false);
        let before = raft.status();
        match raft.step(RaftMessage::decode(fields.encode()).unwrap()) {
            Err(RaftError::Refused { reason: actual, .. }) => {
                assert_eq!(actual, reason, "{fields:?}")
            }
            other => panic!("{other:?} for {fields:?}"),
        }
        assert_eq!(raft.status(), before);
    }
}

#[test]
fn member_that_lost_its_log_stops() {
    let mut raft = start_member(false);
    let heartbeat = RawMessage {
        commit: 7,
        ..of_kind(8)
    };
    let error = raft
        .step(RaftMessage::decode(heartbeat.encode()).unwrap())
        .unwrap_err();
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
    let next_error = raft
        .step(RaftMessage::decode(of_kind(8).encode()).unwrap())
        .unwrap_err();
    assert!(matches!(next_error, RaftError::Fatal(_)));
    assert!(raft.ready().is_empty() && raft.propose(Bytes::new()).is_err());
}

#[test]
fn snapshot_payload_can_be_sent_separately() {
    let membership = Membership::new([1], [2]);
    let recovered = RecoveredLog {
        hard_state: berth_raft::HardState {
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
    let mut raft = RaftNode::new(
        RaftConfig {
            id: 1,
            ..RaftConfig::default()
        },
        recovered,
    )
    .unwrap();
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
                    ..of_kind(4)
                };
                raft.step(RaftMessage::decode(answer.encode()).unwrap())
                    .unwrap();
            }
        }
    }
    let mut message = sent.expect("a snapshot for the learner");
    assert_eq!(message.kind(), RaftMessageKind::Snapshot);
    let original = message.clone();
    let data = message.take_snapshot_data().unwrap();
    assert_eq!(
        (&data[..], message.encoded_len() < original.encoded_len()),
        (&b"the state"[..], true)
    );
    message.put_snapshot_data(data);
    assert_eq!(message, original);
}

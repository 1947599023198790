//! Tests of compatibility with the stored data and peer messages of release 0.1.0.
//!
//! The fixtures in `0.1.0` come from one cluster with a job in every state. `directory.tar.gz` is a master's data
//! directory, and `state.backup` a backup of it. `conversation.txt` holds, in hexadecimal, the calls that a follower
//! forwarded while every `berth` command was run against it, and the leader's replies.

use std::collections::BTreeMap;
use std::fs::File;
use std::path::{Path, PathBuf};

use berth_raft::EntryKind;
use berth_raft_store::{StoreBackend, StoreOptions, open, read_backup};
use berth_replica::PeerMessage;
use berth_state::apply::apply;
use berth_state::codec::{RecordLayout, decode_entry, decode_finished, decode_state, encode_state};
use berth_state::command::CLUSTER_VERSION;
use berth_state::{FinishedJob, State};
use berth_types::{FinalOutcome, JobId, JobSpec, JobState};
use bytes::Bytes;
use flate2::read::GzDecoder;

/// Id, name and state of each unfinished job in the fixtures.
const UNFINISHED: [(u64, &str, JobState); 6] = [
    (1, "runs", JobState::Running),
    (2, "gang", JobState::Running),
    (4, "tasks", JobState::Running),
    (9, "stays", JobState::Fencing),
    (10, "saves", JobState::Stopping),
    (11, "waits", JobState::Pending),
];
/// Id, name and outcome of each finished one.
const FINISHED: [(u64, &str, FinalOutcome); 5] = [
    (3, "waits", FinalOutcome::Cancelled),
    (5, "true", FinalOutcome::Completed),
    (6, "sh", FinalOutcome::Failed { code: 3 }),
    (7, "gang", FinalOutcome::Cancelled),
    (8, "limited", FinalOutcome::TimedOut),
];

fn fixture_path(name: &str) -> PathBuf {
    let tests = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests");
    tests.join("0.1.0").join(name)
}

fn decode_hex(text: &str) -> Bytes {
    let byte_at = |at: usize| u8::from_str_radix(&text[at..at + 2], 16).unwrap();
    (0..text.len()).step_by(2).map(byte_at).collect()
}

/// Checks the settings with which job 1 of the fixtures was submitted.
fn check_settings(spec: &JobSpec) {
    assert_eq!(spec.restart.hang_timeout_ms, Some(3_600_000));
    assert_eq!(spec.restart.cure_slow, Some(false));
    assert_eq!(spec.checkpoint.every_ms, Some(600_000));
    assert_eq!(spec.checkpoint.copies, Some(1));
    assert_eq!(spec.labels.len(), 1, "{:?}", spec.labels);
}

fn check_state(state: &State) {
    let jobs = state.jobs.values();
    let jobs: Vec<_> = jobs
        .map(|job| (job.id.0, &*job.spec.name, job.state()))
        .collect();
    assert_eq!(jobs, UNFINISHED);
    check_settings(&state.job(JobId(1)).unwrap().spec);
    assert_eq!(state.job(JobId(4)).unwrap().spec.speculation, Some(true));
    assert_eq!(state.queues["night"].quota.quota_milligpu, 2_000);
    assert_eq!((state.finished, state.nodes.len()), (5, 2));
    assert_eq!(state.check(), Ok(()));
}

fn check_finished(records: &[FinishedJob]) {
    let by_id = BTreeMap::from_iter(records.iter().map(|record| (record.job.id, record)));
    for (id, name, outcome) in FINISHED {
        let record = by_id[&JobId(id)];
        assert_eq!((&*record.job.spec.name, record.outcome), (name, outcome));
        // Every job that ran has a ledger of its GPU time.
        assert!(record.ledger.is_some() || record.job.past.is_empty());
    }
    assert_eq!(by_id.len(), FINISHED.len());
}

#[test]
fn released_data_directory_loads_completely() {
    let temp = tempfile::tempdir().unwrap();
    let packed = GzDecoder::new(File::open(fixture_path("directory.tar.gz")).unwrap());
    tar::Archive::new(packed).unpack(temp.path()).unwrap();
    let dir = temp.path().join("directory");
    let master_id = 1;
    let (recovered, _store, _history) =
        open(&dir, StoreBackend::Sled, StoreOptions::new(master_id)).unwrap();

    let mut state = State::new();
    let mut finished = Vec::new();
    for entry in &recovered.entries {
        if entry.kind == EntryKind::Normal && !entry.data.is_empty() {
            let decoded = decode_entry(&entry.data).unwrap();
            finished.extend(apply(&mut state, entry.index, &decoded).finished);
        }
    }
    check_state(&state);
    check_finished(&finished);

    // Check both encodings: with a 0.1.0 master in the cluster, and after the upgrade.
    for version in [state.cluster_version, CLUSTER_VERSION] {
        state.cluster_version = version;
        let read = decode_state(&encode_state(&state)).unwrap();
        assert_eq!(read, state);
    }
}

#[test]
fn released_backup_loads_completely() {
    let (_, state, history) = read_backup(&fixture_path("state.backup")).unwrap();
    check_state(&decode_state(&state).unwrap());
    let finished = history.iter().map(|(_, _, data)| decode_finished(data));
    check_finished(&finished.collect::<Result<Vec<_>, _>>().unwrap());
}

#[test]
fn released_peer_messages_round_trip_unchanged() {
    let text = std::fs::read_to_string(fixture_path("conversation.txt")).unwrap();
    let mut requests = 0;
    let mut responses = 0;
    for line in text.lines() {
        let bytes = decode_hex(line);
        let message = PeerMessage::decode(bytes.clone()).unwrap();
        match &message {
            PeerMessage::Forward { layout, .. } => {
                assert_eq!(*layout, RecordLayout::Fixed);
                requests += 1;
            }
            PeerMessage::Answer { layout, .. } => {
                assert_eq!(*layout, RecordLayout::Fixed);
                responses += 1;
            }
            other => panic!("{other:?}"),
        }
        // Current masters must produce the same bytes.
        assert_eq!(message.encode(), bytes, "{message:?}");
    }
    // The recording has 25 calls, each with its reply.
    assert_eq!((requests, responses), (25, 25));
}

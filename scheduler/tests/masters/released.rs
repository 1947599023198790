//! What masters of 0.1.0 wrote opens whole, and they are answered as they expect it.
//!
//! The files in `0.1.0` are of one cluster with a job in every state: `directory.tar.gz` is a master's data directory, `state.backup` was
//! saved from it, and `conversation.txt` has in hexadecimal what a follower passed on while every command of `berth` was called there,
//! and what the leader answered.

use std::collections::BTreeMap;
use std::fs::File;
use std::path::{Path, PathBuf};

use berth_raft::EntryKind;
use berth_raft_store::{Backend, StoreOptions, open, read_backup};
use berth_replica::PeerMessage;
use berth_state::apply::apply;
use berth_state::codec::{Layout, decode_entry, decode_finished, decode_state, encode_state};
use berth_state::command::CLUSTER_VERSION;
use berth_state::{FinishedJob, State};
use berth_types::{JobId, JobSpec, JobState, Outcome};
use bytes::Bytes;
use flate2::read::GzDecoder;

const UNFINISHED: [(u64, &str, JobState); 6] = [
    (1, "runs", JobState::Running),
    (2, "gang", JobState::Running),
    (4, "tasks", JobState::Running),
    (9, "stays", JobState::Fencing),
    (10, "saves", JobState::Stopping),
    (11, "waits", JobState::Pending),
];
const FINISHED: [(u64, &str, Outcome); 5] = [
    (3, "waits", Outcome::Cancelled),
    (5, "true", Outcome::Completed),
    (6, "sh", Outcome::Failed { code: 3 }),
    (7, "gang", Outcome::Cancelled),
    (8, "limited", Outcome::TimedOut),
];

fn file(name: &str) -> PathBuf {
    let tests = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests");
    tests.join("0.1.0").join(name)
}

fn check_settings(spec: &JobSpec) {
    assert_eq!(spec.restart.hang_timeout_ms, Some(3_600_000));
    assert_eq!(spec.restart.cure_slow, Some(false));
    assert_eq!(spec.checkpoint.every_ms, Some(600_000));
    assert_eq!(spec.checkpoint.copies, Some(1));
    assert_eq!(spec.labels.len(), 1, "{:?}", spec.labels);
}

fn check_state(state: &State) {
    let jobs = state.jobs.values();
    let jobs: Vec<_> = jobs.map(|j| (j.id.0, &*j.spec.name, j.state())).collect();
    assert_eq!(jobs, UNFINISHED);
    check_settings(&state.job(JobId(1)).unwrap().spec);
    assert_eq!(state.job(JobId(4)).unwrap().spec.speculation, Some(true));
    assert_eq!(state.queues["night"].rules.quota_milligpu, 2_000);
    assert_eq!((state.finished, state.nodes.len()), (5, 2));
    assert_eq!(state.check(), Ok(()));
}

fn check_finished(jobs: &[FinishedJob]) {
    let jobs = jobs.iter().map(|f| (f.job.id.0, (f.outcome, f)));
    let jobs: BTreeMap<u64, _> = jobs.collect();
    for (id, name, outcome) in FINISHED {
        let (found, job) = jobs[&id];
        assert_eq!((&*job.job.spec.name, found), (name, outcome));
        assert!(job.ledger.is_some() || job.job.past.is_empty());
    }
    assert_eq!(jobs.len(), FINISHED.len());
}

#[test]
fn a_data_directory_has_everything() {
    let place = tempfile::tempdir().unwrap();
    let packed = GzDecoder::new(File::open(file("directory.tar.gz")).unwrap());
    tar::Archive::new(packed).unpack(place.path()).unwrap();
    let dir = place.path().join("directory");
    let (recovered, _store, _history) = open(&dir, Backend::Sled, StoreOptions::new(1)).unwrap();
    let (mut state, mut finished) = (State::new(), Vec::new());
    for entry in &recovered.entries {
        if entry.kind == EntryKind::Normal && !entry.data.is_empty() {
            let entry_read = decode_entry(&entry.data).unwrap();
            finished.extend(apply(&mut state, entry.index, &entry_read).finished);
        }
    }
    check_state(&state);
    check_finished(&finished);
    // As masters write it while one of 0.1.0 is among them, and once none is.
    for version in [state.cluster_version, CLUSTER_VERSION] {
        state.cluster_version = version;
        let read = decode_state(&encode_state(&state)).unwrap();
        assert_eq!(read, state);
    }
}

#[test]
fn a_backup_has_everything() {
    let (_, state, history) = read_backup(&file("state.backup")).unwrap();
    check_state(&decode_state(&state).unwrap());
    let finished = history.iter().map(|(_, _, data)| decode_finished(data));
    check_finished(&finished.collect::<Result<Vec<_>, _>>().unwrap());
}

#[test]
fn masters_of_both_versions_understand_each_other() {
    let text = std::fs::read_to_string(file("conversation.txt")).unwrap();
    let (mut asked, mut answered) = (0, 0);
    for line in text.lines() {
        let pairs = line.as_bytes().chunks(2);
        let bytes = pairs.map(|p| u8::from_str_radix(std::str::from_utf8(p).unwrap(), 16));
        let bytes: Bytes = bytes.collect::<Result<Vec<u8>, _>>().unwrap().into();
        let message = PeerMessage::decode(bytes.clone()).unwrap();
        match &message {
            PeerMessage::Forward { layout, .. } => {
                assert_eq!(*layout, Layout::Fixed);
                asked += 1;
            }
            PeerMessage::Answer { layout, .. } => {
                assert_eq!(*layout, Layout::Fixed);
                answered += 1;
            }
            other => panic!("{other:?}"),
        }
        // Today's masters say the same in the same words.
        assert_eq!(message.encode(), bytes, "{message:?}");
    }
    assert_eq!((asked, answered), (25, 25));
}

//! The format of 0.1.0: records have no lengths, and job settings are stored as labels.
//!
//! Fields that were added to the state after its first formats follow it as numbered parts, each encoded separately. An
//! absent part is empty, and an unknown part is an error.

use std::ops::RangeInclusive;
use std::sync::Arc;

use berth_codec::{RecordLayout, extend, to_vec};
use berth_types::{GoodputLedger, JobSpec};
use bytes::Bytes;
use imbl::OrdMap;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::{CodecError, decode_prefix, expect_end};
use crate::command::{Command, LogEntry};
use crate::records::persistent;
use crate::{CertificateRegistry, FinishedJob, Job, PolicyRollout, State};

const FIXED: RecordLayout = RecordLayout::Fixed;

pub(super) const ENTRY_VERSION: u8 = 1;
pub(super) const STATE_VERSIONS: RangeInclusive<u8> = 1..=4;
// The first state versions with certificates, health records and numbered parts.
const CERTIFICATES_SINCE: u8 = 2;
const HEALTH_SINCE: u8 = 3;
const PARTS_SINCE: u8 = 4;
/// Version 1 lacks the ledger, and is still written for jobs that have none.
pub(super) const FINISHED_VERSIONS: RangeInclusive<u8> = 1..=2;

/// A part's number and its bytes.
type StatePart = (u32, Vec<u8>);

/// Serialises a persistent map that is not a field of a record.
#[derive(Serialize, Deserialize)]
#[serde(transparent)]
struct StandaloneMap<K: Ord + Clone, V: Clone>(
    #[serde(
        with = "persistent::map",
        bound(
            serialize = "K: Serialize, V: Serialize",
            deserialize = "K: Deserialize<'de>, V: Deserialize<'de>"
        )
    )]
    OrdMap<K, V>,
);

pub(super) fn encode_entry(entry: &LogEntry) -> Bytes {
    let mut bytes = extend(FIXED, &entry.header(), vec![ENTRY_VERSION]);
    for command in &entry.commands {
        let legacy = match command {
            Command::SubmitJob { key, hash, spec } => {
                spec.to_legacy_labels().map(|spec| Command::SubmitJob {
                    key: *key,
                    hash: *hash,
                    spec: spec.into(),
                })
            }
            _ => None,
        };
        bytes = extend(FIXED, legacy.as_ref().unwrap_or(command), bytes);
    }
    bytes.into()
}

/// Turns the settings labels of a decoded submission back into fields.
pub(super) fn upgrade_command(command: &mut Command) {
    if let Command::SubmitJob { spec, .. } = command {
        Arc::make_mut(spec).migrate_legacy_labels();
    }
}

pub(super) fn encode_state(state: &State) -> Bytes {
    let mut legacy = state.clone();
    for job in state.jobs.values() {
        if let Some(spec) = job.spec.to_legacy_labels() {
            legacy.jobs.insert(job.id, with_spec(job, spec));
        }
    }
    for (id, spec) in &state.next_specs {
        if let Some(spec) = spec.to_legacy_labels() {
            legacy.next_specs.insert(*id, Arc::new(spec));
        }
    }
    let version = vec![*STATE_VERSIONS.end()];
    extend(FIXED, &(&legacy, encode_parts(&legacy)), version).into()
}

fn with_spec(job: &Job, spec: JobSpec) -> Arc<Job> {
    Arc::new(Job {
        spec: Arc::new(spec),
        ..job.clone()
    })
}

pub(super) fn decode_state(bytes: &[u8]) -> Result<State, CodecError> {
    const RECORD: &str = "state";
    let Some((version, body)) = bytes.split_first() else {
        return Err(CodecError::Empty(RECORD));
    };
    // The fields that the first formats lack come last, so they are appended empty.
    let mut padded = body.to_vec();
    if *version < CERTIFICATES_SINCE {
        padded = extend(FIXED, &CertificateRegistry::default(), padded);
    }
    if *version < HEALTH_SINCE {
        // An empty map is encoded as its length alone.
        padded = extend(FIXED, &0u32, padded);
    }
    let (mut state, rest) = decode_prefix::<State>(FIXED, &padded, RECORD)?;
    if *version < PARTS_SINCE {
        let (health, rest) = decode_prefix(FIXED, rest, RECORD)?;
        expect_end(rest, RECORD)?;
        state.health = health;
    } else {
        let (parts, rest) = decode_prefix::<Vec<StatePart>>(FIXED, rest, RECORD)?;
        expect_end(rest, RECORD)?;
        for part in parts {
            restore_part(&mut state, part)?;
        }
    }

    let jobs = state.jobs.clone();
    for job in jobs.values().filter(|job| !job.spec.labels.is_empty()) {
        let mut spec = (*job.spec).clone();
        spec.migrate_legacy_labels();
        state.jobs.insert(job.id, with_spec(job, spec));
    }
    for (id, spec) in state.next_specs.clone() {
        let mut spec = (*spec).clone();
        spec.migrate_legacy_labels();
        state.next_specs.insert(id, Arc::new(spec));
    }
    Ok(state)
}

pub(super) fn encode_finished(job: &FinishedJob) -> Bytes {
    let legacy = job.job.spec.to_legacy_labels().map(|spec| FinishedJob {
        job: Arc::unwrap_or_clone(with_spec(&job.job, spec)),
        ..job.clone()
    });
    let job = legacy.as_ref().unwrap_or(job);
    let (without_ledger, with_ledger) = FINISHED_VERSIONS.into_inner();
    match &job.ledger {
        Some(ledger) => extend(FIXED, &(job, ledger), vec![with_ledger]),
        None => extend(FIXED, job, vec![without_ledger]),
    }
    .into()
}

pub(super) fn decode_finished(bytes: &[u8]) -> Result<FinishedJob, CodecError> {
    const RECORD: &str = "finished job";
    let Some((version, body)) = bytes.split_first() else {
        return Err(CodecError::Empty(RECORD));
    };
    let (mut job, mut rest) = decode_prefix::<FinishedJob>(FIXED, body, RECORD)?;
    if version == FINISHED_VERSIONS.end() {
        let (ledger, after) = decode_prefix::<GoodputLedger>(FIXED, rest, RECORD)?;
        job.ledger = Some(ledger);
        rest = after;
    }
    expect_end(rest, RECORD)?;
    Arc::make_mut(&mut job.job.spec).migrate_legacy_labels();
    Ok(job)
}

// The numbers of the parts, each named after its field of `State`.
const HEALTH: u32 = 0;
const ACCOUNTS: u32 = 1;
const HOURS: u32 = 2;
const QUEUES: u32 = 3;
const NEXT_SPECS: u32 = 4;
const NODE_RELIABILITY: u32 = 5;
/// This part holds both `checkpoint_copies` and `copy_stores`.
const COPIES: u32 = 6;
const ROLLOUT: u32 = 7;
const SPECULATIONS: u32 = 8;

/// Encodes every part that is not empty.
fn encode_parts(state: &State) -> Vec<StatePart> {
    fn push_map<K: Ord + Clone + Serialize, V: Clone + Serialize>(
        parts: &mut Vec<StatePart>,
        number: u32,
        map: &OrdMap<K, V>,
    ) {
        if !map.is_empty() {
            parts.push((number, to_vec(FIXED, &StandaloneMap(map.clone()))));
        }
    }

    let mut parts = Vec::new();
    push_map(&mut parts, HEALTH, &state.health);
    push_map(&mut parts, ACCOUNTS, &state.accounts);
    if state.hours != Default::default() {
        parts.push((HOURS, to_vec(FIXED, &state.hours)));
    }
    push_map(&mut parts, QUEUES, &state.queues);
    push_map(&mut parts, NEXT_SPECS, &state.next_specs);
    push_map(&mut parts, NODE_RELIABILITY, &state.node_reliability);
    if !state.checkpoint_copies.is_empty() || !state.copy_stores.is_empty() {
        let both = (
            StandaloneMap(state.checkpoint_copies.clone()),
            StandaloneMap(state.copy_stores.clone()),
        );
        parts.push((COPIES, to_vec(FIXED, &both)));
    }
    if *state.rollout != PolicyRollout::default() {
        parts.push((ROLLOUT, to_vec(FIXED, &*state.rollout)));
    }
    push_map(&mut parts, SPECULATIONS, &state.speculations);
    parts
}

fn restore_part(state: &mut State, (number, bytes): StatePart) -> Result<(), CodecError> {
    match number {
        HEALTH => state.health = decode_part(&bytes)?,
        ACCOUNTS => state.accounts = decode_map(&bytes)?,
        HOURS => state.hours = decode_part(&bytes)?,
        QUEUES => state.queues = decode_map(&bytes)?,
        NEXT_SPECS => state.next_specs = decode_map(&bytes)?,
        NODE_RELIABILITY => state.node_reliability = decode_map(&bytes)?,
        COPIES => {
            let (StandaloneMap(copies), StandaloneMap(stores)) = decode_part(&bytes)?;
            state.checkpoint_copies = copies;
            state.copy_stores = stores;
        }
        ROLLOUT => state.rollout = Arc::new(decode_part(&bytes)?),
        SPECULATIONS => state.speculations = decode_map(&bytes)?,
        unknown => return Err(CodecError::UnknownPart(unknown)),
    }
    Ok(())
}

fn decode_map<K: Ord + Clone + DeserializeOwned, V: Clone + DeserializeOwned>(
    bytes: &[u8],
) -> Result<OrdMap<K, V>, CodecError> {
    decode_part::<StandaloneMap<K, V>>(bytes).map(|StandaloneMap(map)| map)
}

fn decode_part<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, CodecError> {
    const RECORD: &str = "part of a state";
    let (value, rest) = decode_prefix(FIXED, bytes, RECORD)?;
    expect_end(rest, RECORD)?;
    Ok(value)
}

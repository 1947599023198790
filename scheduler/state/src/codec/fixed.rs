//! How masters of 0.1.0 write and read: records without lengths, and settings of jobs as labels.
//!
//! What their state got after its first formats stands behind it in numbered parts, each in bytes of its own. A part that is absent is
//! empty; one that this binary does not know is an error.

use std::ops::RangeInclusive;
use std::sync::Arc;

use berth_codec::{Layout, extend, to_vec};
use berth_types::{JobSpec, Ledger};
use bytes::Bytes;
use imbl::OrdMap;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::{CodecError, finish, take};
use crate::command::{Command, LogEntry};
use crate::records::persistent;
use crate::{Certificates, FinishedJob, Job, Rollout, State};

const FIXED: Layout = Layout::Fixed;

pub(super) const ENTRY_VERSION: u8 = 1;
/// 1 is without certificates, 2 without health, 3 without numbered parts.
pub(super) const STATE_VERSIONS: RangeInclusive<u8> = 1..=4;
/// 1 is without a ledger, and still written of jobs that have none.
pub(super) const FINISHED_VERSIONS: RangeInclusive<u8> = 1..=2;

/// A part's number and its bytes.
type Part = (u32, Vec<u8>);

/// A map that stands by itself.
#[derive(Serialize, Deserialize)]
#[serde(transparent)]
struct Map<K: Ord + Clone, V: Clone>(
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
    let mut bytes = extend(FIXED, &entry.head(), vec![ENTRY_VERSION]);
    for command in &entry.commands {
        let known = match command {
            Command::SubmitJob { key, hash, spec } => {
                spec.without_settings().map(|spec| Command::SubmitJob {
                    key: *key,
                    hash: *hash,
                    spec: spec.into(),
                })
            }
            _ => None,
        };
        bytes = extend(FIXED, known.as_ref().unwrap_or(command), bytes);
    }
    bytes.into()
}

/// A command as this binary has it.
pub(super) fn bring_in(command: &mut Command) {
    if let Command::SubmitJob { spec, .. } = command {
        Arc::make_mut(spec).take_settings();
    }
}

pub(super) fn encode_state(state: &State) -> Bytes {
    let mut known = state.clone();
    let changed = |job: &Arc<Job>| Some((job.id, with_spec(job, job.spec.without_settings()?)));
    let changed: Vec<_> = state.jobs.values().filter_map(changed).collect();
    let next = |(id, spec): (&_, &Arc<JobSpec>)| Some((*id, Arc::new(spec.without_settings()?)));
    let next: Vec<_> = state.next_specs.iter().filter_map(next).collect();
    for (id, job) in changed {
        known.jobs.insert(id, job);
    }
    known.next_specs.extend(next);
    let version = vec![*STATE_VERSIONS.end()];
    extend(FIXED, &(&known, parts(&known)), version).into()
}

fn with_spec(job: &Job, spec: JobSpec) -> Arc<Job> {
    Arc::new(Job {
        spec: Arc::new(spec),
        ..job.clone()
    })
}

pub(super) fn decode_state(bytes: &[u8]) -> Result<State, CodecError> {
    const WHAT: &str = "state";
    let Some((version, body)) = bytes.split_first() else {
        return Err(CodecError::Empty(WHAT));
    };
    // What the first formats lack stands behind everything else, empty.
    let mut grown = body.to_vec();
    if *version < 2 {
        grown = extend(FIXED, &Certificates::default(), grown);
    }
    if *version < 3 {
        grown = extend(FIXED, &0u32, grown);
    }
    let (mut state, rest) = take::<State>(FIXED, &grown, WHAT)?;
    if *version < 4 {
        let (health, rest) = take(FIXED, rest, WHAT)?;
        finish(rest, WHAT)?;
        state.health = health;
    } else {
        let (parts, rest) = take::<Vec<Part>>(FIXED, rest, WHAT)?;
        finish(rest, WHAT)?;
        for part in parts {
            restore(&mut state, part)?;
        }
    }
    let has_labels = |spec: &JobSpec| !spec.labels.is_empty();
    let jobs = state.jobs.clone();
    for job in jobs.values().filter(|job| has_labels(&job.spec)) {
        let mut spec = (*job.spec).clone();
        spec.take_settings();
        state.jobs.insert(job.id, with_spec(job, spec));
    }
    for (id, spec) in state.next_specs.clone() {
        let mut spec = (*spec).clone();
        spec.take_settings();
        state.next_specs.insert(id, Arc::new(spec));
    }
    Ok(state)
}

pub(super) fn encode_finished(job: &FinishedJob) -> Bytes {
    let known = job.job.spec.without_settings().map(|spec| FinishedJob {
        job: Arc::unwrap_or_clone(with_spec(&job.job, spec)),
        ..job.clone()
    });
    let job = known.as_ref().unwrap_or(job);
    let (without, with) = FINISHED_VERSIONS.into_inner();
    match &job.ledger {
        Some(ledger) => extend(FIXED, &(job, ledger), vec![with]),
        None => extend(FIXED, job, vec![without]),
    }
    .into()
}

pub(super) fn decode_finished(bytes: &[u8]) -> Result<FinishedJob, CodecError> {
    const WHAT: &str = "finished job";
    let Some((version, body)) = bytes.split_first() else {
        return Err(CodecError::Empty(WHAT));
    };
    let (mut job, mut rest) = take::<FinishedJob>(FIXED, body, WHAT)?;
    if version == FINISHED_VERSIONS.end() {
        let (ledger, after) = take::<Ledger>(FIXED, rest, WHAT)?;
        (job.ledger, rest) = (Some(ledger), after);
    }
    finish(rest, WHAT)?;
    Arc::make_mut(&mut job.job.spec).take_settings();
    Ok(job)
}

/// How GPUs and nodes are doing.
const HEALTH: u32 = 0;
/// What jobs have held.
const ACCOUNTS: u32 = 1;
/// What the cluster has held, by hour.
const HOURS: u32 = 2;
/// Queues that have rules.
const QUEUES: u32 = 3;
/// What jobs will ask for next.
const NEXT_SPECS: u32 = 4;
/// What was seen of nodes.
const SERVICES: u32 = 5;
/// Where checkpoints lie on nodes' own disks, and where they are fetched.
const COPIES: u32 = 6;
/// How much say the learned policy has, and its artifacts.
const ROLLOUT: u32 = 7;
/// Copies of tasks that take long.
const SPECULATIONS: u32 = 8;

/// Every part that is not empty.
fn parts(state: &State) -> Vec<Part> {
    let mut parts = Vec::new();
    fn map<K: Ord + Clone + Serialize, V: Clone + Serialize>(
        parts: &mut Vec<Part>,
        number: u32,
        map: &OrdMap<K, V>,
    ) {
        if !map.is_empty() {
            parts.push((number, to_vec(FIXED, &Map(map.clone()))));
        }
    }
    map(&mut parts, HEALTH, &state.health);
    map(&mut parts, ACCOUNTS, &state.accounts);
    if state.hours != Default::default() {
        parts.push((HOURS, to_vec(FIXED, &state.hours)));
    }
    map(&mut parts, QUEUES, &state.queues);
    map(&mut parts, NEXT_SPECS, &state.next_specs);
    map(&mut parts, SERVICES, &state.services);
    if !state.copies.is_empty() || !state.copy_stores.is_empty() {
        let both = (Map(state.copies.clone()), Map(state.copy_stores.clone()));
        parts.push((COPIES, to_vec(FIXED, &both)));
    }
    if *state.rollout != Rollout::default() {
        parts.push((ROLLOUT, to_vec(FIXED, &*state.rollout)));
    }
    map(&mut parts, SPECULATIONS, &state.speculations);
    parts
}

/// Puts a part back where it belongs.
fn restore(state: &mut State, (number, bytes): Part) -> Result<(), CodecError> {
    match number {
        HEALTH => state.health = read(&bytes)?,
        ACCOUNTS => state.accounts = read::<Map<_, _>>(&bytes)?.0,
        HOURS => state.hours = read(&bytes)?,
        QUEUES => state.queues = read::<Map<_, _>>(&bytes)?.0,
        NEXT_SPECS => state.next_specs = read::<Map<_, _>>(&bytes)?.0,
        SERVICES => state.services = read::<Map<_, _>>(&bytes)?.0,
        COPIES => {
            let (copies, stores): (Map<_, _>, Map<_, _>) = read(&bytes)?;
            (state.copies, state.copy_stores) = (copies.0, stores.0);
        }
        ROLLOUT => state.rollout = Arc::new(read(&bytes)?),
        SPECULATIONS => state.speculations = read::<Map<_, _>>(&bytes)?.0,
        unknown => return Err(CodecError::UnknownPart(unknown)),
    }
    Ok(())
}

fn read<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, CodecError> {
    const WHAT: &str = "part of a state";
    let (value, rest) = take(FIXED, bytes, WHAT)?;
    finish(rest, WHAT)?;
    Ok(value)
}

//! Bytes of the log, of snapshots and of the history: a version, then a record of [`berth_codec`], whose fields have numbers.
//!
//! What was written once must read the same for ever, so the lists of [`Command`] and of everything inside are
//! append-only, and golden bytes hold them. An entry that this binary does not know ([`CodecError::UnknownCommand`],
//! [`CodecError::Version`]) stops a replica from applying: skipping what a newer leader wrote would tear the masters
//! apart. For the same reason a field that changes what a command does may only be set from a new cluster version on.
//!
//! A cluster with masters of 0.1.0 is below version [`GROWING_SINCE`]: there everything is written as they read it.
//!
//! Decoding never panics and never allocates more than a small multiple of what it was given.

mod fixed;

use std::sync::Arc;

pub use berth_codec::Layout;
use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use thiserror::Error;

use crate::command::{Command, LogEntry, ProposalTag};
use crate::{FinishedJob, State};

/// The cluster version from which on every master reads records that grow.
pub const GROWING_SINCE: u32 = 5;
/// Format of log entries written now.
pub const ENTRY_VERSION: u8 = 2;
/// Format of states written now.
pub const STATE_VERSION: u8 = 5;
/// Format of finished jobs written now.
pub const FINISHED_VERSION: u8 = 3;
/// Largest entry that is read. One that is longer stops every master for good, so whoever proposes stays below it.
pub const MAX_ENTRY_BYTES: usize = 16 << 20;
/// The same for masters that know no workflows. Only a workflow or a configuration makes an entry larger.
pub const MAX_PLAIN_ENTRY_BYTES: usize = 1 << 20;
/// Most commands in one entry.
pub const MAX_COMMANDS: usize = 65_536;
/// Holds most commands, so that their buffer need not grow.
const USUAL_BYTES: usize = 512;
/// Commands known to this binary.
const COMMANDS: u32 = 56;

/// Bytes that are not what they should be.
#[derive(Debug, Error)]
pub enum CodecError {
    /// Nothing at all.
    #[error("{0} without content")]
    Empty(&'static str),
    /// Longer than anything written.
    #[error("entry of {0} bytes, more than {MAX_ENTRY_BYTES}")]
    TooLong(usize),
    /// More commands than any leader puts into an entry.
    #[error("entry of {0} commands, more than {MAX_COMMANDS}")]
    TooManyCommands(u32),
    /// Written by a newer binary.
    #[error("{what} in format {found}; this binary reads {known}: upgrade it")]
    Version {
        /// Of what.
        what: &'static str,
        /// Found.
        found: u8,
        /// Known.
        known: u8,
    },
    /// A command of a newer binary.
    #[error("command {0} is unknown to this binary: upgrade it")]
    UnknownCommand(u32),
    /// A part of a state that a newer binary added.
    #[error("part {0} of the state is unknown to this binary: upgrade it")]
    UnknownPart(u32),
    /// Damaged.
    #[error("{what} is damaged")]
    Damaged {
        /// Of what.
        what: &'static str,
        /// How.
        #[source]
        source: berth_codec::Error,
    },
    /// More bytes than content.
    #[error("{what} is followed by {bytes} unexpected bytes")]
    Trailing {
        /// Of what.
        what: &'static str,
        /// How many.
        bytes: usize,
    },
}

/// What stands before an entry's commands.
#[derive(Serialize, Deserialize)]
struct Head {
    tag: ProposalTag,
    stamp_ms: u64,
    commands: u32,
}

impl LogEntry {
    fn head(&self) -> Head {
        Head {
            tag: self.tag,
            stamp_ms: self.stamp_ms,
            commands: u32::try_from(self.commands.len()).unwrap_or(u32::MAX),
        }
    }
}

/// How masters of such a cluster write what they share.
pub fn layout(cluster_version: u32) -> Layout {
    match cluster_version < GROWING_SINCE {
        true => Layout::Fixed,
        false => Layout::Growing,
    }
}

/// A log entry as bytes.
pub fn encode_entry(entry: &LogEntry, layout: Layout) -> Bytes {
    if layout == Layout::Fixed {
        return fixed::encode_entry(entry);
    }
    let bytes = berth_codec::extend(layout, &entry.head(), vec![ENTRY_VERSION]);
    let commands = entry.commands.iter();
    let bytes = commands.fold(bytes, |bytes, command| {
        berth_codec::extend(layout, command, bytes)
    });
    // The log's tail stays in memory, and a vector that has grown is up to twice as large as its content.
    Bytes::copy_from_slice(&bytes)
}

/// Bytes that a command takes in an entry, at most.
pub fn command_bytes(command: &Command) -> usize {
    berth_codec::extend(Layout::Growing, command, Vec::with_capacity(USUAL_BYTES)).len()
}

/// Reads a log entry.
pub fn decode_entry(bytes: &[u8]) -> Result<LogEntry, CodecError> {
    const WHAT: &str = "log entry";
    if bytes.len() > MAX_ENTRY_BYTES {
        return Err(CodecError::TooLong(bytes.len()));
    }
    let layout = match bytes.first() {
        Some(&fixed::ENTRY_VERSION) => Layout::Fixed,
        _ => Layout::Growing,
    };
    let body = match layout {
        Layout::Fixed => &bytes[1..],
        Layout::Growing => body(bytes, WHAT, ENTRY_VERSION)?,
    };
    let (head, mut rest) = take::<Head>(layout, body, WHAT)?;
    let count = head.commands;
    if usize::try_from(count).map_or(true, |count| count > MAX_COMMANDS) {
        return Err(CodecError::TooManyCommands(count));
    }
    // No command takes less than two bytes, so a count beyond what is left is a lie that costs nothing.
    let capacity = usize::try_from(count).unwrap_or(0).min(rest.len() / 2);
    let mut commands = Vec::with_capacity(capacity);
    for _ in 0..count {
        let (number, _) = take::<u32>(layout, rest, WHAT)?;
        if number >= COMMANDS {
            return Err(CodecError::UnknownCommand(number));
        }
        let (mut command, after) = take::<Command>(layout, rest, WHAT)?;
        if layout == Layout::Fixed {
            fixed::bring_in(&mut command);
        }
        commands.push(command);
        rest = after;
    }
    finish(rest, WHAT)?;
    Ok(LogEntry {
        tag: head.tag,
        stamp_ms: head.stamp_ms,
        commands,
    })
}

/// The state as bytes, without what [`State::rebuild_derived`] builds.
pub fn encode_state(state: &State) -> Bytes {
    match layout(state.cluster_version) {
        Layout::Fixed => fixed::encode_state(state),
        layout => {
            let terms = state
                .queues
                .iter()
                .filter_map(|(name, queue)| Some((Arc::clone(name), queue.terms.clone()?)));
            let stored = State {
                stored_terms: terms.collect(),
                ..state.clone()
            };
            berth_codec::extend(layout, &stored, vec![STATE_VERSION]).into()
        }
    }
}

/// Reads a state and builds its derived parts.
pub fn decode_state(bytes: &[u8]) -> Result<State, CodecError> {
    let mut state = match bytes.first() {
        Some(version) if fixed::STATE_VERSIONS.contains(version) => fixed::decode_state(bytes)?,
        _ => decode(bytes, "state", STATE_VERSION)?,
    };
    for (name, terms) in std::mem::take(&mut state.stored_terms) {
        if let Some(queue) = state.queues.get_mut(&name) {
            queue.terms = Some(terms);
        }
    }
    state.share_specs();
    state.rebuild_derived();
    Ok(state)
}

/// A finished job as bytes.
pub fn encode_finished(job: &FinishedJob, layout: Layout) -> Bytes {
    match layout {
        Layout::Fixed => fixed::encode_finished(job),
        Layout::Growing => berth_codec::extend(layout, job, vec![FINISHED_VERSION]).into(),
    }
}

/// Reads a finished job.
pub fn decode_finished(bytes: &[u8]) -> Result<FinishedJob, CodecError> {
    match bytes.first() {
        Some(version) if fixed::FINISHED_VERSIONS.contains(version) => {
            fixed::decode_finished(bytes)
        }
        _ => decode(bytes, "finished job", FINISHED_VERSION),
    }
}

/// Fields within a spec that 0.4.0 lacked. Unless set, they must not change the hash of a submission that is repeated after an upgrade.
const FIELDS_SINCE_0_5: &[&str] = &[
    "slice_milligpu",
    "files_digest",
    "owner_result",
    "may_resume",
];

/// First 16 bytes of the SHA-256 of a spec's encoding: tells whether a repeated key carries the same payload. The same with masters of
/// 0.1.0, for a spec that they know.
pub fn spec_hash(spec: &berth_types::JobSpec) -> u128 {
    // Sealed twice, a parcel is not the same.
    let bare = spec
        .without_parcel()
        .or_else(|| spec.without_files_digest());
    let spec = bare.as_ref().unwrap_or(spec);
    let known = spec.without_settings();
    let known = known.as_ref().unwrap_or(spec);
    let (mut bytes, whole) = berth_codec::as_released(known);
    if !whole {
        bytes = match known.since() < berth_types::job_rules::RELEASE_0_3 {
            true => as_of_version_7(known, bytes),
            false => berth_codec::extend_for_hash(known, FIELDS_SINCE_0_5, bytes),
        };
    }
    short_hash(&bytes)
}

/// Is written as a record with these fields.
#[derive(Serialize)]
struct Fields<T> {
    all: T,
}

fn starts_of_version_7(s: &berth_types::StartRules) -> impl Serialize {
    let all = (
        &s.after,
        s.unmet,
        s.one_at_a_time,
        s.begin_ms,
        s.held,
        &s.workflow,
    );
    Fields { all }
}

/// A spec without the fields that came later, so that a call which is repeated across an upgrade is known again.
fn as_of_version_7(s: &berth_types::JobSpec, bytes: Vec<u8>) -> Vec<u8> {
    let c = &s.checkpoint;
    let all = (&c.dir, c.keep, c.every_ms, c.grace_ms, c.copies);
    let checkpoint = Fields { all };
    let r = &s.restart;
    let first = (r.max_restarts, r.backoff_ms, r.on_lost_node);
    let all = (first, r.hang_timeout_ms, r.cure_slow, r.after_time_limit);
    let restart = Fields { all };
    let groups = s.groups.iter().map(|g| {
        let r = &g.resources;
        let all = (
            r.milligpu,
            r.millicpu,
            r.mem_bytes,
            &r.gpu_types,
            r.gpu_mem_bytes,
            r.ports,
        );
        let a = g.needs.abilities;
        let abilities = Fields {
            all: (a.files, a.images, a.datasets),
        };
        let first = (
            &g.name,
            &g.command,
            g.min_workers,
            g.max_workers,
            g.gang,
            Fields { all },
        );
        let all = (
            first,
            (
                &g.node_labels,
                &g.nodes,
                &g.exclude_nodes,
                g.within,
                Fields {
                    all: (&g.needs.user, abilities),
                },
            ),
        );
        Fields { all }
    });
    let array = s.array.as_deref().map(|a| Fields {
        all: (&a.indices, a.limit, &a.axes),
    });
    let starts = starts_of_version_7(&s.starts);
    let all = (
        (
            &s.name,
            &s.user,
            &s.queue,
            s.priority,
            Vec::from_iter(groups),
            &s.env,
        ),
        (&s.work_dir, checkpoint, restart, s.time_limit_ms),
        (s.expected_ms, s.grace_ms, s.start_now, &s.labels),
        (s.speculation, array, starts, &s.ends_with),
        (s.tasks, &s.setup),
    );
    berth_codec::extend(Layout::Growing, &Fields { all }, bytes)
}

/// The same of a workflow.
pub fn workflow_hash(workflow: &berth_types::Workflow) -> u128 {
    // Files may have changed since the first try, for example by the workflow's own jobs.
    let mut workflow = workflow.clone();
    for job in &mut workflow.jobs {
        if let Some(spec) = job.spec.without_files_digest() {
            job.spec = Arc::new(spec);
        }
    }
    short_hash(&berth_codec::extend_for_hash(
        &workflow,
        FIELDS_SINCE_0_5,
        Vec::new(),
    ))
}

pub(crate) fn short_hash(bytes: &[u8]) -> u128 {
    let digest = Sha256::digest(bytes);
    let mut first = [0; 16];
    first.copy_from_slice(&digest[..16]);
    u128::from_be_bytes(first)
}

impl State {
    /// SHA-256 of the encoded state: equal on all masters that applied the same log.
    pub fn digest(&self) -> [u8; 32] {
        Sha256::digest(encode_state(self)).into()
    }
}

fn decode<T: DeserializeOwned>(
    bytes: &[u8],
    what: &'static str,
    version: u8,
) -> Result<T, CodecError> {
    let (value, rest) = take(Layout::Growing, body(bytes, what, version)?, what)?;
    finish(rest, what)?;
    Ok(value)
}

fn body<'a>(bytes: &'a [u8], what: &'static str, known: u8) -> Result<&'a [u8], CodecError> {
    match bytes.split_first() {
        None => Err(CodecError::Empty(what)),
        Some((found, body)) if *found == known => Ok(body),
        Some((found, _)) => Err(CodecError::Version {
            what,
            found: *found,
            known,
        }),
    }
}

fn take<'a, T: Deserialize<'a>>(
    layout: Layout,
    bytes: &'a [u8],
    what: &'static str,
) -> Result<(T, &'a [u8]), CodecError> {
    berth_codec::take(layout, bytes).map_err(|source| CodecError::Damaged { what, source })
}

fn finish(rest: &[u8], what: &'static str) -> Result<(), CodecError> {
    match rest.len() {
        0 => Ok(()),
        bytes => Err(CodecError::Trailing { what, bytes }),
    }
}

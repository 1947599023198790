//! What agent and keeper say to each other: frames of a little-endian `u32` length and a body of `berth_codec`.
//!
//! A keeper outlives upgrades of the agent, so both enums are append-only and fields of a variant never change; the
//! task's memo is opaque to the keeper.

use berth_codec::Layout;
use berth_types::{HostUsage, Isolation, TaskExit, TaskKey};
use serde::{Deserialize, Serialize};
use thiserror::Error;

use crate::cgroup::Limits;
use crate::exec_setup::Entry;

/// What this binary speaks. 2: limits and isolation. 3: leases that end at a moment, and records that
/// grow. 4: steps. 5: accounts.
pub const PROTOCOL_VERSION: u32 = 5;
/// The oldest keeper that an agent can work with: one that was started before an upgrade and still has tasks.
pub const OLDEST_VERSION: u32 = 1;
/// The first version whose messages may get more fields.
const GROWING_SINCE: u32 = 3;
/// In a frame's length: the body is of [`Layout::Growing`].
const GROWING: u32 = 1 << 31;
/// Largest frame: an answer to `List` with many tasks.
pub const MAX_FRAME_BYTES: usize = 64 << 20;
/// Longest reason that is recorded.
pub const MAX_REASON_BYTES: usize = 400;

/// To the keeper.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Request {
    /// First of a connection.
    Hello {
        /// [`PROTOCOL_VERSION`] of the agent.
        version: u32,
    },
    /// Send the state of every task, and from now on every change.
    List,
    /// Start a task, unless it is known already.
    Spawn(Box<SpawnRequest>),
    /// Signal a task's process group, if it lives.
    Signal {
        /// Which task.
        key: TaskKey,
        /// SIGKILL if true, SIGTERM if not.
        kill: bool,
        /// The node stops it by itself, for its lease: its end is not the job's doing.
        by_node: bool,
    },
    /// Record the end of a task that has no process, unless it is known already.
    Record {
        /// Which task.
        key: TaskKey,
        /// How it ended.
        exit: ExitRecord,
    },
    /// Drop the records of ended tasks.
    Forget {
        /// Which.
        keys: Vec<TaskKey>,
    },
    /// Kill the tasks with `fence` unless this comes again in time. From version 3 on agents send `LeaseUntil`.
    Lease {
        /// From now, which is when it is read.
        ms: u64,
    },
    /// End all tasks, then the keeper.
    Shutdown {
        /// Time between TERM and KILL.
        grace_ms: u64,
    },
    /// As `Spawn`, within limits where the keeper can enforce them. Since version 2.
    SpawnWithin {
        /// How to start it.
        spawn: Box<SpawnRequest>,
        /// Its bounds.
        limits: Limits,
    },
    /// As `Lease`, but however late this is read, the lease ends at the same moment. Since version 3.
    LeaseUntil {
        /// In milliseconds since the machine's boot.
        boot_ms: u64,
    },
    /// Start a program in the process group and the control group of a running task. Its end is not told. Since version 4.
    SpawnBeside(Box<SpawnRequest>),
}

/// How to start a task.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SpawnRequest {
    /// Which task.
    pub key: TaskKey,
    /// Absolute path of the program.
    pub program: String,
    /// Arguments, the first being the name that the program is called by.
    pub args: Vec<String>,
    /// The whole environment.
    pub env: Vec<(String, String)>,
    /// Working directory.
    pub work_dir: String,
    /// The task's directory: made if missing; its log files are opened there.
    pub task_dir: String,
    /// Kill it when the lease is over.
    pub fence: bool,
    /// For the agent, as it is.
    pub memo: Vec<u8>,
    /// Instead of `work_dir` and the log files. Since version 5: an older keeper would pass over it, and must never get one.
    #[serde(default)]
    pub entry: Option<Entry>,
}

/// From the keeper.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reply {
    /// Answer to `Hello`.
    Hello {
        /// [`PROTOCOL_VERSION`] of the keeper.
        version: u32,
        /// Drawn at its start.
        incarnation: u64,
        /// Its process id.
        pid: u32,
    },
    /// Answer to `List`.
    State {
        /// Every task and record.
        tasks: Vec<Kept>,
    },
    /// A task has a process.
    Spawned {
        /// Which task.
        key: TaskKey,
        /// Its process id, also of its group.
        pid: u32,
        /// When.
        at_ms: u64,
    },
    /// A task is over and its record durable.
    Exited {
        /// Which task.
        key: TaskKey,
        /// How it ended.
        exit: ExitRecord,
    },
    /// All tasks are gone; the keeper ends now.
    Stopped,
    /// With the answer to the `Hello` of an agent that speaks version 2.
    Isolation {
        /// How tasks are isolated.
        isolation: Isolation,
        /// The group that has the tasks' groups, as `/proc/PID/cgroup` says it; empty if there is none.
        group: String,
    },
}

/// One task of the keeper.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Kept {
    /// Which task.
    pub key: TaskKey,
    /// As it came with `Spawn`.
    pub memo: Vec<u8>,
    /// Its process and when that started, unless it is over.
    pub running: Option<(u32, u64)>,
    /// How it ended, if it did.
    pub exit: Option<ExitRecord>,
}

/// How a task ended, in the keeper's own append-only form.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExitRecord {
    /// Exit code, 128+n for signal n, -1 if it could not start or was lost.
    pub code: i32,
    /// When, by the node's clock.
    pub at_ms: u64,
    /// In words.
    pub reason: String,
    /// The node is to blame.
    pub node_fault: bool,
    /// What its first process has used, with those that it has waited for.
    #[serde(default)]
    pub usage: Option<HostUsage>,
}

impl From<TaskExit> for ExitRecord {
    fn from(exit: TaskExit) -> Self {
        let mut reason = exit.reason;
        truncate(&mut reason, MAX_REASON_BYTES);
        Self {
            code: exit.code,
            at_ms: exit.at_ms,
            reason,
            node_fault: exit.node_fault,
            usage: exit.usage,
        }
    }
}

impl From<ExitRecord> for TaskExit {
    fn from(exit: ExitRecord) -> Self {
        Self {
            code: exit.code,
            at_ms: exit.at_ms,
            reason: exit.reason,
            node_fault: exit.node_fault,
            usage: exit.usage,
        }
    }
}

/// Why a byte stream is not one of frames.
#[derive(Debug, Error)]
pub enum FrameError {
    /// A length beyond [`MAX_FRAME_BYTES`].
    #[error("a frame of {0} bytes is too large")]
    TooLarge(usize),
    /// A body that is no message.
    #[error("a frame cannot be read")]
    Body(#[from] berth_codec::Error),
}

/// How both sides write to each other, once they know the version that they share.
pub fn layout(version: u32) -> Layout {
    match version < GROWING_SINCE {
        true => Layout::Fixed,
        false => Layout::Growing,
    }
}

/// Appends one framed message. Its frame says in which layout it is.
///
/// # Errors
/// If the message is too large.
pub fn encode(
    message: &impl Serialize,
    layout: Layout,
    out: &mut Vec<u8>,
) -> Result<(), FrameError> {
    let start = out.len();
    out.extend([0; 4]);
    *out = berth_codec::extend(layout, message, std::mem::take(out));
    let length = out.len() - start - 4;
    if length > MAX_FRAME_BYTES {
        out.truncate(start);
        return Err(FrameError::TooLarge(length));
    }
    let mut head = u32::try_from(length).expect("bounded above");
    if layout == Layout::Growing {
        head |= GROWING;
    }
    out[start..start + 4].copy_from_slice(&head.to_le_bytes());
    Ok(())
}

/// Takes one message off the front of `buffer` from `*at` on, if a whole one is there.
///
/// # Errors
/// If the bytes are no frame; the connection is then of no use any more.
pub fn decode<T: for<'a> Deserialize<'a>>(
    buffer: &[u8],
    at: &mut usize,
) -> Result<Option<T>, FrameError> {
    let Some(length) = buffer.get(*at..*at + 4) else {
        return Ok(None);
    };
    let head = u32::from_le_bytes(length.try_into().expect("four bytes"));
    let layout = match head & GROWING {
        0 => Layout::Fixed,
        _ => Layout::Growing,
    };
    let length = (head & !GROWING) as usize;
    if length > MAX_FRAME_BYTES {
        return Err(FrameError::TooLarge(length));
    }
    let Some(body) = buffer.get(*at + 4..*at + 4 + length) else {
        return Ok(None);
    };
    let message = berth_codec::from_slice(layout, body)?;
    *at += 4 + length;
    Ok(Some(message))
}

/// Cuts a text to at most `most` bytes at a character's end.
pub fn truncate(text: &mut String, most: usize) {
    if text.len() > most {
        let cut = (0..=most).rev().find(|at| text.is_char_boundary(*at));
        text.truncate(cut.unwrap_or(0));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frames_come_back_whole_and_only_whole() {
        let messages = [
            Request::Hello { version: 1 },
            Request::Lease { ms: 300 },
            Request::Forget { keys: Vec::new() },
        ];
        let mut bytes = Vec::new();
        for message in &messages {
            encode(message, Layout::Growing, &mut bytes).unwrap();
        }
        for cut in 0..=bytes.len() {
            let (mut at, mut seen) = (0, Vec::new());
            while let Some(message) = decode::<Request>(&bytes[..cut], &mut at).unwrap() {
                seen.push(message);
            }
            assert_eq!(seen, messages[..seen.len()]);
            assert_eq!(seen.len() == 3, cut == bytes.len());
        }
    }

    #[test]
    fn nonsense_is_an_error() {
        let huge = u32::MAX.to_le_bytes();
        assert!(matches!(
            decode::<Request>(&huge, &mut 0),
            Err(FrameError::TooLarge(_))
        ));
        let unknown = [1, 0, 0, 0, 99];
        assert!(matches!(
            decode::<Request>(&unknown, &mut 0),
            Err(FrameError::Body(_))
        ));
    }

    #[test]
    fn cuts_text_at_characters() {
        let mut text = "aäö".to_owned();
        truncate(&mut text, 2);
        assert_eq!(text, "a");
    }
}

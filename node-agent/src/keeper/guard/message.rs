//! Messages to the guard, the process that enforces the lease if the keeper cannot. Each is one line of text.

use std::fmt;

use berth_types::{Epoch, JobId, Rank, TaskKey};

use crate::keeper::orphans::ProcessStart;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum GuardMessage {
    TaskStarted(TaskKey, ProcessStart),
    TaskExited(TaskKey),
    /// The lease expiry in milliseconds since boot. An absolute time stays correct however late it is read.
    LeaseUntil(u64),
}

impl fmt::Display for GuardMessage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::TaskStarted(TaskKey { job, epoch, rank }, (pid, started_ms)) => {
                writeln!(f, "runs {job} {epoch} {rank} {pid} {started_ms}")
            }
            Self::TaskExited(TaskKey { job, epoch, rank }) => {
                writeln!(f, "over {job} {epoch} {rank}")
            }
            Self::LeaseUntil(boot_ms) => writeln!(f, "until {boot_ms}"),
        }
    }
}

impl GuardMessage {
    pub(super) fn parse(line: &str) -> Option<Self> {
        let mut words = line.split_whitespace();
        let verb = words.next()?;
        let mut numbers = words.map(str::parse::<u64>);
        let mut next_number = || numbers.next()?.ok();
        if verb == "until" {
            return next_number().map(Self::LeaseUntil);
        }
        let key = TaskKey {
            job: JobId(next_number()?),
            epoch: Epoch(u32::try_from(next_number()?).ok()?),
            rank: Rank(u32::try_from(next_number()?).ok()?),
        };
        match verb {
            "runs" => {
                let pid = u32::try_from(next_number()?).ok()?;
                let started_ms = next_number()?;
                Some(Self::TaskStarted(key, (pid, started_ms)))
            }
            "over" => Some(Self::TaskExited(key)),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_round_trip() {
        let key = TaskKey {
            job: JobId(1 << 40),
            epoch: Epoch(2),
            rank: Rank(3),
        };
        for message in [
            GuardMessage::TaskStarted(key, (77, 9_000)),
            GuardMessage::TaskExited(key),
            GuardMessage::LeaseUntil(u64::MAX),
        ] {
            assert_eq!(GuardMessage::parse(&message.to_string()), Some(message));
        }
    }

    #[test]
    fn malformed_lines_are_rejected() {
        for line in [
            "",
            "until",
            "until soon",
            "over 1 2",
            "runs 1 2 3 4",
            "ends 1 2 3",
        ] {
            assert_eq!(GuardMessage::parse(line), None, "{line}");
        }
    }
}

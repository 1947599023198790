//! What the guard is told, one line each.

use std::fmt;

use berth_types::{Epoch, JobId, Rank, TaskKey};

use crate::keeper::orphans::Started;

/// One thing that the guard hears.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Word {
    /// A task runs.
    Runs(TaskKey, Started),
    /// It is over.
    Over(TaskKey),
    /// The lease ends so many milliseconds after the machine's boot. A moment means the same however late it is read.
    Until(u64),
}

impl fmt::Display for Word {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Runs(TaskKey { job, epoch, rank }, (pid, boot_ms)) => {
                writeln!(f, "runs {job} {epoch} {rank} {pid} {boot_ms}")
            }
            Self::Over(TaskKey { job, epoch, rank }) => writeln!(f, "over {job} {epoch} {rank}"),
            Self::Until(boot_ms) => writeln!(f, "until {boot_ms}"),
        }
    }
}

impl Word {
    pub(super) fn parse(line: &str) -> Option<Self> {
        let mut words = line.split_whitespace();
        let verb = words.next()?;
        let mut numbers = words.map(str::parse::<u64>);
        let mut number = || numbers.next()?.ok();
        if verb == "until" {
            return number().map(Self::Until);
        }
        let key = TaskKey {
            job: JobId(number()?),
            epoch: Epoch(u32::try_from(number()?).ok()?),
            rank: Rank(u32::try_from(number()?).ok()?),
        };
        match verb {
            "runs" => Some(Self::Runs(key, (u32::try_from(number()?).ok()?, number()?))),
            "over" => Some(Self::Over(key)),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn words_come_back() {
        let key = TaskKey {
            job: JobId(1 << 40),
            epoch: Epoch(2),
            rank: Rank(3),
        };
        for word in [
            Word::Runs(key, (77, 9_000)),
            Word::Over(key),
            Word::Until(u64::MAX),
        ] {
            assert_eq!(Word::parse(&word.to_string()), Some(word));
        }
        for line in [
            "",
            "until",
            "until soon",
            "over 1 2",
            "runs 1 2 3 4",
            "ends 1 2 3",
        ] {
            assert_eq!(Word::parse(line), None, "{line}");
        }
    }
}

//! A file in which tasks record their own starts and ends, independently of Berth's logs and state.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

/// Identifies one rank in one attempt of a job.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct TaskInstance {
    pub job: u64,
    pub epoch: u32,
    pub rank: u32,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LedgerEntry {
    /// `start` or `end`.
    pub kind: String,
    pub task: TaskInstance,
    pub pid: i32,
    pub node: String,
}

/// The ledger file. Its lines are short enough to be appended atomically.
#[derive(Clone, Debug)]
pub struct TaskLedger {
    path: PathBuf,
}

impl TaskLedger {
    pub fn new(dir: &Path, name: &str) -> Self {
        Self {
            path: dir.join(name),
        }
    }

    /// Returns a shell command that appends an entry of this kind.
    pub fn append_command(&self, kind: &str) -> String {
        format!(
            "echo \"{kind} $BERTH_JOB_ID $BERTH_ATTEMPT $RANK $$ $BERTH_NODE_NAME\" >> '{}'",
            self.path.display()
        )
    }

    /// Returns a task script that records its start, runs `work`, and records its end.
    pub fn script(&self, work: &str) -> String {
        let start = self.append_command("start");
        let end = self.append_command("end");
        format!("{start} && {work} && {end}")
    }

    /// Returns a task script that records its start, then sleeps until it is killed.
    pub fn endless_script(&self) -> String {
        format!("{} && exec sleep 3600", self.append_command("start"))
    }

    /// Reads all entries, oldest first.
    pub fn entries(&self) -> Vec<LedgerEntry> {
        let text = std::fs::read_to_string(&self.path).unwrap_or_default();
        text.lines().filter_map(parse_entry).collect()
    }

    /// Reads a job's entries of one kind.
    pub fn entries_for(&self, job: u64, kind: &str) -> Vec<LedgerEntry> {
        let mut entries = self.entries();
        entries.retain(|entry| entry.task.job == job && entry.kind == kind);
        entries
    }

    /// Counts the entries of one kind per task instance.
    pub fn counts(&self, kind: &str) -> BTreeMap<TaskInstance, u32> {
        let mut counts = BTreeMap::new();
        for entry in self.entries().iter().filter(|entry| entry.kind == kind) {
            *counts.entry(entry.task).or_insert(0) += 1;
        }
        counts
    }
}

fn parse_entry(line: &str) -> Option<LedgerEntry> {
    let mut fields = line.split(' ');
    Some(LedgerEntry {
        kind: fields.next()?.to_owned(),
        task: TaskInstance {
            job: fields.next()?.parse().ok()?,
            epoch: fields.next()?.parse().ok()?,
            rank: fields.next()?.parse().ok()?,
        },
        pid: fields.next()?.parse().ok()?,
        node: fields.next()?.to_owned(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_written_by_shell_are_parsed() {
        let dir = tempfile::tempdir().unwrap();
        let ledger = TaskLedger::new(dir.path(), "ledger");
        let status = std::process::Command::new("sh")
            .args(["-c", &ledger.script("true")])
            .envs([
                ("BERTH_JOB_ID", "7"),
                ("BERTH_ATTEMPT", "2"),
                ("RANK", "1"),
                ("BERTH_NODE_NAME", "n1"),
            ])
            .status()
            .unwrap();
        assert!(status.success());
        let task = TaskInstance {
            job: 7,
            epoch: 2,
            rank: 1,
        };
        assert_eq!(ledger.counts("end"), BTreeMap::from([(task, 1)]));
        assert_eq!(ledger.entries_for(7, "start")[0].node, "n1");
        assert!(ledger.entries_for(8, "start").is_empty());
    }
}

//! Retains the directories of ended tasks for their logs, up to a maximum count and age.

use std::collections::VecDeque;
use std::io;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::time::{Duration, SystemTime};

use berth_types::{Epoch, JobId, Rank, TaskKey};

use crate::layout::DataLayout;
use crate::task::directories;

/// Keeps a single pass from stalling the event loop.
const MAX_DELETIONS_PER_PASS: usize = 64;
/// Tasks that wait for the site's store may exceed the maximum count by this factor.
const MAX_BACKLOG_FACTOR: usize = 10;

/// The retained task directories, oldest first.
#[derive(Debug)]
pub(crate) struct TaskDirRetention {
    layout: DataLayout,
    /// Each task with the time since which it is retained.
    retained: VecDeque<(SystemTime, TaskKey)>,
    max_count: usize,
    max_age: Duration,
}

impl TaskDirRetention {
    /// Starts with the task directories on disk that the agent no longer uses.
    pub(crate) fn open(
        layout: &DataLayout,
        max_count: usize,
        max_age: Duration,
        is_in_use: impl Fn(TaskKey) -> bool,
    ) -> Self {
        let mut found = scan_task_dirs(layout);
        found.retain(|(_, key)| !is_in_use(*key));
        found.sort();
        Self {
            layout: layout.clone(),
            retained: found.into(),
            max_count,
            max_age,
        }
    }

    /// Starts retaining the directory of a task whose end is committed.
    pub(crate) fn keep(&mut self, key: TaskKey) {
        self.retained.push_back((SystemTime::now(), key));
    }

    /// Returns a bounded batch of directories that are due for deletion.
    pub(crate) fn take_expired(&mut self, is_unsaved: impl Fn(TaskKey) -> bool) -> Vec<PathBuf> {
        let cutoff = SystemTime::now().checked_sub(self.max_age);
        let mut expired = Vec::new();
        while expired.len() < MAX_DELETIONS_PER_PASS
            && let Some((since, key)) = self.retained.front().copied()
            && (self.retained.len() > self.max_count || cutoff.is_some_and(|cutoff| since < cutoff))
        {
            if is_unsaved(key)
                && self.retained.len() <= self.max_count.saturating_mul(MAX_BACKLOG_FACTOR)
            {
                break;
            }
            self.retained.pop_front();
            expired.push(self.layout.task_dir(key));
        }
        expired
    }
}

/// Deletes task directories, and parents that become empty. Blocks.
pub(crate) fn delete(dirs: Vec<PathBuf>) {
    for dir in dirs {
        if let Err(error) = directories::remove(&dir) {
            tracing::debug!(dir = %dir.display(), %error, "a task's directory cannot be deleted");
        }
        // The task's manifest, if it has one.
        let _ = std::fs::remove_file(dir.with_extension("json"));
        let _ = std::fs::remove_file(dir.with_extension(crate::outputs::SAVED_EXTENSION));
        // Fails while the attempt has other task directories.
        let _ = remove_unused_parents(&dir);
    }
}

/// Removes the attempt's directory if it is empty, and then the job's (with its upload) if no attempt is left.
fn remove_unused_parents(task_dir: &Path) -> io::Result<()> {
    let attempt_dir = task_dir.parent().ok_or(io::ErrorKind::NotFound)?;
    let job_dir = attempt_dir.parent().ok_or(io::ErrorKind::NotFound)?;
    std::fs::remove_dir(attempt_dir)?;
    if std::fs::remove_dir(job_dir).is_ok() {
        return Ok(());
    }
    let remaining: Vec<PathBuf> = directories::entries(job_dir).collect();
    let is_attempt = |dir: &PathBuf| directories::has_numeric_name(dir);
    if remaining.iter().any(is_attempt) {
        return Ok(());
    }
    for dir in &remaining {
        directories::remove(dir)?;
    }
    std::fs::remove_dir(job_dir)
}

/// The tasks that have a directory, each with its modification time.
pub(crate) fn scan_task_dirs(layout: &DataLayout) -> Vec<(SystemTime, TaskKey)> {
    let tasks_dir = layout.tasks_dir();
    let mut found = Vec::new();
    for job in numeric_names::<u64>(&tasks_dir) {
        for epoch in numeric_names::<u32>(&tasks_dir.join(job.to_string())) {
            for rank in numeric_names::<u32>(&tasks_dir.join(format!("{job}/{epoch}"))) {
                let key = TaskKey {
                    job: JobId(job),
                    epoch: Epoch(epoch),
                    rank: Rank(rank),
                };
                let metadata = layout.task_dir(key).metadata();
                if let Ok(modified) = metadata.and_then(|dir| dir.modified()) {
                    found.push((modified, key));
                }
            }
        }
    }
    found
}

pub(crate) fn numeric_names<T: FromStr>(dir: &Path) -> Vec<T> {
    directories::entries(dir)
        .filter_map(|path| path.file_name()?.to_str()?.parse().ok())
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::task::test_key as key;

    #[test]
    fn oldest_directories_expire_by_count_and_age() {
        let dir = tempfile::tempdir().unwrap();
        let layout = DataLayout::new(dir.path());
        for job in 1..=4 {
            std::fs::create_dir_all(layout.task_dir(key(job))).unwrap();
            let time = SystemTime::UNIX_EPOCH + Duration::from_secs(1_000_000_000 + job);
            let task_dir = std::fs::File::open(layout.task_dir(key(job))).unwrap();
            task_dir.set_modified(time).unwrap();
        }

        // Job 1 is in use. Of the other three, only the newest two are kept.
        let is_in_use = |task: TaskKey| task.job == JobId(1);
        let mut retention =
            TaskDirRetention::open(&layout, 2, Duration::from_secs(1 << 40), is_in_use);
        assert!(
            retention.take_expired(|_| true).is_empty(),
            "unsaved tasks stay"
        );
        delete(retention.take_expired(|_| false));
        let exists = |job| layout.job_dir(JobId(job)).exists();
        assert!(exists(1) && !exists(2) && exists(3) && exists(4));

        // Job 1 ends, and displaces the oldest.
        retention.keep(key(1));
        delete(retention.take_expired(|_| false));
        assert!(exists(1) && !exists(3) && exists(4));

        // Only job 1 has ended within the last minute.
        retention.max_age = Duration::from_secs(60);
        delete(retention.take_expired(|_| false));
        assert!(exists(1) && !exists(4), "job 4 should expire by age");
    }
}

//! Retains the directories of ended tasks for their logs, up to a maximum count and age.

use std::collections::VecDeque;
use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use berth_types::{Epoch, JobId, Rank, TaskKey};

use crate::layout::DataLayout;
use crate::task::directories;

/// Keeps a single pass from stalling the event loop.
const MAX_DELETIONS_PER_PASS: usize = 64;

/// The retained task directories, oldest first.
#[derive(Debug)]
pub(crate) struct TaskDirRetention {
    layout: DataLayout,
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
        let mut found: Vec<(SystemTime, TaskKey)> = scan_task_dirs(layout)
            .filter(|(_, key)| !is_in_use(*key))
            .collect();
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
    pub(crate) fn take_expired(&mut self) -> Vec<PathBuf> {
        let cutoff = SystemTime::now().checked_sub(self.max_age);
        let mut expired = Vec::new();
        while expired.len() < MAX_DELETIONS_PER_PASS
            && let Some((since, key)) = self.retained.front().copied()
            && (self.retained.len() > self.max_count || cutoff.is_some_and(|cutoff| since < cutoff))
        {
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
        let _ = std::fs::remove_file(dir.with_extension("json"));
        // Remove the attempt's directory once it is empty, and the job's (with its upload) once no attempt is left.
        let attempt = dir
            .parent()
            .filter(|attempt| std::fs::remove_dir(attempt).is_ok());
        if let Some(job) = attempt.and_then(|attempt| attempt.parent())
            && std::fs::remove_dir(job).is_err()
        {
            let remaining: Vec<PathBuf> = directories::entries(job).collect();
            if !remaining
                .iter()
                .any(|dir| directories::has_numeric_name(dir))
            {
                let _ = remaining
                    .iter()
                    .try_for_each(|dir| directories::remove(dir))
                    .and_then(|()| std::fs::remove_dir(job));
            }
        }
    }
}

fn scan_task_dirs(layout: &DataLayout) -> impl Iterator<Item = (SystemTime, TaskKey)> {
    let numeric_entries = |dir: PathBuf| {
        std::fs::read_dir(dir)
            .into_iter()
            .flatten()
            .filter_map(|entry| entry.ok()?.file_name().to_str()?.parse::<u64>().ok())
            .collect::<Vec<_>>()
    };
    let tasks = layout.tasks_dir();
    let to_u32 = |number: u64| u32::try_from(number).ok();
    let mut keys = Vec::new();
    for job in numeric_entries(tasks.clone()) {
        for epoch in numeric_entries(tasks.join(job.to_string()))
            .into_iter()
            .filter_map(to_u32)
        {
            for rank in numeric_entries(tasks.join(format!("{job}/{epoch}")))
                .into_iter()
                .filter_map(to_u32)
            {
                keys.push(TaskKey {
                    job: JobId(job),
                    epoch: Epoch(epoch),
                    rank: Rank(rank),
                });
            }
        }
    }
    let layout = layout.clone();
    keys.into_iter().filter_map(move |key| {
        let modified = std::fs::metadata(layout.task_dir(key))
            .ok()?
            .modified()
            .ok()?;
        Some((modified, key))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn oldest_directories_expire_by_count_and_age() {
        let dir = tempfile::tempdir().unwrap();
        let layout = DataLayout::new(dir.path());
        let key = |job| TaskKey {
            job: JobId(job),
            epoch: Epoch(1),
            rank: Rank(0),
        };
        for job in 1..=4 {
            std::fs::create_dir_all(layout.task_dir(key(job))).unwrap();
            let time = SystemTime::UNIX_EPOCH + Duration::from_secs(1_000_000_000 + job);
            std::fs::File::open(layout.task_dir(key(job)))
                .unwrap()
                .set_modified(time)
                .unwrap();
        }
        let is_in_use = |k: TaskKey| k.job == JobId(1);
        let mut retention =
            TaskDirRetention::open(&layout, 2, Duration::from_secs(1 << 40), is_in_use);
        delete(retention.take_expired());
        let exists = |job| layout.job_dir(JobId(job)).exists();
        assert!(exists(1) && !exists(2) && exists(3) && exists(4));
        retention.keep(key(1));
        delete(retention.take_expired());
        assert!(exists(1) && !exists(3) && exists(4));
        retention.max_age = Duration::from_secs(60);
        delete(retention.take_expired());
        assert!(exists(1) && !exists(4), "too old, though within the number");
    }
}

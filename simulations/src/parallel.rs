//! Runs work items on several threads, with progress reporting and an early stop on Ctrl-C.

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicU32, AtomicUsize, Ordering};
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::Duration;

use anyhow::anyhow;

use crate::output::{InterruptFlag, ProgressReporter};

const PROGRESS_INTERVAL: Duration = Duration::from_millis(100);

/// The completed fraction of one work item, as reported by the item.
#[derive(Debug, Default)]
pub struct WorkProgress(AtomicU32);

impl WorkProgress {
    const SCALE: f64 = 1_000.0;

    pub fn set(&self, done: usize, total: usize) {
        let fraction = (done as f64 / total.max(1) as f64).min(1.0);
        self.0
            .store((fraction * Self::SCALE) as u32, Ordering::Relaxed);
    }

    fn fraction(&self) -> f64 {
        f64::from(self.0.load(Ordering::Relaxed)) / Self::SCALE
    }
}

/// Calls `work` for each index in `0..count` on `threads` threads (one per core if 0), and returns the results by
/// index. A panic becomes an `Err` with its message. After Ctrl-C no item starts, and the results of running ones are
/// discarded.
pub fn in_parallel<T: Send>(
    threads: usize,
    count: usize,
    interrupt: &InterruptFlag,
    bar: &mut ProgressReporter,
    work: impl Fn(usize, &WorkProgress) -> T + Sync,
) -> BTreeMap<usize, Result<T, String>> {
    let threads = match threads {
        0 => std::thread::available_parallelism().map_or(1, usize::from),
        requested => requested,
    };
    let next = AtomicUsize::new(0);
    let progress: Vec<WorkProgress> = (0..count).map(|_| WorkProgress::default()).collect();
    let (sender, receiver) = channel();
    let mut results = BTreeMap::new();
    std::thread::scope(|scope| {
        for _ in 0..threads.clamp(1, count.max(1)) {
            let sender = sender.clone();
            let next = &next;
            let work = &work;
            let progress = &progress;
            scope.spawn(move || {
                loop {
                    let index = next.fetch_add(1, Ordering::Relaxed);
                    if index >= count || interrupt.is_set() {
                        return;
                    }
                    let result = catch_unwind(AssertUnwindSafe(|| work(index, &progress[index])));
                    let result = result.map_err(|panic| panic_message(panic.as_ref()));
                    if interrupt.is_set() || sender.send((index, result)).is_err() {
                        return;
                    }
                }
            });
        }
        drop(sender);

        loop {
            match receiver.recv_timeout(PROGRESS_INTERVAL) {
                Ok((index, result)) => {
                    results.insert(index, result);
                }
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => break,
            }
            let unfinished = progress
                .iter()
                .enumerate()
                .filter(|(index, _)| !results.contains_key(index));
            let partial: f64 = unfinished.map(|(_, item)| item.fraction()).sum();
            bar.set_progress(results.len() as f64 + partial);
        }
    });
    results
}

/// Runs `work` for each key in parallel. Returns `None` after Ctrl-C.
pub(crate) fn run_each<K: Copy + Ord + Sync, T: Send>(
    keys: &[K],
    threads: usize,
    interrupt: &InterruptFlag,
    work: impl Fn(K) -> anyhow::Result<T> + Sync,
) -> anyhow::Result<Option<BTreeMap<K, T>>> {
    let mut bar = ProgressReporter::new(keys.len() as u64, "runs");
    let results = in_parallel(threads, keys.len(), interrupt, &mut bar, |index, _| {
        work(keys[index])
    });
    if interrupt.is_set() {
        return Ok(None);
    }
    let mut by_key = BTreeMap::new();
    for (index, result) in results {
        let outcome = result.map_err(|panic| anyhow!(panic))?;
        by_key.insert(keys[index], outcome?);
    }
    Ok(Some(by_key))
}

fn panic_message(panic: &(dyn std::any::Any + Send)) -> String {
    let text = panic.downcast_ref::<String>().map(String::as_str);
    let text = text.or_else(|| panic.downcast_ref::<&str>().copied());
    format!("panic: {}", text.unwrap_or("no panic message"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn results_are_keyed_by_index_and_panics_become_errors() {
        let mut bar = ProgressReporter::new(9, "items");
        let work = |index, _: &WorkProgress| match index {
            4 => panic!("four"),
            _ => index * index,
        };
        let results = in_parallel(3, 9, &InterruptFlag::default(), &mut bar, work);
        assert_eq!(results.len(), 9);
        assert_eq!(results[&3], Ok(9));
        assert_eq!(results[&8], Ok(64));
        assert_eq!(results[&4], Err("panic: four".to_owned()));
    }
}

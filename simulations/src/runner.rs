//! Runs the cases of an experiment on several threads, with progress and an early stop on Ctrl-C.

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::process::ExitCode;
use std::sync::atomic::{AtomicU32, AtomicUsize, Ordering};
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::Duration;

use anyhow::anyhow;
use thiserror::Error;

use crate::output::{self, EXIT_INTERRUPTED, InterruptFlag, ProgressReporter};

const PROGRESS_INTERVAL: Duration = Duration::from_millis(100);

/// The completed fraction of one case, as reported by its run.
#[derive(Debug, Default)]
pub struct WorkProgress(AtomicU32);

impl WorkProgress {
    /// The fraction is stored in thousandths, since there are no atomic floats.
    const SCALE: f64 = 1_000.0;

    pub fn set(&self, done: usize, total: usize) {
        let fraction = (done as f64 / total.max(1) as f64).min(1.0);
        self.0
            .store((fraction * Self::SCALE) as u32, Ordering::Relaxed);
    }

    fn set_complete(&self) {
        self.set(1, 1);
    }

    fn fraction(&self) -> f64 {
        f64::from(self.0.load(Ordering::Relaxed)) / Self::SCALE
    }
}

/// Ctrl-C stopped an experiment that has no partial results. `main` exits with 130 and prints nothing.
#[derive(Debug, Error)]
#[error("interrupted")]
pub struct RunInterrupted;

pub(crate) struct FinishedCase<'c, C, T> {
    pub(crate) case: &'c C,
    pub(crate) result: anyhow::Result<T>,
}

/// Results are in the order of the cases, whatever the number of threads. A panic becomes its case's error.
#[derive(Debug, Default)]
pub(crate) struct ExperimentRunner {
    /// 0 means one thread per core.
    pub(crate) threads: usize,
    pub(crate) interrupt: InterruptFlag,
    /// What the progress bar calls the cases; `None` hides the bar.
    unit: Option<&'static str>,
}

impl ExperimentRunner {
    /// Creates a runner and installs the Ctrl-C handler. Call this once per process.
    pub(crate) fn install(threads: usize, unit: &'static str) -> Self {
        Self {
            threads,
            interrupt: InterruptFlag::install(),
            unit: Some(unit),
        }
    }

    /// Returns the cases that finished before Ctrl-C, failed ones included.
    pub(crate) fn run_each<'c, C: Sync, T: Send>(
        &self,
        cases: &'c [C],
        work: impl Fn(&C, &WorkProgress) -> anyhow::Result<T> + Sync,
    ) -> Vec<FinishedCase<'c, C, T>> {
        let progress: Vec<WorkProgress> = cases.iter().map(|_| WorkProgress::default()).collect();
        let run = |index: usize| {
            if self.interrupt.is_set() {
                return None;
            }
            let case = &cases[index];
            let result = match catch_panic(|| work(case, &progress[index])) {
                Ok(result) => result,
                Err(message) => Err(anyhow!("panic: {message}")),
            };
            // Ctrl-C may have cut the run short.
            if self.interrupt.is_set() {
                return None;
            }
            progress[index].set_complete();
            Some(FinishedCase { case, result })
        };
        let total = cases.len() as u64;
        let mut bar = self.unit.map(|unit| ProgressReporter::new(total, unit));
        run_on_threads(self.threads, cases.len(), &run, &mut |_| {
            if let Some(bar) = &mut bar {
                bar.set_progress(progress.iter().map(WorkProgress::fraction).sum());
            }
        })
    }

    /// Returns a result for every case. Fails with [`RunInterrupted`], or else with the first case's error.
    pub(crate) fn run_all<C: Sync, T: Send>(
        &self,
        cases: &[C],
        work: impl Fn(&C) -> anyhow::Result<T> + Sync,
    ) -> anyhow::Result<Vec<T>> {
        let finished = self.run_each(cases, |case, _| work(case));
        if self.interrupt.is_set() {
            return Err(RunInterrupted.into());
        }
        finished.into_iter().map(|run| run.result).collect()
    }

    /// Like `run_all`, with the results keyed by case.
    pub(crate) fn run_keyed<C: Copy + Ord + Sync, T: Send>(
        &self,
        cases: &[C],
        work: impl Fn(C) -> anyhow::Result<T> + Sync,
    ) -> anyhow::Result<BTreeMap<C, T>> {
        let results = self.run_all(cases, |case| work(*case))?;
        Ok(cases.iter().copied().zip(results).collect())
    }

    /// The exit code of a command that reports partial results after Ctrl-C.
    pub(crate) fn exit_code(&self, has_passed: bool) -> ExitCode {
        if self.interrupt.is_set() {
            return ExitCode::from(EXIT_INTERRUPTED);
        }
        output::exit_code(has_passed)
    }
}

/// Runs `work` for each index below `count`, and fails with the first error. The caller deals with progress and Ctrl-C.
pub fn in_parallel<T: Send>(
    threads: usize,
    count: usize,
    work: &(impl Fn(usize) -> anyhow::Result<T> + Sync),
) -> anyhow::Result<Vec<T>> {
    let runner = ExperimentRunner {
        threads,
        ..ExperimentRunner::default()
    };
    runner.run_all(&Vec::from_iter(0..count), |index| work(*index))
}

/// Like [`in_parallel`], with a progress bar.
pub fn with_progress<T: Send>(
    threads: usize,
    count: usize,
    work: &(impl Fn(usize) -> anyhow::Result<T> + Sync),
) -> anyhow::Result<Vec<T>> {
    let runner = ExperimentRunner {
        threads,
        unit: Some("runs"),
        ..ExperimentRunner::default()
    };
    runner.run_all(&Vec::from_iter(0..count), |index| work(*index))
}

/// Calls `work` for each index below `count`, and returns the results in that order. A thread stops once `work` returns
/// `None`. `on_progress` gets the number of results, after each one and at intervals.
pub(crate) fn run_on_threads<T: Send>(
    threads: usize,
    count: usize,
    work: &(dyn Fn(usize) -> Option<T> + Sync),
    on_progress: &mut dyn FnMut(usize),
) -> Vec<T> {
    let threads = if threads == 0 { core_count() } else { threads };
    let next = &AtomicUsize::new(0);
    let (sender, receiver) = channel();
    let mut results = BTreeMap::new();
    std::thread::scope(|scope| {
        for _ in 0..threads.min(count) {
            let sender = sender.clone();
            scope.spawn(move || {
                loop {
                    let index = next.fetch_add(1, Ordering::Relaxed);
                    if index >= count {
                        return;
                    }
                    let Some(result) = work(index) else { return };
                    if sender.send((index, result)).is_err() {
                        return;
                    }
                }
            });
        }
        // The channel now disconnects when the last worker ends, which ends the loop below.
        drop(sender);

        loop {
            match receiver.recv_timeout(PROGRESS_INTERVAL) {
                Ok((index, result)) => {
                    results.insert(index, result);
                }
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => break,
            }
            on_progress(results.len());
        }
    });
    results.into_values().collect()
}

pub(crate) fn core_count() -> usize {
    std::thread::available_parallelism().map_or(1, usize::from)
}

/// Turns a panic of `work` into its message.
pub(crate) fn catch_panic<T>(work: impl FnOnce() -> T) -> Result<T, String> {
    catch_unwind(AssertUnwindSafe(work)).map_err(|panic| {
        let text = panic.downcast_ref::<String>().map(String::as_str);
        let text = text.or_else(|| panic.downcast_ref::<&str>().copied());
        text.unwrap_or("no panic message").to_owned()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn results_keep_their_order_and_panics_become_errors() {
        let runner = ExperimentRunner {
            threads: 3,
            ..ExperimentRunner::default()
        };
        let cases: Vec<u32> = (0..9).collect();
        let finished = runner.run_each(&cases, |&number, _| match number {
            4 => panic!("four"),
            _ => Ok(number * number),
        });
        assert_eq!(finished.len(), 9);
        assert_eq!(finished[3].result.as_ref().ok(), Some(&9));
        assert_eq!(finished[8].result.as_ref().ok(), Some(&64));
        let error = finished[4].result.as_ref().unwrap_err();
        assert_eq!(error.to_string(), "panic: four");
    }
}

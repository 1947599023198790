//! Runs on several threads.

use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};

use anyhow::anyhow;
use berth_sim::output::ProgressReporter;

/// Results of all turns in their order. One thread per core if `threads` is 0.
///
/// # Errors
/// The first one, in the order of turns.
pub fn in_parallel<T: Send>(
    threads: usize,
    turns: usize,
    work: &(impl Fn(usize) -> anyhow::Result<T> + Sync),
) -> anyhow::Result<Vec<T>> {
    let threads = match threads {
        0 => std::thread::available_parallelism().map_or(1, usize::from),
        asked => asked,
    };
    let next = AtomicUsize::new(0);
    let results = Mutex::new(Vec::with_capacity(turns));
    std::thread::scope(|scope| {
        for _ in 0..threads.clamp(1, turns.max(1)) {
            scope.spawn(|| {
                loop {
                    let turn = next.fetch_add(1, Ordering::Relaxed);
                    if turn >= turns {
                        return;
                    }
                    let result = work(turn);
                    if let Ok(mut results) = results.lock() {
                        results.push((turn, result));
                    }
                }
            });
        }
    });
    let mut results = results
        .into_inner()
        .map_err(|_| anyhow!("a run panicked"))?;
    results.sort_by_key(|(turn, _)| *turn);
    results.into_iter().map(|(_, result)| result).collect()
}

/// The mean of all turns.
///
/// # Errors
/// The first one, in the order of turns.
pub fn mean(
    threads: usize,
    turns: usize,
    work: &(impl Fn(usize) -> anyhow::Result<f64> + Sync),
) -> anyhow::Result<f64> {
    Ok(average(&in_parallel(threads, turns, work)?))
}

/// The mean; 0 of nothing.
pub fn average(values: &[f64]) -> f64 {
    values.iter().sum::<f64>() / values.len().max(1) as f64
}

/// Results of all turns, with progress.
///
/// # Errors
/// The first one, in the order of runs.
pub fn measured<T: Send>(
    threads: usize,
    runs: usize,
    run: &(impl Fn(usize) -> anyhow::Result<T> + Sync),
) -> anyhow::Result<Vec<T>> {
    let bar = Mutex::new((ProgressReporter::new(runs as u64, "runs"), 0));
    in_parallel(threads, runs, &|turn| {
        let result = run(turn);
        if let Ok(mut bar) = bar.lock() {
            bar.1 += 1;
            let done = bar.1;
            bar.0.set_done(done);
        }
        result
    })
}

//! Queue times of a run or of a log: in all, by job width and by user.

use std::collections::{BTreeMap, HashMap};

use berth_types::MILLI;
use berth_world::workload_sim::{Outcome, Trace, TraceJob, Truth};
use serde::Serialize;

/// Shorter runtimes count as this long in the bounded slowdown (Feitelson et al., JSSPP 1997).
const SLOWDOWN_BOUND_MS: u64 = 10_000;

/// The waits of a set of jobs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
pub struct WaitSummary {
    /// How many jobs.
    pub jobs: usize,
    /// Mean time in the queue, also between attempts.
    pub mean_s: f64,
    /// Its 99th percentile.
    pub p99_s: f64,
    /// Its maximum.
    pub longest_s: f64,
    /// Mean of the completion time over the runtime, each at least 1.
    pub bounded_slowdown: f64,
}

/// The waits of all finished jobs.
#[derive(Clone, Debug, Serialize)]
pub struct Waits {
    /// Of all together.
    #[serde(flatten)]
    pub all: WaitSummary,
    /// By GPUs, rounded up to a power of two.
    pub by_width: BTreeMap<u64, WaitSummary>,
    /// By user.
    pub by_user: BTreeMap<String, WaitSummary>,
}

#[derive(Clone, Copy)]
struct Sample<'t> {
    job: &'t TraceJob,
    wait_ms: u64,
    run_ms: u64,
}

impl Waits {
    /// In a simulation of this trace.
    pub fn simulated(trace: &Trace, outcome: &Outcome) -> Self {
        let samples = trace
            .jobs
            .iter()
            .zip(&outcome.jobs)
            .filter_map(|(job, outcome)| {
                let end_ms = outcome.first_start_ms.and(outcome.end_ms)?;
                Some(Sample {
                    job,
                    wait_ms: end_ms.saturating_sub(outcome.submit_ms + outcome.placed_ms),
                    run_ms: outcome.placed_ms,
                })
            });
        Self::of(samples.collect())
    }

    /// As the log has them, by job key; `None` if it has none.
    pub fn recorded(trace: &Trace, waits_ms: &HashMap<String, u64>) -> Option<Self> {
        let samples = Vec::from_iter(trace.jobs.iter().filter_map(|job| match job.truth {
            Truth::Rigid(rigid) => Some(Sample {
                job,
                wait_ms: *waits_ms.get(&job.key)?,
                run_ms: rigid.run_ms,
            }),
            Truth::Model(_) => None,
        }));
        (!samples.is_empty()).then(|| Self::of(samples))
    }

    fn of(mut samples: Vec<Sample<'_>>) -> Self {
        samples.sort_by_key(|sample| sample.wait_ms);
        Self {
            all: summary(&samples),
            by_width: grouped(&samples, |job| match job.spec.min_milligpu() {
                0 => 0,
                milligpu => milligpu.div_ceil(MILLI.into()).next_power_of_two(),
            }),
            by_user: grouped(&samples, |job| job.spec.user.clone()),
        }
    }

    /// Rows for a table of two columns.
    pub(super) fn rows(&self, time: impl Fn(f64) -> String) -> Vec<(String, String)> {
        let mut rows = vec![("  longest".to_owned(), time(self.all.longest_s))];
        for (gpus, waits) in self.by_width.iter().filter(|_| self.by_width.len() > 1) {
            let width = match gpus {
                0..=2 => berth_types::units::counted(*gpus, "GPU"),
                _ => format!("{} to {gpus} GPUs", gpus / 2 + 1),
            };
            rows.push((format!("  mean with {width}"), time(waits.mean_s)));
        }
        let mut means_s = Vec::from_iter(self.by_user.values().map(|waits| waits.mean_s));
        means_s.sort_by(f64::total_cmp);
        if let [_, .., worst_s] = means_s[..] {
            rows.push((
                "  mean of the median user".to_owned(),
                time(means_s[means_s.len() / 2]),
            ));
            rows.push(("  mean of the worst-off user".to_owned(), time(worst_s)));
        }
        rows.push((
            "bounded slowdown, mean".to_owned(),
            format!("{:.1}", self.all.bounded_slowdown),
        ));
        rows
    }
}

fn grouped<K: Ord>(
    sorted: &[Sample<'_>],
    key: impl Fn(&TraceJob) -> K,
) -> BTreeMap<K, WaitSummary> {
    let mut groups: BTreeMap<K, Vec<_>> = BTreeMap::new();
    for sample in sorted {
        groups.entry(key(sample.job)).or_default().push(*sample);
    }
    groups
        .into_iter()
        .map(|(key, group)| (key, summary(&group)))
        .collect()
}

fn summary(sorted: &[Sample<'_>]) -> WaitSummary {
    let Some(longest) = sorted.last() else {
        return WaitSummary::default();
    };
    let wait_s = |sample: &Sample<'_>| sample.wait_ms as f64 / 1000.0;
    let slowdown = |sample: &Sample<'_>| {
        ((sample.wait_ms as f64 + sample.run_ms as f64)
            / sample.run_ms.max(SLOWDOWN_BOUND_MS) as f64)
            .max(1.0)
    };
    let jobs = sorted.len();
    WaitSummary {
        jobs,
        mean_s: sorted.iter().map(wait_s).sum::<f64>() / jobs as f64,
        p99_s: wait_s(&sorted[jobs * 99 / 100]),
        longest_s: wait_s(longest),
        bounded_slowdown: sorted.iter().map(slowdown).sum::<f64>() / jobs as f64,
    }
}

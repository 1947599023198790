//! Renders a job's measured resource usage against its allocation.

use berth_job::usage::{advice, total};
use berth_types::{JobView, MeasuredUsage};

use super::printer::field_list;
use super::time::{bytes_text, duration_text};

/// The column headings for [`cells`].
pub(super) const HEADINGS: [&str; 4] = ["GPU UTIL", "GPU MEMORY", "CPU UTIL", "MEMORY"];

pub(super) fn percent(share: Option<f64>) -> String {
    share.map_or("-".to_owned(), |share| format!("{:.0}%", 100.0 * share))
}

pub(super) fn energy(mj: u64) -> String {
    match mj as f64 / 3.6e6 {
        _ if mj == 0 => "-".to_owned(),
        wh if wh < 1_000.0 => format!("{wh:.2} Wh"),
        wh => format!("{:.1} kWh", wh / 1_000.0),
    }
}

/// Formats a peak with its limit, unless the limit is 0 (unknown).
fn peak_text(peak_bytes: u64, limit_bytes: u64) -> String {
    match limit_bytes {
        0 => bytes_text(peak_bytes),
        _ => format!("{} of {}", bytes_text(peak_bytes), bytes_text(limit_bytes)),
    }
}

/// Returns the largest per-worker memory limit, or 0 if any group is unlimited.
fn mem_limit_bytes(job: &JobView) -> u64 {
    let group_limits = || {
        job.spec
            .groups
            .iter()
            .map(|group| group.resources.mem_bytes)
    };
    group_limits()
        .max()
        .filter(|_| group_limits().all(|bytes| bytes > 0))
        .unwrap_or(0)
}

/// Returns the usage cells for a row in a list of jobs or attempts.
pub(super) fn cells(job: &JobView, used: Option<MeasuredUsage>) -> [String; 4] {
    let used = used.unwrap_or_default();
    let peak = |is_known: bool, peak_bytes, limit_bytes| {
        if is_known {
            peak_text(peak_bytes, limit_bytes)
        } else {
            "-".to_owned()
        }
    };
    [
        percent(used.utilisation()),
        peak(
            used.gpu_mem_read_ms > 0,
            used.gpu_mem_peak_bytes,
            used.gpu_mem_total_bytes,
        ),
        percent(used.cpu_utilisation()),
        peak(
            used.mem_peak_bytes > 0,
            used.mem_peak_bytes,
            mem_limit_bytes(job),
        ),
    ]
}

/// Renders the usage section of `berth job`, with a suggested request.
pub(super) fn text(job: &JobView) -> String {
    let Some(used) = total(job) else {
        return String::new();
    };
    let exclusive = used.utilisation().map(|busy| {
        format!(
            "{} utilisation, peak {}%",
            percent(Some(busy)),
            used.peak_pct
        )
    });
    let shared = used.shared_utilisation().map(|busy| {
        format!(
            "{} utilisation while shared with another job",
            percent(Some(busy))
        )
    });
    let gpu_memory = used.gpu_mem_mean_bytes().map(|mean| {
        format!(
            "{} on average, peak {}",
            bytes_text(mean),
            peak_text(used.gpu_mem_peak_bytes, used.gpu_mem_total_bytes)
        )
    });
    let cpu = used.cpus().map(|cpus| {
        format!(
            "{}: {cpus:.1} CPUs per worker, {} of the allocation",
            duration_text(used.cpu_ms),
            percent(used.cpu_utilisation())
        )
    });
    let memory = (used.mem_peak_bytes > 0).then(|| {
        format!(
            "peak {} per worker",
            peak_text(used.mem_peak_bytes, mem_limit_bytes(job))
        )
    });
    let mut text = "\nresource usage\n".to_owned();
    text.push_str(&field_list(&[
        (
            "GPUs",
            exclusive
                .into_iter()
                .chain(shared)
                .collect::<Vec<_>>()
                .join("; "),
        ),
        ("GPU memory", gpu_memory.unwrap_or_default()),
        (
            "GPU energy",
            Some(used.energy_mj)
                .filter(|mj| *mj > 0)
                .map(energy)
                .unwrap_or_default(),
        ),
        ("CPU time", cpu.unwrap_or_default()),
        ("memory", memory.unwrap_or_default()),
    ]));
    let advice = advice(job);
    if !advice.is_empty() {
        text.push_str("\nsuggested request\n");
    }
    for suggestion in advice {
        text.push_str(&format!(
            "{} = {}  # {}\n",
            suggestion.key, suggestion.value, suggestion.reason
        ));
    }
    text
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use berth_types::FinalOutcome;

    use super::*;
    use crate::show::tests::running;

    const GIB: u64 = 1 << 30;
    const HOUR_MS: u64 = 3_600_000;

    /// A job with two workers, each with 2 GPUs, 16 CPUs and 64 GiB, that ran for one hour of its 24-hour limit.
    fn finished(outcome: FinalOutcome, usage: MeasuredUsage) -> JobView {
        let mut job = JobView {
            attempt: None,
            outcome: Some(outcome),
            ..running(7)
        };
        job.past[0].ended_ms = job.past[0].started_ms + HOUR_MS;
        job.past[0].usage = Some(Box::new(usage));
        let spec = Arc::make_mut(&mut job.spec);
        spec.time_limit_ms = 24 * HOUR_MS;
        let requested = &mut spec.groups[0].resources;
        requested.milligpu = 2_000;
        requested.millicpu = 16_000;
        requested.mem_bytes = 64 * GIB;
        job
    }

    #[test]
    fn memory_advice_covers_steps_or_is_withheld() {
        use berth_types::{HostUsage, StepExit, StepRecord};
        let usage = Some(HostUsage {
            cpu_ms: 0,
            mem_peak_bytes: 4 * GIB,
        });
        for (sampled_gib, tasks, expected) in
            [(1, 1, Some("5GiB")), (1, 4, None), (16, 4, Some("20GiB"))]
        {
            let sampled = MeasuredUsage {
                mem_peak_bytes: sampled_gib * GIB,
                ..MeasuredUsage::default()
            };
            let mut job = finished(FinalOutcome::TimedOut, sampled);
            job.steps = vec![StepRecord {
                tasks,
                workers: vec![0],
                exit: Some(StepExit {
                    usage,
                    ..StepExit::default()
                }),
                ..StepRecord::default()
            }];
            assert_eq!(
                advice(&job)
                    .first()
                    .map(|advice| advice.value.trim_matches('"')),
                expected
            );
        }
    }

    #[test]
    fn advice_requires_measurements_of_a_whole_run() {
        let used = MeasuredUsage {
            read_ms: 4 * HOUR_MS,
            busy_ms: HOUR_MS,
            busy_gpus: 2,
            task_ms: 2 * HOUR_MS,
            cpu_ms: 3 * HOUR_MS,
            held_cpu_ms: 32 * HOUR_MS,
            mem_peak_bytes: 8 * GIB,
            ..MeasuredUsage::default()
        };
        let advice_text = |outcome, usage| {
            let suggestions = advice(&finished(outcome, usage)).into_iter();
            Vec::from_iter(
                suggestions.map(|suggestion| format!("{} = {}", suggestion.key, suggestion.value)),
            )
            .join(", ")
        };
        assert_eq!(
            advice_text(FinalOutcome::Completed, used),
            r#"gpus = 1, cpus = 3, memory = "10GiB", time_limit = "120m""#
        );
        let barely_sampled = MeasuredUsage {
            read_ms: 1_000,
            ..MeasuredUsage::default()
        };
        assert_eq!(advice_text(FinalOutcome::TimedOut, barely_sampled), "");
        assert_eq!(advice_text(FinalOutcome::Cancelled, used), "");
        assert_eq!(
            cells(&finished(FinalOutcome::Completed, used), Some(used)),
            ["25%", "-", "9%", "8 GiB of 64 GiB"]
        );
    }
}

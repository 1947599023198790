//! What a job has used over its attempts, and what a better request would have been.

use berth_types::slurm_job::SCRIPT_STEP;
use berth_types::{HostUsage, JobView, MILLI, Outcome, PastAttempt, Resources, Usage};

/// A shorter run is mostly its start.
const TELLING_MS: u64 = 5_000;
/// A peak may have lain between two readings.
const HEADROOM: f64 = 1.25;
/// Below this, GPUs count as mostly idle.
const MOSTLY_IDLE: f64 = 0.5;
const GIB: f64 = (1u64 << 30) as f64;
/// The figure in which the Python package tells how much of a step DistributedDataParallel waits for other ranks.
const NETWORK_SHARE: &str = "ddp_network_share";

/// A key of the job file that should have had another value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Advice {
    /// The key.
    pub key: &'static str,
    /// As it is written in TOML.
    pub value: String,
    /// What was seen.
    pub because: String,
}

/// Of all attempts that the view has; `None` if nothing was measured.
pub fn total(job: &JobView) -> Option<Usage> {
    let past = job.past.iter().map(|past| &past.usage);
    let all = past.chain(job.attempt.iter().map(|attempt| &attempt.usage));
    let mut total = all
        .flatten()
        .map(|usage| **usage)
        .reduce(|mut sum, usage| {
            sum.add(&usage);
            sum
        })?;
    // A step may have ended between two samples, and older agents leave steps out.
    let steps = job.steps.iter().filter(|step| step.number != SCRIPT_STEP);
    let steps = steps
        .filter_map(|step| step.exit?.usage)
        .fold(HostUsage::default(), HostUsage::merged);
    total.mem_peak_bytes = total.mem_peak_bytes.max(steps.mem_peak_bytes);
    if job.attempt.is_none() {
        total.cpu_ms = total.cpu_ms.max(steps.cpu_ms);
    }
    Some(total)
}

/// True if the tasks of a step on one worker could together have needed more than this, or if a step's end was never reported.
fn steps_may_exceed(job: &JobView, bytes: f64) -> bool {
    job.steps.iter().any(|step| {
        let tasks = step.tasks.div_ceil((step.workers.len() as u32).max(1));
        step.exit.is_none_or(|exit| {
            exit.usage.unwrap_or_default().mem_peak_bytes as f64 * f64::from(tasks) > bytes
        })
    })
}

fn gib(bytes: u64) -> String {
    format!("\"{}GiB\"", (bytes as f64 * HEADROOM / GIB).ceil().max(1.0))
}

/// For a job of one group that has done its work, or part of it. What has failed may not have come to its peak.
pub fn advice(job: &JobView) -> Vec<Advice> {
    let mut all = for_resources(job);
    all.extend(for_network(job));
    all
}

/// Also for one that still runs.
fn for_network(job: &JobView) -> Option<Advice> {
    let share = job.figures.get(NETWORK_SHARE)?.value();
    (share > 0.5 && job.spec.gradient_compression.is_none()).then(|| Advice {
        key: "gradient_compression",
        value: "\"fp16\"".to_owned(),
        because: format!(
            "{:.0} % of a step was waiting for gradients; compression changes numerical results",
            100.0 * share
        ),
    })
}

fn for_resources(job: &JobView) -> Vec<Advice> {
    let has_worked = matches!(job.outcome, Some(Outcome::Completed | Outcome::TimedOut));
    let ([group], Some(last), Some(used), true) = (
        job.spec.groups.as_slice(),
        job.past.last(),
        total(job),
        has_worked,
    ) else {
        return Vec::new();
    };
    let ran_ms = last.ended_ms.saturating_sub(last.started_ms);
    if ran_ms < TELLING_MS {
        return Vec::new();
    }
    let asked = &group.resources;
    let mut all = Vec::from_iter(for_gpus(job, asked, last, &used));
    let mut say = |key, value: String, because: String| {
        all.push(Advice {
            key,
            value,
            because,
        })
    };
    // Workers may differ, as rank 0 often does, and only the mean is known.
    if let Some(cpus) = used.cpus().filter(|_| !asked.cpus_by_gpus) {
        let enough = (2.0 * cpus).ceil().max(1.0);
        if enough * f64::from(MILLI) < f64::from(asked.millicpu) {
            say(
                "cpus",
                enough.to_string(),
                format!("a worker used {cpus:.1} CPUs on average"),
            );
        }
    }
    let peak = used.mem_peak_bytes as f64;
    let enough = (peak * HEADROOM).max(GIB);
    if peak > 0.0 && 2.0 * enough <= asked.mem_bytes as f64 && !steps_may_exceed(job, enough) {
        say(
            "memory",
            gib(used.mem_peak_bytes),
            format!(
                "a worker had at most {} MiB",
                used.mem_peak_bytes.div_ceil(1 << 20)
            ),
        );
    }
    let is_whole = job.outcome == Some(Outcome::Completed) && job.past.len() == 1;
    let minutes = (2 * ran_ms).div_ceil(60_000).max(10);
    if is_whole && 2 * minutes * 60_000 <= job.spec.time_limit_ms {
        let because = format!(
            "it ran for {}, and a short limit helps backfill",
            berth_types::units::duration(ran_ms)
        );
        say("time_limit", format!("\"{minutes}m\""), because);
    }
    all
}

fn for_gpus(job: &JobView, asked: &Resources, last: &PastAttempt, used: &Usage) -> Option<Advice> {
    let workers = (last.nodes.len() as u32).max(1);
    let (gpus, ran_ms) = (
        asked.devices() * workers,
        last.ended_ms.saturating_sub(last.started_ms),
    );
    // GPUs that were read for a part of the time may have worked in the rest.
    let was_read = 2 * last.usage.as_ref()?.read_ms >= ran_ms * u64::from(gpus);
    let busy = used.utilisation().filter(|_| was_read)?;
    let (percent, needed) = ((100.0 * busy).round(), used.busy_gpus.div_ceil(workers));
    let has_room = used.gpu_mem_peak_bytes.saturating_mul(2) < used.gpu_mem_total_bytes;
    let lacks_cpus = used
        .cpu_utilisation()
        .is_some_and(|share| (0.9..1.1).contains(&share));
    let (key, value, because) = if needed < asked.devices() {
        let because = match used.busy_gpus {
            0 => "no kernel was seen".to_owned(),
            busy => format!("no kernel was seen on {} of its {gpus} GPUs", gpus - busy),
        };
        ("gpus", needed.to_string(), because)
    } else if busy >= MOSTLY_IDLE {
        return None;
    } else if lacks_cpus {
        let because = format!("all its CPUs were busy, and GPU utilisation was {percent} %");
        ("cpus", (2.0 * used.cpus()?).round().to_string(), because)
    } else if has_room && asked.milligpu >= MILLI && job.spec.share_gpus.is_none() {
        let because =
            format!("GPU utilisation was {percent} %, with over half of the GPU memory free");
        ("share_gpus", "true".to_owned(), because)
    } else {
        return None;
    };
    Some(Advice {
        key,
        value,
        because,
    })
}

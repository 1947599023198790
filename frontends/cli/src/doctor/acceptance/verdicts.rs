//! Judges what the acceptance test has observed. A finding names the fault, and what it breaks.

use berth_api::diagnosis::Diagnosis;
use berth_api::diagnosis::DiagnosisStatus::{Failed, Untested};
use berth_types::health::is_spinning;

use super::{JOB_CHECK, Mistake, Observations, Phase, RankObservations, Reading, StepTimes};
use crate::doctor::jobs::judge_gpu_isolation;

const REPORT_IT: &str = "attach the report to a bug report";
/// The phase in which each rank works. It is idle in the other.
const WORKING: [Phase; 2] = [Phase::FirstWorks, Phase::SecondWorks];
const MIN_WORKING_PCT: u64 = 50;
/// Half of what a working rank allocates.
const MIN_HELD_BYTES: u64 = 1 << 30;
/// With more than this left on a GPU, the agent starts no task there.
const MAX_LEFT_BYTES: u64 = 512 << 20;
/// A card such as the L4 draws about half its power while it only waits.
const MIN_WORKING_WATTS: f64 = 100.0;
/// How far a measured time may be from the truth, as a fraction and in milliseconds.
const TIME_TOLERANCE: (f64, f64) = (0.25, 10.0);

/// What a check has found. Each has a text.
enum Outcome {
    Passed(String),
    Fault(String),
    Unknown(&'static str),
}
use Outcome::{Fault, Passed, Unknown};

const NO_READING: Outcome = Unknown("the driver does not report this");

type Check = fn(&Observations) -> Outcome;

const CHECKS: [(&str, Check); 12] = [
    ("a job without GPUs", no_devices),
    ("CUDA's device", own_gpus),
    ("utilisation under load", utilisation),
    ("GPU memory under load", memory),
    ("idleness", idleness),
    ("step times on CUDA", |seen| {
        step_times(seen, |rank| rank.times)
    }),
    ("step times under FSDP", |seen| {
        step_times(seen, |rank| rank.sharded_times)
    }),
    ("power of a waiting GPU", waiting_power),
    ("GPU memory after the job", released_memory),
    ("after running out of memory", |seen| {
        next_job(seen, Mistake::OutOfMemory)
    }),
    ("after a bad index", |seen| {
        next_job(seen, Mistake::BadIndex)
    }),
    ("after a leftover process", |seen| {
        next_job(seen, Mistake::Leftover)
    }),
];

pub(super) fn judge(seen: &Observations) -> Vec<Diagnosis> {
    let devices = seen.devices.iter();
    let mut findings = Vec::from_iter(devices.map(|of| judge_gpu_isolation(of, seen.is_isolated)));
    if let Some(phase) = seen.failed_in {
        let finding = format!("its job failed in the phase {}", serde_json::json!(phase));
        findings.push(Diagnosis::new(JOB_CHECK, Failed, finding, REPORT_IT));
    } else if seen.ranks.is_empty() || seen.devices.is_none() {
        let fix = "run it again";
        findings.push(Diagnosis::new(
            JOB_CHECK,
            Untested,
            "a job did not run",
            fix,
        ));
    }
    for (check, judge) in CHECKS.iter().filter(|_| !seen.ranks.is_empty()) {
        findings.extend(match judge(seen) {
            Fault(text) => Some(Diagnosis::new(check, Failed, text, REPORT_IT)),
            // After a failure, readings are missing for that reason.
            _ if seen.failed_in.is_some() => None,
            Passed(text) => Some(Diagnosis::ok(check, text)),
            Unknown(text) => Some(Diagnosis::new(check, Untested, text, "")),
        });
    }
    findings
}

/// One value of each GPU, from the phase that `phase_of` gives for its rank.
fn values(
    seen: &Observations,
    phase_of: impl Fn(usize) -> Phase,
    field: fn(&Reading) -> Option<u64>,
) -> Option<Vec<u64>> {
    let gpus = if seen.shares_gpu { 1 } else { WORKING.len() };
    let ranks = seen.ranks.iter().take(gpus).enumerate();
    let value = |(rank, seen): (_, &RankObservations)| field(seen.readings.get(&phase_of(rank))?);
    ranks.map(value).collect()
}

/// How much more GPU memory than before the job is in use, for each rank.
fn added_memory(seen: &Observations, phase_of: impl Fn(usize) -> Phase) -> Option<Vec<u64>> {
    let before = values(seen, |_| Phase::Before, |gpu| gpu.mem_used_bytes)?;
    let then = values(seen, phase_of, |gpu| gpu.mem_used_bytes)?;
    let pairs = then.into_iter().zip(before);
    Some(pairs.map(|(a, b)| a.saturating_sub(b)).collect())
}

fn own_gpus(Observations { ranks, .. }: &Observations) -> Outcome {
    match ranks
        .iter()
        .position(|rank| rank.has_own_gpu == Some(false))
    {
        Some(rank) => Fault(format!(
            "rank {rank} computes on a GPU that it was not allocated"
        )),
        None if ranks.iter().any(|rank| rank.has_own_gpu.is_none()) => {
            Unknown("this PyTorch does not tell a GPU's UUID")
        }
        None => Passed("each rank computes on the GPU that it was allocated".into()),
    }
}

fn utilisation(seen: &Observations) -> Outcome {
    let working = values(seen, |rank| WORKING[rank], |gpu| gpu.util_pct);
    match working.and_then(|percents| percents.into_iter().min()) {
        None => NO_READING,
        Some(percent @ MIN_WORKING_PCT..) => Passed(format!("a working GPU shows {percent} %")),
        Some(percent) => Fault(format!(
            "a working GPU shows {percent} %, so its job could be reclaimed as idle"
        )),
    }
}

fn memory(seen: &Observations) -> Outcome {
    let added = added_memory(seen, |rank| WORKING[rank]);
    let Some(bytes) = added.and_then(|bytes| bytes.into_iter().min()) else {
        return NO_READING;
    };
    let text = format!("holding 2048 MiB adds {} MiB", bytes >> 20);
    match bytes {
        MIN_HELD_BYTES.. => Passed(text),
        _ => Fault(text + ", so jobs that share a GPU could run out of memory"),
    }
}

fn idleness(seen: &Observations) -> Outcome {
    let before = values(seen, |_| Phase::Before, |gpu| gpu.util_pct);
    if before.is_some_and(|percents| percents.iter().any(|percent| *percent > 0)) {
        return Unknown("the GPU was busy before the job, as one that drives a display is");
    }
    let idle = values(seen, |rank| WORKING[1 - rank], |gpu| gpu.util_pct);
    match idle.and_then(|percents| percents.into_iter().max()) {
        None => NO_READING,
        Some(0) => Passed("a GPU that is held without work shows 0 %".into()),
        Some(percent) => Fault(format!(
            "a GPU that is held without work shows {percent} %, so idle jobs go unnoticed"
        )),
    }
}

fn released_memory(seen: &Observations) -> Outcome {
    if seen.failed_in.is_some() {
        return Unknown("the test did not wait for it");
    }
    if seen.shares_host_memory {
        return Unknown("it also holds the host's pages, so Berth looks only at processes");
    }
    let added = added_memory(seen, |_| Phase::After);
    match added.and_then(|bytes| bytes.into_iter().max()) {
        None => NO_READING,
        Some(..=MAX_LEFT_BYTES) => Passed("it is free again".into()),
        Some(bytes) => Fault(format!(
            "{} MiB are still in use, which can keep the next job from starting",
            bytes >> 20
        )),
    }
}

fn no_devices(seen: &Observations) -> Outcome {
    match seen.devices_without_gpus.as_ref().map(|found| found.open) {
        None => Unknown("its job did not run"),
        Some(0) => Passed("it can open no GPU".into()),
        Some(_) if !seen.is_isolated => Unknown("the node does not isolate devices"),
        Some(open) => Fault(format!("it can open {open} of the node's GPUs")),
    }
}

fn next_job(seen: &Observations, mistake: Mistake) -> Outcome {
    let mut states = seen.after_mistakes.iter();
    let (Some((_, first)), Some((_, after))) =
        (states.next(), states.find(|(made, _)| *made == mistake))
    else {
        return Unknown("its jobs did not run");
    };
    let lost_bytes = first.free_bytes.saturating_sub(after.free_bytes);
    if after.unhealthy_gpus > first.unhealthy_gpus {
        Fault("Berth blames the GPU for a job's mistake".into())
    } else if !after.computes {
        Fault("the next job cannot compute on the GPU".into())
    } else if lost_bytes > MAX_LEFT_BYTES && !seen.shares_host_memory {
        Fault(format!(
            "the next job finds {} MiB less free",
            lost_bytes >> 20
        ))
    } else {
        Passed("the GPU serves the next job".into())
    }
}

fn step_times(seen: &Observations, of: fn(&RankObservations) -> Option<StepTimes>) -> Outcome {
    let Some(times) = Option::<Vec<_>>::from_iter(seen.ranks.iter().map(of)) else {
        return Unknown("the job did not report them");
    };
    let slowest_ms = times.iter().map(|rank| rank.kernel_ms).fold(0.0, f64::max);
    for (rank, times) in times.iter().enumerate() {
        let (Some(compute_ms), Some(waiting_ms)) = (times.compute_ms, times.waiting_ms) else {
            return Fault(format!(
                "the Python hooks timed no step of rank {rank}, so stragglers go unnoticed"
            ));
        };
        for (part, measured_ms, true_ms) in [
            ("computes", compute_ms, times.kernel_ms),
            ("waits", waiting_ms, slowest_ms - times.kernel_ms),
        ] {
            if (measured_ms - true_ms).abs() > TIME_TOLERANCE.0 * slowest_ms + TIME_TOLERANCE.1 {
                return Fault(format!(
                    "rank {rank} {part} for {true_ms:.0} ms, and the Python hooks measure {measured_ms:.0} ms, so stragglers go unnoticed"
                ));
            }
        }
    }
    Passed("the Python hooks measure how long each rank computes and waits".into())
}

fn waiting_power(Observations { ranks, .. }: &Observations) -> Outcome {
    let [first, _, ..] = &ranks[..] else {
        return Unknown("it takes two free GPUs, or one that two processes may use");
    };
    let read = |phase| {
        let reading = first.readings.get(&phase)?;
        Some((reading.util_pct?, reading.power_mw? as f64 / 1e3))
    };
    let (Some((percent, watts)), Some((_, working_watts))) =
        (read(Phase::FirstWaits), read(Phase::FirstWorks))
    else {
        return NO_READING;
    };
    let text = format!(
        "in a collective it shows {percent} % at {watts:.0} W, and {working_watts:.0} W at work"
    );
    if is_spinning(percent, watts, working_watts) {
        Passed(text)
    } else if working_watts < MIN_WORKING_WATTS {
        Unknown("this GPU draws too little at work for its power to tell a hang")
    } else {
        Fault(text + ", so a hang goes unnoticed in a job whose steps Berth cannot see")
    }
}

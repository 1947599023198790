//! Input features of the sizing network: one row per configuration of a job, mostly logarithms, clamped to ±4.

use crate::fleet::GpuFleet;
use crate::flow::{JobOptionSet, ScoredOption, cluster_load};

/// Version of the row layout. An artifact with another version is refused.
pub const SCHEMA: u32 = 2;
pub const COUNT: usize = NAMES.len();
const MAX_ABS_VALUE: f64 = 4.0;
const TIME_UNIT_S: f64 = 1000.0;

/// Feature names in row order. docs/design/learned.md defines each one, with its unit.
pub const NAMES: [&str; 17] = [
    "speed",
    "left",
    "gpus",
    "share",
    "thrift",
    "keeps",
    "begins",
    "toil",
    "change",
    "doubt",
    "age",
    "restarts",
    "slowed",
    "crowd",
    "crowd_speed",
    "crowd_left",
    "crowd_thrift",
];

/// Returns the rows of all configurations, job by job, and each job's row count.
pub fn rows(
    fleet: &GpuFleet<'_>,
    now_ms: u64,
    job_options: &[JobOptionSet],
) -> (Vec<f32>, Vec<usize>) {
    let load = cluster_load(fleet).max(1e-3).ln();
    let count: usize = job_options.iter().map(|job| job.options.len()).sum();
    let mut rows = Vec::with_capacity(count * COUNT);
    for entry in job_options {
        let max_efficiency = entry.options.iter().map(efficiency).fold(0.0, f64::max);
        let job = &fleet.jobs[entry.job];
        let age_s = now_ms.saturating_sub(job.job.submitted_ms) as f64 / 1000.0;
        let restarts = job.estimate.map_or(0, |estimate| estimate.restarts);
        // The current configuration, if any, comes first.
        let current = entry.options.first().filter(|first| first.is_current);
        let common = JobFeatures {
            remaining: (entry.remaining_s / TIME_UNIT_S).max(1e-9).ln(),
            current_speed: current.map(|current| current.speed.max(1e-9).ln()),
            age: (age_s / TIME_UNIT_S).ln_1p(),
            restarts: f64::from(restarts).ln_1p(),
            max_efficiency,
            load,
        };
        for option in &entry.options {
            let row = row(fleet, entry, option, &common);
            rows.extend(row.map(|value| value.clamp(-MAX_ABS_VALUE, MAX_ABS_VALUE) as f32));
        }
    }
    (
        rows,
        job_options.iter().map(|job| job.options.len()).collect(),
    )
}

/// Returns the speed per GPU.
fn efficiency(option: &ScoredOption) -> f64 {
    option.speed / f64::from(option.gpus.max(1))
}

/// The features that all rows of a job share.
struct JobFeatures {
    remaining: f64,
    /// Logarithm of the job's current speed. `None` without a current configuration.
    current_speed: Option<f64>,
    age: f64,
    restarts: f64,
    max_efficiency: f64,
    load: f64,
}

fn row(
    fleet: &GpuFleet<'_>,
    entry: &JobOptionSet,
    option: &ScoredOption,
    common: &JobFeatures,
) -> [f64; COUNT] {
    let job = &fleet.jobs[entry.job];
    let &JobFeatures {
        remaining, load, ..
    } = common;
    let flag = |value: bool| f64::from(u8::from(value));
    let speed = option.speed.max(1e-9).ln();
    let efficiency = (efficiency(option) / common.max_efficiency).max(1e-9).ln();
    let is_start = job.allocation.is_none();
    let run_s = entry.remaining_s / option.speed.max(1e-9);
    let restart_cost = option.switch_cost_s / (option.switch_cost_s + run_s).max(1e-9);
    let speed_factor = if option.is_current {
        fleet.speed_factor(job)
    } else {
        1.0
    };
    [
        speed,
        remaining,
        f64::from(option.gpus.max(1)).ln(),
        f64::from(option.gpus) / f64::from(fleet.kinds[option.kind].gpus().max(1)),
        efficiency,
        flag(option.is_current),
        flag(is_start),
        restart_cost,
        common.current_speed.map_or(0.0, |current| speed - current),
        entry.log_sd,
        common.age,
        common.restarts,
        -speed_factor.max(1e-9).ln(),
        load,
        load * speed,
        load * remaining,
        load * efficiency,
    ]
}

#[cfg(test)]
mod tests {
    use super::NAMES;

    #[test]
    fn every_feature_is_documented() {
        let page = include_str!("../../../docs/design/learned.md");
        for name in NAMES {
            assert!(page.contains(&format!("| `{name}` |")), "{name}");
        }
    }
}

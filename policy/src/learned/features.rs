//! What the network sees of a configuration of a job: one row of numbers, mostly logarithms, none beyond 4.

use crate::fleet::Fleet;
use crate::flow::{Option_, Prospect, crowd};

/// Version of what a row means. An artifact for another one is refused.
pub const SCHEMA: u32 = 2;
/// Numbers in a row.
pub const COUNT: usize = NAMES.len();
/// Bound of each number, either way.
const MOST: f64 = 4.0;
/// Unit of times.
const LONG_S: f64 = 1000.0;

/// Their names, in the order of a row. docs/design/learned.md says what each one is, with its unit.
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

/// Rows of all configurations, job by job, and how many each job has.
pub fn rows(fleet: &Fleet<'_>, now_ms: u64, prospects: &[Prospect]) -> (Vec<f32>, Vec<usize>) {
    let crowd = crowd(fleet).max(1e-3).ln();
    let count: usize = prospects.iter().map(|job| job.options.len()).sum();
    let mut rows = Vec::with_capacity(count * COUNT);
    for prospect in prospects {
        let thriftiest = prospect.options.iter().map(thrift).fold(0.0, f64::max);
        let job = &fleet.jobs[prospect.job];
        let age_s = now_ms.saturating_sub(job.job.submitted_ms) as f64 / 1000.0;
        let restarts = job.insight.map_or(0, |insight| insight.restarts);
        // What the job has stands first.
        let now = prospect.options.first().filter(|first| first.keeps);
        let all = Common {
            left: (prospect.left_s / LONG_S).max(1e-9).ln(),
            now: now.map(|now| now.speed.max(1e-9).ln()),
            age: (age_s / LONG_S).ln_1p(),
            restarts: f64::from(restarts).ln_1p(),
            thriftiest,
            crowd,
        };
        for option in &prospect.options {
            let row = row(fleet, prospect, option, &all);
            rows.extend(row.map(|value| value.clamp(-MOST, MOST) as f32));
        }
    }
    (
        rows,
        prospects.iter().map(|job| job.options.len()).collect(),
    )
}

/// Speed for each GPU.
fn thrift(option: &Option_) -> f64 {
    option.speed / f64::from(option.gpus.max(1))
}

/// What all rows of a job have in common.
struct Common {
    left: f64,
    /// Logarithm of the speed that it has now.
    now: Option<f64>,
    age: f64,
    restarts: f64,
    thriftiest: f64,
    crowd: f64,
}

fn row(fleet: &Fleet<'_>, prospect: &Prospect, option: &Option_, all: &Common) -> [f64; COUNT] {
    let job = &fleet.jobs[prospect.job];
    let &Common { left, crowd, .. } = all;
    let flag = |holds: bool| f64::from(u8::from(holds));
    let speed = option.speed.max(1e-9).ln();
    let thrift = (thrift(option) / all.thriftiest).max(1e-9).ln();
    let begins = job.held.is_none();
    let rest_s = prospect.left_s / option.speed.max(1e-9);
    let toil = option.price_s / (option.price_s + rest_s).max(1e-9);
    let pace = if option.keeps { fleet.pace(job) } else { 1.0 };
    [
        speed,
        left,
        f64::from(option.gpus.max(1)).ln(),
        f64::from(option.gpus) / f64::from(fleet.kinds[option.kind].gpus().max(1)),
        thrift,
        flag(option.keeps),
        flag(begins),
        toil,
        all.now.map_or(0.0, |now| speed - now),
        prospect.log_sd,
        all.age,
        all.restarts,
        -pace.max(1e-9).ln(),
        crowd,
        crowd * speed,
        crowd * left,
        crowd * thrift,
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

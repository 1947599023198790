//! Behaviour of real jobs and users that traces do not record.

use std::sync::Arc;

use berth_scaling::random::ScalingRng;
use berth_world::workload_sim::{
    JobTruth, NO_CHECKPOINTS_LABEL, OWN_SCHEDULE_LABEL, SimSettings, TraceJob,
};
use clap::{Args, ValueEnum, value_parser};

/// The user whose jobs all claim to be short.
pub const MISSTATING_USER: &str = "misstating";
/// The runtime that misstated jobs claim.
const CLAIMED_MS: u64 = 60_000;

/// Mean number of consecutive jobs that are assigned to one user.
const BURST_JOBS: f64 = 8.0;
const USERS_RNG_STREAM: u64 = 15;

/// What becomes of a trace's time limits.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub enum TimeLimitMode {
    /// They are enforced.
    #[default]
    Enforced,
    /// They are only runtime estimates, like `expected`.
    Expected,
    /// They are dropped.
    None,
}

/// Shares of the recorded jobs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Args)]
pub struct JobBehaviourMix {
    /// Percentage of the trace's jobs that ignore checkpoint requests and save only on their own schedule.
    #[arg(long, value_name = "PERCENT", default_value_t = 0, value_parser = value_parser!(u64).range(0..=100))]
    pub own_schedule: u64,
    /// Percentage of the trace's jobs that cannot be requeued, so preemption cancels them.
    #[arg(long, value_name = "PERCENT", default_value_t = 0, value_parser = value_parser!(u64).range(0..=100))]
    pub no_requeue: u64,
    /// Percentage of the trace's jobs whose user games the policy, giving each job a new name and an expected runtime of one minute.
    #[arg(long, value_name = "PERCENT", default_value_t = 0, value_parser = value_parser!(u64).range(0..=100))]
    pub misstated: u64,
    /// Percentage of the trace's jobs that never save a checkpoint, whatever --checkpoint-every says.
    #[arg(long, value_name = "PERCENT", default_value_t = 0, value_parser = value_parser!(u64).range(0..=100))]
    pub no_checkpoints: u64,
    /// Percentage of the trace's jobs that allow spot nodes, besides those that the trace marks.
    #[arg(long, value_name = "PERCENT", default_value_t = 0, value_parser = value_parser!(u64).range(0..=100))]
    pub spot: u64,
    /// Deal the jobs out to this many users at random, in bursts of eight consecutive jobs on average.
    #[arg(long, value_name = "N", value_parser = value_parser!(u32).range(1..))]
    pub users: Option<u32>,
    /// What the trace's time limits mean.
    #[arg(long, value_enum, default_value_t)]
    pub time_limits: TimeLimitMode,
}

impl JobBehaviourMix {
    /// The mix used for training and checks. Its shares are assumptions, because no trace records them.
    pub const MIXED: Self = Self {
        own_schedule: 30,
        no_requeue: 10,
        misstated: 10,
        no_checkpoints: 0,
        spot: 0,
        users: None,
        time_limits: TimeLimitMode::Enforced,
    };

    /// Applies the behaviours to an evenly spread, deterministic selection of jobs.
    pub fn apply(self, config: &mut SimSettings) {
        // Avoid copying a shared trace if nothing would change.
        if self == Self::default() {
            return;
        }
        let jobs = &mut Arc::make_mut(&mut config.trace).jobs;
        if let Some(users) = self.users {
            assign_users(jobs, users);
        }
        for (index, job) in (0u64..).zip(jobs) {
            if !matches!(job.truth, JobTruth::Rigid(_)) {
                continue;
            }
            // Each stride is coprime to 100, so any 100 consecutive jobs take every percentile once. The strides and
            // offsets differ, so that the behaviours do not all select the same jobs.
            let checkpoint_percentile = index * 61 % 100;
            let requeue_percentile = (index * 43 + 50) % 100;
            let misstating_percentile = (index * 29 + 25) % 100;
            let spot_percentile = (index * 73 + 10) % 100;

            let spec = Arc::make_mut(&mut job.spec);
            spec.spot |= spot_percentile < self.spot;
            if checkpoint_percentile < self.own_schedule {
                spec.labels
                    .insert(OWN_SCHEDULE_LABEL.to_owned(), String::new());
            }
            // Select from the other end, so that the two shares overlap only if they must.
            if 99 - checkpoint_percentile < self.no_checkpoints {
                spec.labels
                    .insert(NO_CHECKPOINTS_LABEL.to_owned(), String::new());
            }
            if self.time_limits == TimeLimitMode::Expected && spec.expected_ms == 0 {
                spec.expected_ms = spec.time_limit_ms;
            }
            if self.time_limits != TimeLimitMode::Enforced {
                spec.time_limit_ms = 0;
                // A deadline needs a time limit.
                spec.finish_by_ms = 0;
            }
            if requeue_percentile < self.no_requeue {
                spec.restart.requeue = Some(false);
            }
            if misstating_percentile < self.misstated {
                MISSTATING_USER.clone_into(&mut spec.user);
                spec.name = unique_name(index);
                spec.expected_ms = CLAIMED_MS;
            }
        }
    }
}

/// Spells `index` in letters, because names that differ only in digits count as one job family.
fn unique_name(index: u64) -> String {
    let letter = |digit: u8| char::from(digit - b'0' + b'g');
    index.to_string().bytes().map(letter).collect()
}

/// Assigns bursts of jobs to random users. The seed is fixed, so that every run has the same workload.
fn assign_users(jobs: &mut [TraceJob], users: u32) {
    let mut rng = ScalingRng::new(0, USERS_RNG_STREAM);
    let mut user = 0;
    for job in jobs {
        if rng.uniform() < 1.0 / BURST_JOBS {
            user = rng.index(users as usize);
        }
        Arc::make_mut(&mut job.spec).user = format!("user{user}");
    }
}

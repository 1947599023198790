//! What real jobs and users do that traces do not record.

use std::sync::Arc;

use berth_scaling::random::Random;
use berth_world::workload_sim::{NO_CHECKPOINTS, OWN_SCHEDULE, Setting, TraceJob, Truth};
use clap::{Args, ValueEnum, value_parser};

/// The user whose jobs all claim to be short.
pub const MISSTATING_USER: &str = "misstating";
/// What they claim.
const CLAIMED_MS: u64 = 60_000;

/// Mean number of consecutive jobs that are dealt to one user.
const BURST_JOBS: f64 = 8.0;

/// What becomes of a trace's time limits.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub enum TimeLimits {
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
pub struct Habits {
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
    /// Deal the jobs out to this many users at random, in bursts of eight consecutive jobs on average.
    #[arg(long, value_name = "N", value_parser = value_parser!(u32).range(1..))]
    pub users: Option<u32>,
    /// What the trace's time limits mean.
    #[arg(long, value_enum, default_value_t)]
    pub time_limits: TimeLimits,
}

impl Habits {
    /// For training and for checks. These shares are assumed; no trace has them.
    pub const MIXED: Self = Self {
        own_schedule: 30,
        no_requeue: 10,
        misstated: 10,
        no_checkpoints: 0,
        users: None,
        time_limits: TimeLimits::Enforced,
    };

    /// Gives the jobs of a run these habits: spread evenly, and the same in every run.
    pub fn apply(self, setting: &mut Setting) {
        if self == Self::default() {
            return;
        }
        let jobs = &mut Arc::make_mut(&mut setting.trace).jobs;
        if let Some(users) = self.users {
            deal_to_users(jobs, users);
        }
        let jobs = (0u64..).zip(jobs);
        for (index, job) in jobs.filter(|(_, job)| matches!(job.truth, Truth::Rigid(_))) {
            let spec = Arc::make_mut(&mut job.spec);
            if index * 61 % 100 < self.own_schedule {
                spec.labels.insert(OWN_SCHEDULE.to_owned(), String::new());
            }
            // From the other end, so that the two shares overlap only if they must.
            if 99 - index * 61 % 100 < self.no_checkpoints {
                spec.labels.insert(NO_CHECKPOINTS.to_owned(), String::new());
            }
            if self.time_limits == TimeLimits::Expected && spec.expected_ms == 0 {
                spec.expected_ms = spec.time_limit_ms;
            }
            if self.time_limits != TimeLimits::Enforced {
                spec.time_limit_ms = 0;
            }
            if (index * 43 + 50) % 100 < self.no_requeue {
                spec.restart.requeue = Some(false);
            }
            if (index * 29 + 25) % 100 < self.misstated {
                MISSTATING_USER.clone_into(&mut spec.user);
                // In letters, since names that differ in their digits are one family.
                spec.name = index
                    .to_string()
                    .bytes()
                    .map(|digit| char::from(digit - b'0' + b'g'))
                    .collect();
                spec.expected_ms = CLAIMED_MS;
            }
        }
    }
}

fn deal_to_users(jobs: &mut [TraceJob], users: u32) {
    let (mut random, mut user) = (Random::new(0, 15), 0);
    for job in jobs {
        if random.share() < 1.0 / BURST_JOBS {
            user = random.index(users as usize);
        }
        Arc::make_mut(&mut job.spec).user = format!("user{user}");
    }
}

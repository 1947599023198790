//! What real jobs and users do that traces do not record.

use std::sync::Arc;

use berth_world::twin::{OWN_SCHEDULE, Setting, Truth};
use clap::{Args, value_parser};

/// The user whose jobs all claim to be short.
pub const MISSTATING_USER: &str = "misstating";
/// What they claim.
const CLAIMED_MS: u64 = 60_000;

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
}

impl Habits {
    /// For training and for checks. These shares are assumed; no trace has them.
    pub const MIXED: Self = Self {
        own_schedule: 30,
        no_requeue: 10,
        misstated: 10,
    };

    /// Gives the jobs of a run these habits: spread evenly, and the same in every run.
    pub fn apply(self, setting: &mut Setting) {
        if self == Self::default() {
            return;
        }
        let jobs = (0u64..).zip(&mut Arc::make_mut(&mut setting.trace).jobs);
        for (index, job) in jobs.filter(|(_, job)| matches!(job.truth, Truth::Rigid(_))) {
            let spec = Arc::make_mut(&mut job.spec);
            if index * 61 % 100 < self.own_schedule {
                spec.labels.insert(OWN_SCHEDULE.to_owned(), String::new());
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

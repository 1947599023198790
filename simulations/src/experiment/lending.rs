//! Recorded jobs that can grow, and how jobs get other GPUs.

use std::sync::Arc;

use berth_world::workload_sim::{Mechanism, Scaling, Setting, Truth};
use clap::{Args, ValueEnum};

/// Before a policy's name: idle GPUs are lent, as masters do it.
pub const LEND: &str = "lend+";

/// What jobs can do about their size.
#[derive(Clone, Copy, Debug, Default, PartialEq, Args)]
pub struct Resizing {
    /// How running jobs are resized.
    #[arg(long, value_enum, default_value = "cold")]
    pub changes: Changes,
    /// Percentage of the trace's jobs that can double their GPUs by borrowing, and then run 1.6 times as fast. Needs a policy such
    /// as `lend+fifo`.
    #[arg(long, value_name = "PERCENT", default_value_t = 0, value_parser = clap::value_parser!(u32).range(0..=100))]
    pub growing: u32,
}

/// See [`Mechanism`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub enum Changes {
    /// A cold restart, which costs as much as a start.
    #[default]
    Cold,
    /// A restart from standby processes that have already imported their libraries.
    Standby,
    /// In place: the remaining workers regroup without a restart.
    InPlace,
}

impl From<Changes> for Mechanism {
    fn from(changes: Changes) -> Self {
        match changes {
            Changes::Cold => Self::Cold,
            Changes::Standby => Self::Standby,
            Changes::InPlace => Self::InPlace,
        }
    }
}

impl Resizing {
    /// For a run under this policy.
    pub(crate) fn apply(self, setting: &mut Setting, policy: &str) {
        setting.mechanism = self.changes.into();
        setting.limits.lends = policy.starts_with(LEND);
        if !setting.limits.lends || self.growing == 0 {
            return;
        }
        setting.scaling = Scaling::Doubling;
        let jobs = Arc::make_mut(&mut setting.trace).jobs.iter_mut();
        // Spread evenly, and the same in every run.
        let chosen = (0u64..)
            .zip(jobs)
            .filter(|(index, _)| index * 37 % 100 < u64::from(self.growing));
        for (_, job) in chosen.filter(|(_, job)| matches!(job.truth, Truth::Rigid(_))) {
            let spec = Arc::make_mut(&mut job.spec);
            if let [group] = spec.groups.as_mut_slice()
                && group.resources.milligpu > 0
            {
                group.max_workers = group.max_workers.max(2 * group.min_workers);
                spec.borrow = Some(true);
            }
        }
    }
}

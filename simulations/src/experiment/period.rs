//! Options that select a period of a trace.

use std::sync::Arc;
use std::time::Duration;

use anyhow::ensure;
use clap::Args;

use super::PreparedWorkload;

/// The part of the trace to run.
#[derive(Clone, Copy, Debug, Args)]
pub struct TracePeriod {
    /// Leave out the jobs that arrive earlier than this.
    #[arg(long, value_name = "DURATION", default_value = "0s", value_parser = humantime::parse_duration)]
    pub from: Duration,
    /// Leave out the jobs that arrive at this time or later.
    #[arg(long, value_name = "DURATION", value_parser = humantime::parse_duration)]
    pub until: Option<Duration>,
}

impl TracePeriod {
    /// Keeps the period's jobs, with arrival times that count from its start.
    pub(crate) fn apply(self, workload: &mut PreparedWorkload) -> anyhow::Result<()> {
        let period = self.from..self.until.unwrap_or(Duration::MAX);
        let jobs = &mut Arc::make_mut(&mut workload.config.trace).jobs;
        jobs.retain(|job| period.contains(&Duration::from_millis(job.submit_ms)));
        ensure!(
            !jobs.is_empty(),
            "no job arrives between --from and --until; hint: both count from the start of the trace"
        );
        for job in jobs {
            job.submit_ms -= self.from.as_millis() as u64;
        }
        // These cover the whole trace.
        workload.recorded_waits = None;
        Ok(())
    }
}

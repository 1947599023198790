//! Validates users' requests to change a job's worker count.

use std::ops::RangeInclusive;

use berth_types::{ApiError, ErrorKind, JobId, JobSpec};

use super::errors::{no_such_job, not_found};
use super::leader::Leader;
use berth_state::apply::scale::{scaled_spec, workers_text};
use berth_state::command::Command;
use berth_state::{JobKind, resolve};

impl Leader<'_> {
    /// Builds the command, or fails if the cluster could never fit the job at that size.
    pub(super) fn scale_command(
        &self,
        job: JobId,
        group: Option<&str>,
        workers: RangeInclusive<u32>,
        user: &str,
    ) -> Result<Command, ApiError> {
        let Some(record) = self.state.job(job) else {
            return Err(if self.state.was_issued(job) {
                job_finished_error(job)
            } else {
                no_such_job(job)
            });
        };
        let spec = self.state.next_spec(record);
        let min_workers = *workers.start();
        let command = |group| Command::ScaleJob {
            job,
            group,
            min_workers,
            max_workers: *workers.end(),
            user: user.to_owned(),
        };
        if record.kind() == JobKind::Service {
            // For a service the range counts replicas. Their size stays the same, so there is no fit to check.
            return Ok(command(0));
        }

        let group = group_index(spec, group)?;
        let new_spec = scaled_spec(spec, group, workers.clone(), self.state.cluster_version)
            .map_err(|rejection| rejection.to_api())?;
        // A restart cannot use the nodes that have left its queue meanwhile.
        let new_spec = resolve::at_next_start(self.state, new_spec);
        self.grown_cluster()
            .check_fit(&new_spec)
            .map_err(|errors| ApiError::validation("JOB_NEVER_FITS", errors))?;
        // A job above a lowered limit may still shrink.
        let grows = min_workers > spec.groups[usize::from(group)].min_workers;
        if grows
            && self.state.teams.is_active()
            && let Some(error) = resolve::user_limit_error(self.state, &new_spec)
        {
            return Err(ApiError::validation("JOB_NEVER_FITS", vec![error]));
        }
        Ok(command(group))
    }
}

fn job_finished_error(job: JobId) -> ApiError {
    let message = format!("job {job} is over");
    let hint = "submit it again with a different number of workers";
    ApiError::new(ErrorKind::FailedPrecondition, "JOB_FINISHED", message, hint)
}

/// The index of the named group. A job with one group needs no name.
fn group_index(spec: &JobSpec, name: Option<&str>) -> Result<u16, ApiError> {
    let groups = spec.groups.iter();
    let names: Vec<&str> = groups.map(|group| group.name.as_str()).collect();
    let Some(name) = name else {
        if names.len() == 1 {
            return Ok(0);
        }
        let message = format!("the job has {} groups", names.len());
        let hint = format!("name one of {}", names.join(", "));
        let kind = ErrorKind::InvalidArgument;
        return Err(ApiError::new(kind, "GROUP_MISSING", message, hint));
    };
    for (index, group) in (0u16..).zip(&spec.groups) {
        if group.name == name {
            return Ok(index);
        }
    }
    let message = format!("the job has no group `{name}`");
    let hint = format!("it has {}", names.join(", "));
    Err(not_found("GROUP_NOT_FOUND", message, hint))
}

pub(super) fn done_text(job: JobId, workers: &RangeInclusive<u32>) -> String {
    let workers = workers_text(workers);
    format!(
        "job {job} is set to {workers}; a running job is resized once resources are free. If it restarts for that and uses a per-worker batch size, its global batch size changes"
    )
}

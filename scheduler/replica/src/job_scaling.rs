//! Users' orders to run a job with another number of workers.

use std::ops::RangeInclusive;

use berth_types::{ApiError, ErrorKind, JobId, JobSpec};

use super::errors::{no_such_job, not_found};
use super::leader::Leader;
use berth_state::apply::scale::{scaled, workers_text};
use berth_state::command::Command;
use berth_state::{query, resolve};

impl Leader<'_> {
    /// The command for an order, if the cluster could ever hold the job so.
    pub(super) fn scaling(
        &self,
        job: JobId,
        group: Option<&str>,
        workers: RangeInclusive<u32>,
        user: &str,
    ) -> Result<Command, ApiError> {
        let exists = self.state.was_issued(job);
        let Some(record) = self.state.job(job) else {
            return Err(match exists {
                true => finished(job),
                false => no_such_job(job),
            });
        };
        let (spec, (min_workers, max_workers)) =
            (self.state.next_spec(record), workers.clone().into_inner());
        let user = user.to_owned();
        if record.service.is_some() {
            return Ok(Command::ScaleJob {
                job,
                group: 0,
                min_workers,
                max_workers,
                user,
            });
        }
        let group = group_index(spec, group)?;
        let wanted = scaled(spec, group, workers.clone(), self.state.cluster_version)
            .map_err(|refused| refused.to_api())?;
        // A restart cannot use the nodes that have left its queue meanwhile.
        let wanted = resolve::at_next_start(self.state, wanted);
        query::can_ever_fit(&self.with_full_pools(), &wanted)
            .map_err(|faults| ApiError::faults("JOB_NEVER_FITS", faults))?;
        // A job above a lowered limit may still shrink.
        let grows = min_workers > spec.groups[usize::from(group)].min_workers;
        if grows
            && self.state.teams.is_active()
            && let Some(fault) = resolve::user_limit_fault(self.state, &wanted)
        {
            return Err(ApiError::faults("JOB_NEVER_FITS", vec![fault]));
        }
        Ok(Command::ScaleJob {
            job,
            group,
            min_workers,
            max_workers,
            user,
        })
    }
}

fn finished(job: JobId) -> ApiError {
    let what = format!("job {job} is over");
    let hint = "submit it again with another number of workers";
    ApiError::new(ErrorKind::FailedPrecondition, "JOB_FINISHED", what, hint)
}

fn group_index(spec: &JobSpec, name: Option<&str>) -> Result<u16, ApiError> {
    let names: Vec<&str> = spec.groups.iter().map(|g| g.name.as_str()).collect();
    let Some(name) = name else {
        return match names.len() {
            1 => Ok(0),
            several => {
                let what = format!("the job has {several} groups");
                let hint = format!("name one of {}", names.join(", "));
                let kind = ErrorKind::InvalidArgument;
                Err(ApiError::new(kind, "GROUP_MISSING", what, hint))
            }
        };
    };
    let found = (0u16..).zip(&names).find(|(_, known)| **known == name);
    found.map(|(index, _)| index).ok_or_else(|| {
        let what = format!("the job has no group `{name}`");
        not_found(
            "GROUP_NOT_FOUND",
            what,
            format!("it has {}", names.join(", ")),
        )
    })
}

pub(super) fn done_text(job: JobId, workers: &RangeInclusive<u32>) -> String {
    let workers = workers_text(workers);
    format!(
        "job {job} is set to {workers}; a running job is resized once resources are free. If it restarts for that and uses a per-worker batch size, its global batch size changes"
    )
}

//! Looks up the checkpoints from which a submitted job resumes. Clients name only jobs, so they cannot reach other
//! users' files.

use std::collections::BTreeSet;
use std::sync::Arc;

use berth_api::{Request, Response};
use berth_types::inheritance::{InheritedCheckpoint, MAX_SOURCES};
use berth_types::{ApiError, JobSpec, JobView, ValidationError};
use futures_util::future::join_all;

use crate::shared::MasterContext;

const LOOKUP_BATCH: usize = 64;

fn invalid(message: String, hint: &str) -> ApiError {
    ApiError::validation(
        "INVALID_JOB",
        vec![ValidationError::new(
            "spec.checkpoint.from_jobs",
            message,
            hint,
        )],
    )
}

pub(super) async fn resolve(shared: &MasterContext, spec: &mut JobSpec) -> Result<(), ApiError> {
    let Some(mut inherits) = spec.checkpoint.inherits.take().map(Arc::unwrap_or_clone) else {
        return Ok(());
    };
    let count = inherits.from_jobs.len();
    if count > MAX_SOURCES {
        let message = format!("{count} elements have checkpoints, and {MAX_SOURCES} are the limit");
        return Err(invalid(
            message,
            "requeue single elements, or use `berth requeue --fresh`",
        ));
    }
    // Older checkpoints are only a fallback, which a large array cannot afford.
    let max_per_job = MAX_SOURCES / count.max(1);
    let mut indices = BTreeSet::new();
    for jobs in inherits.from_jobs.chunks(LOOKUP_BATCH) {
        for response in join_all(
            jobs.iter()
                .map(|job| shared.call(Request::GetJob { job: *job })),
        )
        .await
        {
            let source = match response? {
                Response::Job(source) => source,
                other => return Err(super::response_error(other)),
            };
            let is_first = indices.insert(source.element.map(|element| element.index));
            if let Some((message, hint)) = mismatch(spec, &source, is_first) {
                return Err(invalid(format!("job {} {message}", source.id), hint));
            }
            inherits.checkpoints.extend(
                InheritedCheckpoint::from_job(&source)
                    .into_iter()
                    .take(max_per_job),
            );
        }
    }
    spec.checkpoint.inherits = Some(Arc::new(inherits));
    Ok(())
}

fn mismatch(
    spec: &JobSpec,
    source: &JobView,
    is_first: bool,
) -> Option<(&'static str, &'static str)> {
    let has_counterpart = match (&spec.array, source.element) {
        (Some(array), Some(element)) => array.indices.position(element.index).is_some(),
        (None, None) => spec.service.is_none(),
        (Some(_), None) | (None, Some(_)) => false,
    };
    if source.spec.user != spec.user {
        Some((
            "is another user's",
            "let its owner requeue it, or use `berth requeue --fresh`",
        ))
    } else if !source.state.is_final() {
        Some(("has not ended", "wait for its end, or cancel it"))
    } else if !has_counterpart || !is_first {
        Some((
            "has no counterpart in this job",
            "name one job for a plain job, and one element for each index of an array",
        ))
    } else {
        None
    }
}

//! Looks up the checkpoints that a submission goes on from. A client names only jobs, so it gets at no other user's files.

use std::collections::BTreeSet;
use std::sync::Arc;

use berth_api::{Request, Response};
use berth_types::inheritance::{Inherited, MAX_SOURCES};
use berth_types::{ApiError, Fault, JobSpec, JobView};
use futures_util::future::join_all;

use crate::shared::Shared;

/// Jobs that are looked up at a time.
const AT_ONCE: usize = 64;

fn invalid(what: String, hint: &str) -> ApiError {
    ApiError::faults(
        "INVALID_JOB",
        vec![Fault::new("spec.checkpoint.from_jobs", what, hint)],
    )
}

pub(super) async fn resolve(shared: &Shared, spec: &mut JobSpec) -> Result<(), ApiError> {
    let Some(mut inherits) = spec.checkpoint.inherits.take().map(Arc::unwrap_or_clone) else {
        return Ok(());
    };
    let count = inherits.from_jobs.len();
    if count > MAX_SOURCES {
        let what = format!("{count} elements have checkpoints, and {MAX_SOURCES} are the limit");
        return Err(invalid(
            what,
            "requeue single elements, or use `berth requeue --fresh`",
        ));
    }
    // Older ones are only a fallback, which a large array cannot afford.
    let each = MAX_SOURCES / count.max(1);
    let mut indices = BTreeSet::new();
    for jobs in inherits.from_jobs.chunks(AT_ONCE) {
        for answer in join_all(
            jobs.iter()
                .map(|job| shared.call(Request::GetJob { job: *job })),
        )
        .await
        {
            let source = match answer? {
                Response::Job(source) => source,
                other => return Err(super::refusal(other)),
            };
            let is_first = indices.insert(source.element.map(|element| element.index));
            if let Some((what, hint)) = mismatch(spec, &source, is_first) {
                return Err(invalid(format!("job {} {what}", source.id), hint));
            }
            inherits
                .checkpoints
                .extend(Inherited::of(&source).into_iter().take(each));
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
    let has_heir = match (&spec.array, source.element) {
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
    } else if !has_heir || !is_first {
        Some((
            "has no counterpart in this job",
            "name one job for a plain job, and one element for each index of an array",
        ))
    } else {
        None
    }
}

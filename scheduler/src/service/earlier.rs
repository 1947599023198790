//! Jobs that a workflow waits for and that were submitted before it: by id, as an element, or by name among its user's jobs.

use std::collections::BTreeMap;

use berth_types::api::{MAX_PAGE, Request as Call, Response as Answer};
use berth_types::{ApiError, ErrorKind, JobFilter, JobId, JobView, Workflow};

use crate::shared::Shared;

/// Reason of the error for a name that means no job.
pub(super) const NOT_FOUND: &str = "DEPENDENCY_NOT_FOUND";

/// The job for each name that means one, and what is wrong with the first that does not.
pub(super) async fn find_all(
    shared: &Shared,
    workflow: &Workflow,
    names: BTreeMap<String, usize>,
) -> (BTreeMap<String, JobId>, Option<ApiError>) {
    let mut found = BTreeMap::new();
    for (name, asker) in names {
        match find(shared, &workflow.jobs[asker].spec.user, &name).await {
            Ok(job) => found.insert(name, job),
            Err(error) => return (found, Some(error)),
        };
    }
    (found, None)
}

async fn find(shared: &Shared, user: &str, name: &str) -> Result<JobId, ApiError> {
    if let Ok(id) = name.parse() {
        return Ok(JobId(id));
    }
    let element = name.split_once('_').and_then(|(array, index)| {
        let index = index.trim_matches(['[', ']']);
        Some((JobId(array.parse().ok()?), index.parse().ok()?))
    });
    match element {
        Some((array, index)) => find_element(shared, array, index).await,
        None => find_named(shared, user, name).await,
    }
}

async fn find_element(shared: &Shared, array: JobId, index: u32) -> Result<JobId, ApiError> {
    let job = match shared.call(Call::GetJob { job: array }).await? {
        Answer::Job(job) => job,
        Answer::Error(error) => return Err(error),
        _ => return Err(not_found(format!("job {array} does not exist"), "")),
    };
    let Some(elements) = &job.spec.array else {
        let hint = format!("write `{array}`");
        return Err(not_found(format!("job {array} is no array"), hint));
    };
    let position = elements.indices.position(index).ok_or_else(|| {
        let hint = format!("its elements are {}", elements.indices);
        not_found(format!("array {array} has no element {index}"), hint)
    })?;
    Ok(JobId(array.0 + 1 + u64::from(position)))
}

/// The one of that name that is not over, or else the one that ended last. Lists have them in this order.
async fn find_named(shared: &Shared, user: &str, name: &str) -> Result<JobId, ApiError> {
    let mut filter = JobFilter {
        user: Some(user.to_owned()),
        name_prefix: Some(name.to_owned()),
        finished: true,
        limit: MAX_PAGE,
        ..JobFilter::default()
    };
    let (mut open, mut similar) = (Vec::new(), None);
    loop {
        let (jobs, next) = match shared.call(Call::ListJobs(filter.clone())).await? {
            Answer::Jobs { jobs, next } => (jobs, next),
            Answer::Error(error) => return Err(error),
            _ => break,
        };
        let reached_history = jobs.iter().any(|job| job.state.is_final());
        for job in jobs {
            match (job.spec.name == name, job.state.is_final()) {
                (true, true) if open.is_empty() => return Ok(job.id),
                (true, false) => open.push(job.id),
                _ => _ = similar.get_or_insert(job),
            }
        }
        filter.page_token = next;
        if next.is_none() || (reached_history && !open.is_empty()) {
            break;
        }
    }
    only_one(&open, user, name, similar)
}

fn only_one(
    open: &[JobId],
    user: &str,
    name: &str,
    similar: Option<JobView>,
) -> Result<JobId, ApiError> {
    let name = name.escape_debug();
    match open {
        [only] => Ok(*only),
        [] => Err(not_found(
            format!("`after` names `{name}`, and {user} has no job of that name"),
            match similar {
                Some(job) => format!("job {} is called `{}`", job.id, job.spec.name),
                None => "`berth jobs --all` lists them; give the id of somebody else's".into(),
            },
        )),
        [newest, older, ..] => Err(not_found(
            format!(
                "`after` names `{name}`, which means several jobs, such as {older} and {newest}"
            ),
            "give the id of one",
        )),
    }
}

fn not_found(message: String, hint: impl Into<String>) -> ApiError {
    ApiError::new(ErrorKind::NotFound, NOT_FOUND, message, hint)
}

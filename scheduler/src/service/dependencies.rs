//! Jobs that a workflow waits for and that were submitted before it: by id, as an element, or by name among its user's jobs.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};

use berth_api::{Request as Call, Response as Answer};
use berth_types::{ApiError, ErrorKind, JobFilter, JobId, JobView, MAX_PAGE};

use crate::shared::Shared;

/// Reason of the error for a name that means no job.
pub(super) const NOT_FOUND: &str = "DEPENDENCY_NOT_FOUND";

/// What a name may mean among the user's jobs.
#[derive(Default)]
struct Named {
    /// Those that are not over, newest first.
    open: Vec<JobId>,
    ended_last: Option<JobId>,
    /// Those that run a part of an array again, with that array.
    parts: BTreeMap<JobId, JobId>,
}

/// The job for each name that means one, and what is wrong with the first that does not.
pub(super) async fn find_all(
    shared: &Shared,
    user: &str,
    names: BTreeSet<String>,
) -> (BTreeMap<String, JobId>, Option<ApiError>) {
    let mut found = BTreeMap::new();
    let missed = find_each(shared, user, names, &mut found).await.err();
    (found, missed)
}

async fn find_each(
    shared: &Shared,
    user: &str,
    names: BTreeSet<String>,
    found: &mut BTreeMap<String, JobId>,
) -> Result<(), ApiError> {
    let (mut arrays, mut named) = (BTreeMap::new(), BTreeMap::new());
    for name in names {
        if let Ok(id) = name.parse() {
            found.insert(name, JobId(id));
        } else if let Some((array, index)) = element(&name) {
            let job = match arrays.entry(array) {
                Entry::Occupied(known) => known.into_mut(),
                Entry::Vacant(new) => new.insert(job(shared, array).await?),
            };
            found.insert(name, find_element(job, index)?);
        } else {
            named.insert(name, Named::default());
        }
    }
    let other = list(shared, user, &mut named).await?;
    for (name, jobs) in named {
        let similar = other
            .as_ref()
            .filter(|job| job.spec.name.starts_with(&name));
        let job = only_one(&jobs, user, &name, similar)?;
        found.insert(name, job);
    }
    Ok(())
}

fn element(name: &str) -> Option<(JobId, u32)> {
    let (array, index) = name.split_once('_')?;
    let index = index.trim_matches(['[', ']']);
    Some((JobId(array.parse().ok()?), index.parse().ok()?))
}

async fn job(shared: &Shared, job: JobId) -> Result<Box<JobView>, ApiError> {
    match shared.call(Call::GetJob { job }).await? {
        Answer::Job(job) => Ok(job),
        Answer::Error(error) => Err(error),
        _ => Err(not_found(format!("job {job} does not exist"), "")),
    }
}

fn find_element(job: &JobView, index: u32) -> Result<JobId, ApiError> {
    let array = job.id;
    let Some(elements) = &job.spec.array else {
        let hint = format!("write `{array}`");
        return Err(not_found(format!("job {array} is not an array"), hint));
    };
    let position = elements.indices.position(index).ok_or_else(|| {
        let hint = format!("its elements are {}", elements.indices);
        not_found(format!("array {array} has no element {index}"), hint)
    })?;
    Ok(JobId(array.0 + 1 + u64::from(position)))
}

/// Finds the jobs of all names in one pass over the user's: those that are not over, then the others, the last to end first.
/// Returns a job whose name only begins like them.
async fn list(
    shared: &Shared,
    user: &str,
    named: &mut BTreeMap<String, Named>,
) -> Result<Option<JobView>, ApiError> {
    let (Some(first), Some(last)) = (named.keys().next(), named.keys().next_back()) else {
        return Ok(None);
    };
    let common = first.chars().zip(last.chars()).take_while(|(a, b)| a == b);
    let mut filter = JobFilter {
        user: Some(user.to_owned()),
        name_prefix: Some(common.map(|(c, _)| c).collect()),
        finished: true,
        limit: MAX_PAGE,
        ..JobFilter::default()
    };
    let mut other = None;
    loop {
        let (jobs, next) = match shared.call(Call::ListJobs(filter.clone())).await? {
            Answer::Jobs { jobs, next } => (jobs, next),
            Answer::Error(error) => return Err(error),
            _ => return Ok(other),
        };
        let reached_history = jobs.iter().any(|job| job.state.is_final());
        for job in jobs {
            if let (Some(own), Some(array)) = (named.get_mut(&job.spec.name), &job.spec.array) {
                let whole = array.whole(job.id);
                (own.parts).extend((array.len() < whole.count).then_some((job.id, whole.id)));
            }
            match named.get_mut(&job.spec.name) {
                Some(own) if job.state.is_final() => _ = own.ended_last.get_or_insert(job.id),
                Some(own) => own.open.push(job.id),
                None => _ = other.get_or_insert(job),
            }
        }
        let is_found = |own: &Named| !own.open.is_empty() || own.ended_last.is_some();
        if next.is_none() || (reached_history && named.values().all(is_found)) {
            return Ok(other);
        }
        filter.page_token = next;
    }
}

/// The one that is not over, or else the one that ended last.
fn only_one(
    jobs: &Named,
    user: &str,
    name: &str,
    similar: Option<&JobView>,
) -> Result<JobId, ApiError> {
    let name = name.escape_debug();
    let ended = jobs.ended_last.as_slice();
    match if jobs.open.is_empty() {
        ended
    } else {
        &jobs.open
    } {
        [only] => match jobs.parts.get(only) {
            None => Ok(*only),
            Some(whole) => Err(not_found(
                format!(
                    "`after` names `{name}`, whose newest run {only} has only a part of array {whole}"
                ),
                format!("if all other elements have completed, write `{only}`"),
            )),
        },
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

//! Which job a text means: an id, the start of one, a name, or an element of an array.

use std::collections::BTreeSet;

use berth_types::{ErrorKind, Indices, JobFilter, JobId, JobView, MAX_PAGE};
use futures_util::future::BoxFuture;

use crate::client::Client;
use crate::error::Error;

/// How many candidates are named when an id is ambiguous, and how many are looked at for the one whose name is exactly that.
const CANDIDATES: usize = 8;
const LOOKED_AT: u32 = 200;

/// The array and the elements that `7_3` or `7_[3-9]` means.
pub fn elements(text: &str) -> Option<(JobId, Indices)> {
    let (array, indices) = text.split_once('_')?;
    let indices = indices
        .strip_prefix('[')
        .map_or(Some(indices), |rest| rest.strip_suffix(']'))?;
    Some((JobId(array.parse().ok()?), indices.parse().ok()?))
}

/// One element of an array.
async fn find_element(client: &Client, array: JobId, index: u32) -> Result<JobView, Error> {
    let job = client.job(array).await?;
    let Some(spec) = &job.spec.array else {
        return Err(Error::NotFound {
            what: format!("job {array} is not an array"),
            hint: format!("`berth job {array}` shows it"),
        });
    };
    let Some(position) = spec.indices.position(index) else {
        return Err(Error::NotFound {
            what: format!("array {array} has no element {index}"),
            hint: format!("its elements are {}", spec.indices),
        });
    };
    let was_a_job = job
        .array
        .as_ref()
        .is_some_and(|array| position < array.jobs);
    let never_started = || Error::NotFound {
        what: format!("element {index} of array {array} was cancelled before it started"),
        hint: format!(
            "`berth job {array}` shows the array; after its end, `berth requeue {array}` runs what did not complete"
        ),
    };
    if job.state.is_final() && !was_a_job {
        return Err(never_started());
    }
    match client.job(JobId(array.0 + 1 + u64::from(position))).await {
        Err(Error::Api(error)) if error.reason == "NEVER_STARTED" => Err(never_started()),
        found => found,
    }
}

/// The id that a text means; what is a number is not looked up.
pub async fn id_of(client: &Client, text: &str) -> Result<JobId, Error> {
    match text.parse::<u64>() {
        Ok(number) => Ok(JobId(number)),
        Err(_) => Ok(find(client, text).await?.id),
    }
}

/// True for the job of another, of which the masters show only an outline.
pub fn is_hidden(job: &JobView) -> bool {
    job.spec.launcher.is_none()
        && !job.spec.has_roles()
        && job.spec.groups.iter().all(|group| group.command.is_empty())
}

/// The job that an id, the start of one, or a name means.
pub fn find<'a>(client: &'a Client, text: &'a str) -> BoxFuture<'a, Result<JobView, Error>> {
    Box::pin(async move {
        if let Some((array, indices)) = elements(text)
            && let (Some(index), 1) = (indices.at(0), indices.len())
        {
            return find_element(client, array, index).await;
        }
        let number = text.parse::<u64>().ok();
        if let Some(number) = number {
            match client.job(JobId(number)).await {
                Err(error) if error.is_refusal(ErrorKind::NotFound) => {}
                other => return other,
            }
        }
        let list = |id_prefix, name_prefix| async move {
            let filter = JobFilter {
                id_prefix,
                name_prefix,
                finished: true,
                limit: LOOKED_AT,
                ..JobFilter::default()
            };
            client.list(&filter).await
        };
        let (mut jobs, more) = list(None, Some(text.to_owned())).await?;
        let mut more = more.is_some();
        // A number may be a name, too, and a whole name is worth more than the start of an id.
        if number.is_some() && !jobs.iter().any(|job| job.spec.name == text) {
            let (by_id, more_by_id) = list(Some(text.to_owned()), None).await?;
            jobs.retain(|job| by_id.iter().all(|other| other.id != job.id));
            jobs.splice(0..0, by_id);
            more |= more_by_id.is_some();
        }
        choose(text, jobs, more)
    })
}

/// Of one service, whose every update is another job. What is over counts only if nothing else is there.
fn newest_version(jobs: &[JobView]) -> Option<JobId> {
    let are_over = jobs.iter().all(|job| job.state.is_final());
    let mut all = jobs.iter().filter(|job| are_over || !job.state.is_final());
    let newest = all.clone().max_by_key(|job| job.id)?;
    let name = berth_types::ServiceName::of(&newest.spec);
    all.all(|job| job.service.is_some() && berth_types::ServiceName::of(&job.spec) == name)
        .then_some(newest.id)
}

/// The only candidate; or the only one whose name is exactly `text`.
fn choose(text: &str, mut jobs: Vec<JobView>, more: bool) -> Result<JobView, Error> {
    if jobs.iter().any(|j| j.spec.name == text) {
        jobs.retain(|j| j.spec.name == text);
    }
    if let Some(newest) = newest_version(&jobs) {
        jobs.retain(|job| job.id == newest);
    }
    match jobs.len() {
        0 => Err(Error::NotFound {
            what: format!("there is no job `{text}`"),
            hint: "`berth jobs --all` lists all of them".into(),
        }),
        1 => Ok(jobs.remove(0)),
        several => {
            let named = jobs.iter().take(CANDIDATES);
            let names: Vec<String> = named
                .map(|j| {
                    format!(
                        "{} ({})",
                        j.id,
                        j.spec.name.replace(char::is_control, "\u{fffd}")
                    )
                })
                .collect();
            let more = more || several > CANDIDATES;
            let and_more = if more { ", …" } else { "" };
            Err(Error::NotFound {
                what: format!(
                    "`{text}` matches several jobs: {}{and_more}",
                    names.join(", ")
                ),
                hint: "give the whole id".into(),
            })
        }
    }
}

/// The teams whose jobs are wanted; all jobs by default. Masters have no such filter, so the client applies it.
#[derive(Debug, Default)]
pub struct Teams(Option<BTreeSet<String>>);

impl Teams {
    /// A team and the teams below it.
    pub async fn below(client: &Client, name: &str) -> Result<Self, Error> {
        let (config, _) = client.config().await?;
        if !config.teams.contains_key(name) {
            return Err(Error::NotFound {
                what: format!("there is no team `{name}`"),
                hint: "`berth teams` lists them".into(),
            });
        }
        let is_below = |team: &&String| config.lineage(team).any(|(above, _)| above == name);
        Ok(Self(Some(
            config.teams.keys().filter(is_below).cloned().collect(),
        )))
    }

    /// True if no job is left out.
    pub fn are_all(&self) -> bool {
        self.0.is_none()
    }

    fn have(&self, job: &JobView) -> bool {
        let team = job.spec.booked(|booking| &booking.account);
        self.0.as_ref().is_none_or(|names| names.contains(team))
    }

    /// As [`Client::list`], but a page before the last may be short or empty.
    pub async fn list(
        &self,
        client: &Client,
        filter: &JobFilter,
    ) -> Result<(Vec<JobView>, Option<u64>), Error> {
        if self.are_all() {
            return client.list(filter).await;
        }
        let mut scan = JobFilter {
            limit: MAX_PAGE,
            ..filter.clone()
        };
        loop {
            let (mut jobs, next) = client.list(&scan).await?;
            let mut wanted = (0..scan.limit).zip(&jobs).filter(|(_, job)| self.have(job));
            let Some((surplus_at, _)) = wanted.nth(filter.limit.max(1) as usize) else {
                jobs.retain(|job| self.have(job));
                return Ok((jobs, next));
            };
            // Only a master can make the token that continues at this job.
            scan.limit = surplus_at;
        }
    }
}

/// As many jobs as the filter's limit says, over several pages if need be.
pub async fn page(
    client: &Client,
    filter: &JobFilter,
) -> Result<(Vec<JobView>, Option<u64>), Error> {
    page_of(client, filter, &Teams::default()).await
}

/// As [`page`], of the jobs of these teams.
pub async fn page_of(
    client: &Client,
    filter: &JobFilter,
    teams: &Teams,
) -> Result<(Vec<JobView>, Option<u64>), Error> {
    let mut filter = filter.clone();
    let mut left = filter.limit;
    let (mut all, is_from_start) = (Vec::new(), filter.page_token.is_none());
    let next = loop {
        filter.limit = left.clamp(1, MAX_PAGE);
        let (jobs, next) = teams.list(client, &filter).await?;
        left = left.saturating_sub(u32::try_from(jobs.len()).unwrap_or(u32::MAX));
        all.extend(jobs);
        if left == 0 || next.is_none() {
            break next;
        }
        filter.page_token = next;
    };
    if filter.in_turn && filter.page_token.is_some() {
        // The order of the queue changes between two pages, so jobs come twice or not at all. The order of ids stays.
        let mut seen = BTreeSet::new();
        all.retain(|job| seen.insert(job.id));
        if is_from_start && next.is_none() {
            (filter.in_turn, filter.finished, filter.page_token) = (false, false, None);
            filter.limit = MAX_PAGE;
            let by_id = client.list_all(&filter, false).await?.jobs.into_iter();
            let by_id = by_id.filter(|job| teams.have(job));
            all.extend(by_id.filter(|job| seen.insert(job.id)).take(left as usize));
        }
    }
    Ok((all, next))
}

#[cfg(test)]
pub(crate) mod tests {
    use std::sync::Arc;

    use berth_types::{JobSpec, JobState};

    use super::*;

    pub(crate) fn job(id: u64, name: &str) -> JobView {
        let spec = JobSpec {
            name: name.into(),
            ..JobSpec::default()
        };
        JobView {
            state: JobState::Completed,
            ..JobView::new(JobId(id), Arc::new(spec))
        }
    }

    #[test]
    fn a_unique_start_is_enough_and_an_ambiguous_one_names_the_candidates() {
        assert_eq!(
            choose("4", vec![job(42, "a")], false).unwrap().id,
            JobId(42)
        );
        let exact = choose("digits", vec![job(7, "digits-2"), job(8, "digits")], false);
        assert_eq!(exact.unwrap().id, JobId(8));
        // A number is a name, too.
        let year = choose("2024", vec![job(20_241, "a"), job(7, "2024")], false);
        assert_eq!(year.unwrap().id, JobId(7));
        let several = choose("4", vec![job(42, "a"), job(43, "b")], true).unwrap_err();
        assert_eq!(
            several.to_string(),
            "`4` matches several jobs: 42 (a), 43 (b), …"
        );
        assert!(matches!(several, Error::NotFound { .. }));
        let none = choose("9", Vec::new(), false).unwrap_err();
        assert!(none.to_string().contains("no job `9`"));
    }
}

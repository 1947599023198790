//! What the page shows: mostly the JSON of the command line.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use berth_client::lookup::{find, is_hidden, page as job_page};
use berth_client::{Client, root_cause};
use berth_job::json::{full, summary};
use berth_proto::v1::Role;
use berth_types::{JobFilter, JobId, JobState, JobView, MAX_PAGE};
use futures_util::future::try_join_all;
use serde_json::{Value, json};

use super::auth::Person;
use super::reply::{Asked, Refusal, job_id};
use super::{Page, history, nodes};
use crate::show::{Format, Screen, cluster, ledger, metrics, policy, queue, team};

pub(super) const JSON: &Screen = &Screen {
    format: Format::Json,
    heading: false,
    colour: false,
};
/// Rows of a list, and curves over each other.
const MOST: (u32, usize) = (30, 24);

pub(super) async fn answer(
    page: &Page,
    person: &Person,
    words: &[&str],
    asked: &Asked,
) -> Result<Value, Refusal> {
    let client = &*person.client;
    Ok(match words {
        ["session"] => {
            let role = match person.role {
                Role::Admin => "admin",
                Role::Submitter => "submitter",
                _ => "viewer",
            };
            json!({ "name": person.name, "role": role })
        }
        ["jobs"] => jobs(client, asked).await?,
        ["find"] => summary(&find(client, asked.text("text").unwrap_or_default()).await?),
        ["jobs", id] => job(client, job_id(id)?).await?,
        ["jobs", id, "cause"] => {
            let found = root_cause::of(client, &client.job(job_id(id)?).await?, None).await;
            json!(
                found.map(
                    |own| json!({ "attempt": own.epoch.0, "rank": own.rank, "lines": own.lines })
                )
            )
        }
        ["jobs", id, "explanation"] => {
            policy::explanation(JSON, &client.explain_policy(job_id(id)?).await?).value
        }
        ["curves"] => {
            let ids = asked
                .text("jobs")
                .into_iter()
                .flat_map(|ids| ids.split(','));
            let one = async |id: &str| {
                Ok::<_, Refusal>((
                    id.to_owned(),
                    metrics::value(&client.curves(job_id(id)?).await?),
                ))
            };
            Value::from_iter(try_join_all(Vec::from_iter(ids.take(MOST.1).map(one))).await?)
        }
        ["groups"] => groups(client, asked).await?,
        ["groups", id] => group(client, job_id(id)?).await?,
        ["services"] => client.services().await?.iter().map(summary).collect(),
        ["nodes"] => nodes::answer(page, asked).await?,
        ["queues"] => queue::list(JSON, &page.client.queues().await?).value,
        ["queues", "running"] => running_by_queue(&page.client).await?,
        ["teams"] => teams(&page.client).await?,
        ["teams", "usage"] => team_usage(&page.client, asked).await?,
        ["history"] => history::answer(page, asked).await?,
        ["report"] => {
            let hours: u32 = asked.number("hours")?.unwrap_or(24);
            ledger::report(
                JSON,
                &client.report(Duration::from_hours(hours.into())).await?,
            )
            .value
        }
        ["policy"] => {
            let view = client.policy().await?;
            let mut value = policy::rollout(JSON, &view).value;
            value["artifacts"] = policy::artifacts(JSON, &view).value["artifacts"].take();
            value
        }
        _ => return Err(Refusal::unknown()),
    })
}

async fn teams(client: &Client) -> Result<Value, Refusal> {
    let ((mut config, _), views) = tokio::try_join!(client.config(), client.teams())?;
    // The view does not show members, who are most of a large configuration.
    for team in config.teams.values_mut() {
        (team.members, team.overrides) = Default::default();
    }
    Ok(team::list(JSON, &config, &views, None).value)
}

async fn team_usage(client: &Client, asked: &Asked) -> Result<Value, Refusal> {
    let usage = client.team_usage(asked.number("from")?.unwrap_or(0), asked.number("until")?);
    let ((config, _), usage) = tokio::try_join!(client.config(), usage)?;
    Ok(team::usage(JSON, &config, &usage).value)
}

fn filter(asked: &Asked, states: &[JobState], limit: u32) -> JobFilter {
    JobFilter {
        states: states.to_vec(),
        user: asked.owned("user"),
        queue: asked.owned("queue"),
        name_prefix: asked.owned("name"),
        limit,
        ..JobFilter::default()
    }
}

async fn jobs(client: &Client, asked: &Asked) -> Result<Value, Refusal> {
    let states: &[JobState] = match asked.text("state") {
        Some("running") => &JobState::PLACED,
        Some("finished") => &JobState::OVER,
        Some("failed") => &[JobState::Failed, JobState::TimedOut],
        _ => &[JobState::Pending],
    };
    let filter = JobFilter {
        in_turn: states == [JobState::Pending],
        page_token: asked.number("page")?,
        ..filter(asked, states, MOST.0)
    };
    let (jobs, next) = client.list(&filter).await?;
    let jobs = Vec::from_iter(jobs.iter().map(summary));
    Ok(json!({ "jobs": jobs, "next": next.map(|token| token.to_string()) }))
}

/// The number of running jobs for each queue name that they were submitted with. Array elements and replicas count one each.
async fn running_by_queue(client: &Client) -> Result<Value, Refusal> {
    let filter = JobFilter {
        states: JobState::PLACED.to_vec(),
        elements: true,
        limit: MAX_PAGE,
        ..JobFilter::default()
    };
    let jobs = client.list_all(&filter, true).await?.jobs;
    let mut counts = BTreeMap::<&str, u64>::new();
    for job in jobs.iter().filter(|job| job.attempt.is_some()) {
        *counts.entry(&job.spec.queue).or_default() += 1;
    }
    Ok(json!(counts))
}

async fn job(client: &Client, id: JobId) -> Result<Value, Refusal> {
    let (job, over_time, held, why) = tokio::join!(
        client.job(id),
        client.curves(id),
        client.ledger(id),
        client.why(id)
    );
    let job = job?;
    let mut value = full(&job);
    value["hidden"] = is_hidden(&job).into();
    value["curves"] = metrics::value(&over_time?);
    // An element that has yet to become a job has none.
    value["ledger"] = held.map_or(Value::Null, |held| ledger::of_job(JSON, &held).value);
    value["why"] = cluster::why(&why?).value;
    Ok(value)
}

/// Arrays and workflows among the newest jobs.
async fn groups(client: &Client, asked: &Asked) -> Result<Value, Refusal> {
    let mut jobs = client.list(&filter(asked, &[], MAX_PAGE)).await?.0;
    jobs.extend(
        client
            .list(&filter(asked, &JobState::OVER, MAX_PAGE))
            .await?
            .0,
    );
    let mut seen = BTreeSet::new();
    let is_listed = |job: &&JobView| {
        let workflow = &job.spec.starts.workflow;
        job.array.is_some() | (!workflow.is_empty() && seen.insert(workflow.clone()))
    };
    Ok(jobs.iter().filter(is_listed).map(summary).collect())
}

/// The elements of an array, and the jobs of the workflow that it is in.
async fn group(client: &Client, id: JobId) -> Result<Value, Refusal> {
    let job = client.job(id).await?;
    let members = async |filter: JobFilter| {
        let (mut jobs, _) = job_page(
            client,
            &JobFilter {
                finished: true,
                ..filter
            },
        )
        .await?;
        jobs.sort_by_key(|job| job.id);
        let with_edges = |job: &JobView| {
            let mut value = summary(job);
            value["after"] = (job
                .spec
                .starts
                .after
                .iter()
                .map(|before| before.job.to_string()))
            .collect();
            value
        };
        Ok::<_, Refusal>(Vec::from_iter(jobs.iter().map(with_edges)))
    };
    let (mut elements, mut workflow) = (Vec::new(), Vec::new());
    // With the number that there is, a list need not search all the history for more.
    if let Some(array) = job.array.as_ref().filter(|array| array.jobs > 0) {
        let limit = array.jobs.min(MAX_PAGE);
        elements = members(JobFilter {
            array: Some(id),
            limit,
            ..JobFilter::default()
        })
        .await?;
    }
    if let Some(name) = Some(job.spec.starts.workflow.clone()).filter(|name| !name.is_empty()) {
        let (user, limit) = (Some(job.spec.user.clone()), MAX_PAGE);
        workflow = members(JobFilter {
            workflow: Some(name),
            user,
            limit,
            ..JobFilter::default()
        })
        .await?;
    }
    Ok(json!({ "job": summary(&job), "members": elements, "workflow": workflow }))
}

//! What people do on the page. Each is one call with their own rights.

use std::process::Stdio;

use axum::http::StatusCode;
use berth_client::change::{hold, release, requeue};
use berth_frontend::whatif::{WhatIf, simulator};
use berth_job::jobfile::duration_ms;
use berth_types::{GroupSpec, JobSpec, MILLI, PolicyChange, PolicyMode, Resources};
use serde_json::{Value, json};

use super::Page;
use super::auth::Person;
use super::reply::{Asked, Refusal, job_id};

/// Of a what-if's answer: those that change most.
const MOST_JOBS: usize = 50;

pub(super) async fn carry_out(
    page: &Page,
    person: &Person,
    words: &[&str],
    asked: &Asked,
) -> Result<Value, Refusal> {
    let (client, user) = (&*person.client, &*person.name);
    let change_policy = async |change| client.change_policy(&change, "in the web UI", user).await;
    let text = match words {
        ["jobs", id, "cancel"] => client.cancel(job_id(id)?, user).await?,
        ["jobs", id, "hold"] => client.change(job_id(id)?, hold(), user).await?,
        ["jobs", id, "release"] => client.change(job_id(id)?, release(), user).await?,
        ["jobs", id, "requeue"] => client.change(job_id(id)?, requeue(false), user).await?,
        ["jobs", id, "scale"] => {
            let least = asked
                .number("least")?
                .ok_or_else(|| Refusal::bad("the minimum is missing", "enter a number"))?;
            let workers = least..=asked.number("most")?.unwrap_or(least);
            client
                .scale(job_id(id)?, asked.text("group"), &workers, user)
                .await?
        }
        ["nodes", "drain"] => {
            let name = asked.text("name").unwrap_or_default();
            let reason = match asked.text("reason") {
                Some(reason) => format!("{reason} (by {user})"),
                None => format!("drained by {user}"),
            };
            client.drain(name, &reason, false).await?
        }
        ["nodes", "undrain"] => {
            client
                .undrain(asked.text("name").unwrap_or_default())
                .await?
        }
        ["policy", "promote"] => {
            change_policy(PolicyChange::Promote(
                asked.owned("artifact").unwrap_or_default(),
            ))
            .await?
        }
        ["policy", "rollback"] => change_policy(PolicyChange::RollBack).await?,
        ["policy", "shadow"] => change_policy(PolicyChange::Mode(PolicyMode::Shadow)).await?,
        ["policy", "live"] => change_policy(PolicyChange::Mode(PolicyMode::Live)).await?,
        ["what-if"] => return what_if(page, person, asked).await,
        ["shells", id] => page.shells.send(person, id, asked).await?,
        _ => return Err(Refusal::unknown()),
    };
    Ok(json!({ "text": text }))
}

fn another_job(person: &Person, asked: &Asked) -> Result<Option<JobSpec>, Refusal> {
    let Some(gpus) = asked.number::<u16>("gpus")? else {
        return Ok(None);
    };
    let (workers, default) = (asked.number("workers")?.unwrap_or(1), JobSpec::default());
    let wrong = |(what, hint)| Refusal::bad(format!("duration: {what}"), hint);
    Ok(Some(JobSpec {
        name: "the new job".to_owned(),
        user: person.name.clone(),
        queue: asked
            .owned("queue")
            .unwrap_or_else(|| default.queue.clone()),
        expected_ms: duration_ms(asked.text("duration").unwrap_or("1h")).map_err(wrong)?,
        groups: vec![GroupSpec {
            command: vec!["what-if".to_owned()],
            min_workers: workers,
            max_workers: workers,
            resources: Resources {
                milligpu: u32::from(gpus) * MILLI,
                ..Resources::default()
            },
            ..GroupSpec::default()
        }],
        ..default
    }))
}

async fn what_if(page: &Page, person: &Person, asked: &Asked) -> Result<Value, Refusal> {
    let busy = |_| {
        Refusal::new(
            StatusCode::TOO_MANY_REQUESTS,
            "another simulation is running",
            "try again in a moment",
        )
    };
    let _turn = page.simulations.try_acquire().map_err(busy)?;
    let like = asked.text("like").unwrap_or_default();
    let question = WhatIf {
        add_nodes: Vec::from_iter(
            asked
                .number::<u32>("add")?
                .map(|count| format!("{like}={count}")),
        ),
        drain: Vec::from_iter(asked.owned("drain")),
        policy: asked.owned("policy"),
        limit: MOST_JOBS as u32,
        ..WhatIf::default()
    };
    // A policy's options can name files and hosts of this machine.
    if question.policy.iter().any(|name| name.contains([':', '/'])) {
        return Err(Refusal::bad(
            "a policy with options cannot be tried here",
            "use `berth what-if`",
        ));
    }
    let jobs = Vec::from_iter(another_job(person, asked)?);
    let (mut command, _scratch) = simulator(Some(&person.client), &question, &jobs, "json").await?;
    let ended = command.stdin(Stdio::null()).output().await;
    let ended = ended.map_err(crate::failure::Failure::from)?;
    let said = String::from_utf8_lossy(&ended.stderr);
    let failed = |_| Refusal::bad(said.trim().trim_start_matches("error: "), "");
    let mut answer: Value = serde_json::from_slice(&ended.stdout).map_err(failed)?;
    if let Some(jobs) = answer["jobs"].as_array_mut() {
        jobs.sort_by_key(|job| !job["job"].is_null());
        jobs.truncate(MOST_JOBS);
    }
    Ok(answer)
}

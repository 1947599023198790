//! `berth policy train`: the trainer gets a backup, and the cluster what follows from its comparison.

use std::path::Path;
use std::process::{Command, Stdio};

use berth_frontend::backup;
use berth_types::Training;
use serde_json::json;

use crate::context::Context;
use crate::failure::{Failure, Outcome, exit};
use crate::process::find_program;
use crate::show::Format;

const TRAINER: &str = "berth-train";

pub(super) async fn run(context: &Context, candidate: Option<&Path>, dry_run: bool) -> Outcome {
    let (program, client) = (find_program(TRAINER)?, context.client()?);
    // Only its owner reads it: a backup holds the environment of every job.
    let scratch = tempfile::Builder::new()
        .prefix("berth-train-")
        .tempdir()
        .map_err(|e| Failure::file(std::env::temp_dir(), e))?;
    let history = scratch.path().join("history");
    backup::save(&client, &history).await?;
    let mut command = Command::new(&program);
    command
        .args(Training::ARGUMENTS)
        .arg("--trace")
        .arg(&history)
        .arg("--out")
        .arg(scratch.path());
    command.args(["--policy", &client.policy().await?.configured]);
    if let Some(file) = candidate {
        command.arg("--candidate").arg(file);
    }
    let is_for_people = matches!(context.global.output, Format::Table | Format::Wide);
    if !is_for_people {
        command.stdout(Stdio::null());
    }
    let status = tokio::task::spawn_blocking(move || command.status())
        .await
        .map_err(|e| Failure::local(format!("{TRAINER}: {e}"), "try again"))?;
    if !status.map_err(|e| Failure::file(&program, e))?.success() {
        return Ok(exit::FAILED);
    }
    let read =
        |name: &str| std::fs::read(scratch.path().join(name)).map_err(|e| Failure::file(name, e));
    let training: Training = serde_json::from_slice(&read(Training::FILE)?).map_err(|e| {
        Failure::local(
            format!("cannot parse the output of {TRAINER}: {e}"),
            "install the version of it that belongs to this berth",
        )
    })?;
    let mut text = "nothing was changed".to_owned();
    for change in training
        .changes(read(Training::CANDIDATE)?)
        .iter()
        .filter(|_| !dry_run)
    {
        text = client
            .change_policy(change, &training.summary, &context.user())
            .await?;
    }
    if let Some(replay) = training.replay.filter(|_| !dry_run)
        && let Err(error) = client.record_replay(replay).await
    {
        text += &format!("\nthe replay of the last week is not kept: {error}");
    }
    let value = json!({ "text": text, "replay": training.replay, "candidate": training.version, "wins": training.wins, "summary": training.summary });
    context.screen.say(&text, value, &training.version)?;
    Ok(0)
}

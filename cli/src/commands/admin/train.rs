//! `berth policy train`: runs the trainer on a backup, and applies the policy changes that its evaluation calls for.

use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Command, Stdio};

use berth_cli_shared::backup;
use berth_types::TrainingResult;
use serde_json::json;

use crate::context::CommandContext;
use crate::failure::{CliError, CliResult, exit};
use crate::process::find_binary;
use crate::show::OutputFormat;

const TRAINER: &str = "berth-train";

pub(super) async fn run(
    context: &CommandContext,
    candidate: Option<&Path>,
    dry_run: bool,
) -> CliResult {
    let program = find_binary(TRAINER)?;
    let client = context.client()?;
    // The directory must be private to its owner: a backup contains the environment of every job.
    let scratch = tempfile::Builder::new()
        .prefix("berth-train-")
        .permissions(Permissions::from_mode(0o700))
        .tempdir()
        .map_err(|e| CliError::file(std::env::temp_dir(), e))?;
    let history = scratch.path().join("history");
    backup::save(&client, &history).await?;
    let mut command = Command::new(&program);
    command
        .args(TrainingResult::ARGUMENTS)
        .arg("--trace")
        .arg(&history)
        .arg("--out")
        .arg(scratch.path());
    command.args(["--policy", &client.policy().await?.configured]);
    if let Some(file) = candidate {
        command.arg("--candidate").arg(file);
    }
    let is_human_readable = matches!(
        context.global.output,
        OutputFormat::Table | OutputFormat::Wide
    );
    if !is_human_readable {
        command.stdout(Stdio::null());
    }
    let status = tokio::task::spawn_blocking(move || command.status())
        .await
        .map_err(|e| CliError::local(format!("{TRAINER}: {e}"), "try again"))?;
    if !status.map_err(|e| CliError::file(&program, e))?.success() {
        return Ok(exit::FAILED);
    }
    let read =
        |name: &str| std::fs::read(scratch.path().join(name)).map_err(|e| CliError::file(name, e));
    let training: TrainingResult =
        serde_json::from_slice(&read(TrainingResult::FILE)?).map_err(|e| {
            CliError::local(
                format!("cannot parse the output of {TRAINER}: {e}"),
                "install the version of it that belongs to this berth",
            )
        })?;
    let mut text = "nothing was changed".to_owned();
    for change in training
        .changes(read(TrainingResult::CANDIDATE)?)
        .iter()
        .filter(|_| !dry_run)
    {
        text = client
            .change_policy(change, &training.summary, &context.user())
            .await?;
    }
    if let Some(replay) = training.replay
        && !dry_run
        && let Err(error) = client.record_replay(replay).await
    {
        text += &format!("\nthe replay of the last week is not kept: {error}");
    }
    let value = json!({ "text": text, "replay": training.replay, "candidate": training.version, "wins": training.wins, "summary": training.summary });
    context
        .printer
        .print_message(&text, value, &training.version)?;
    Ok(0)
}

//! `berth what-if`: the simulator answers from a snapshot of the cluster.

use berth_client::Client;
use berth_types::JobSpec;
use tempfile::TempDir;
use tokio::process::Command;

use super::backup;
use crate::args::WhatIf;
use crate::commands::jobs::read::read_file;
use crate::commands::nodes::node::names_in;
use crate::context::Context;
use crate::failure::{Failure, Outcome, exit};
use crate::local::process::find_program;
use crate::show::Format;

/// The simulator's program.
const SIMULATOR: &str = "berth-sim";

/// `berth what-if`: nothing of the cluster changes.
pub(crate) async fn ask(context: &Context, args: &WhatIf) -> Outcome {
    let output = match context.global.output {
        Format::Table | Format::Wide => "table",
        Format::Json => "json",
        Format::Yaml | Format::Name | Format::Csv => {
            return Err(Failure::usage(
                "what-if answers with a table or JSON",
                "use -o table or -o json",
            ));
        }
    };
    let client = args
        .backup
        .is_none()
        .then(|| context.client())
        .transpose()?;
    let jobs = args.submit.iter().map(|path| read_file(path, &[]));
    let jobs: Vec<JobSpec> = jobs.collect::<Result<_, _>>()?;
    let (mut command, _scratch) = simulator(client.as_ref(), args, &jobs, output).await?;
    let status = command.status().await;
    let code = status.map_err(|e| Failure::file(SIMULATOR, e))?.code();
    Ok(code
        .and_then(|c| u8::try_from(c).ok())
        .unwrap_or(exit::FAILED))
}

/// The simulator's command, and the directory with the files that it reads.
pub(crate) async fn simulator(
    client: Option<&Client>,
    args: &WhatIf,
    jobs: &[JobSpec],
    output: &str,
) -> Result<(Command, TempDir), Failure> {
    let program = find_program(SIMULATOR)?;
    // Only its owner reads it: a snapshot holds the environment of every job.
    let scratch = tempfile::Builder::new()
        .prefix("berth-what-if-")
        .tempdir()
        .map_err(|e| Failure::file(std::env::temp_dir(), e))?;
    let mut command = Command::new(&program);
    command.arg("what-if").args(["--output", output]);
    command.arg("--limit").arg(args.limit.to_string());
    let own = scratch.path().join("snapshot");
    command
        .arg("--snapshot")
        .arg(args.backup.as_ref().unwrap_or(&own));
    if let Some(client) = client {
        backup::save(client, &own).await?;
        let policy = client.policy().await?.configured;
        if !policy.is_empty() {
            command.args(["--current-policy", &policy]);
        }
    }
    for value in &args.add_nodes {
        command.arg(format!("--add-nodes={value}"));
    }
    for value in &args.replicas {
        command.args(["--replicas", value]);
    }
    for name in names_in(&args.drain)? {
        command.arg(format!("--drain={name}"));
    }
    let options = [
        ("--policy", &args.policy),
        ("--restart-cost", &args.restart_cost),
        ("--checkpoint-every", &args.checkpoint_every),
        ("--gpu-speeds", &args.gpu_speeds),
    ];
    for (name, value) in options {
        if let Some(value) = value {
            command.arg(format!("{name}={value}"));
        }
    }
    for (number, job) in jobs.iter().enumerate() {
        let file = scratch.path().join(format!("job-{number}.json"));
        let text = serde_json::to_vec(job).map_err(std::io::Error::other)?;
        std::fs::write(&file, text).map_err(|e| Failure::file(&file, e))?;
        command.arg("--submit-spec").arg(file);
    }
    command.kill_on_drop(true);
    Ok((command, scratch))
}

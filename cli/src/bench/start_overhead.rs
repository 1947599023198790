//! Measures how much a Unix account and a container image add to a task's start time.

use std::process::Command;

use serde_json::{Value, json};

use super::latency::submit_latency;
use super::target::BenchTarget;
use super::units::millis_text;
use crate::args::BenchRunArgs;
use crate::failure::CliError;
use crate::local::daemons::DaemonBinaries;
use crate::show::{CommandOutput, field_list};

/// Measures both overheads and appends them to `output`. `plain_us` is the first-line latency without an image.
pub(super) fn append_to(
    output: &mut CommandOutput,
    args: &BenchRunArgs,
    target: &BenchTarget,
    plain_us: u64,
) -> Result<(), CliError> {
    // The agent measures the account's cost directly, because it is smaller than the noise in first-line latency.
    let costs = agent_start_costs().unwrap_or_default();
    let overhead_ms =
        |key: &str| Some((costs[key].as_f64()? - costs["plain_us"].as_f64()?) / 1000.0);
    let account = overhead_ms("account_us");
    let devices = overhead_ms("account_and_devices_us");
    let hidden = devices
        .map(|ms| format!(", {ms:+.2} ms with 7 GPUs hidden"))
        .unwrap_or_default();
    let mut lines = vec![(
        "account",
        account.map_or(
            "not measured: that needs root and berth-agent".into(),
            |ms| format!("{ms:+.2} ms to start a process on this machine{hidden}"),
        ),
    )];
    output.json["account_adds_ms"] = json!(account);
    output.json["account_and_devices_add_ms"] = json!(devices);
    lines.push((
        "image",
        match &args.image {
            None => "not measured: name one with --image".into(),
            Some(image) => {
                let image = std::fs::canonicalize(image)
                    .map_or(image.clone(), |path| path.display().to_string());
                let image_us = submit_latency(args, target, &["--set", &format!("image={image}")])?
                    .value_at_quantile(0.5);
                output.json["image_adds_ms"] =
                    json!(image_us.saturating_sub(plain_us) as f64 / 1000.0);
                format!(
                    "+{} to the first line (p50), once the node has it",
                    millis_text(image_us.saturating_sub(plain_us))
                )
            }
        },
    ));
    output.text += &field_list(&lines);
    Ok(())
}

fn agent_start_costs() -> Option<Value> {
    let agent = DaemonBinaries::find()
        .ok()
        .filter(|_| rustix::process::geteuid().is_root())?
        .agent;
    serde_json::from_slice(&Command::new(agent).arg("start-cost").output().ok()?.stdout).ok()
}

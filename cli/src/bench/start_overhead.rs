//! What an account and an image add to the start of a task.

use std::process::Command;

use serde_json::{Value, json};

use super::latency::submission;
use super::target::Target;
use super::units::millis;
use crate::args::BenchRun;
use crate::failure::Failure;
use crate::local::daemons::Programs;
use crate::show::{View, facts};

/// Measures both, and adds them to what is printed. `plain_us` is the time to the first line without an image.
pub(super) fn add(
    view: &mut View,
    args: &BenchRun,
    target: &Target,
    plain_us: u64,
) -> Result<(), Failure> {
    // In the time to the first line, the noise is larger than what an account costs.
    let told = of_agent().unwrap_or_default();
    let added = |key: &str| Some((told[key].as_f64()? - told["plain_us"].as_f64()?) / 1000.0);
    let (account, devices) = (added("account_us"), added("account_and_devices_us"));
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
    view.value["account_adds_ms"] = json!(account);
    view.value["account_and_devices_add_ms"] = json!(devices);
    lines.push((
        "image",
        match &args.image {
            None => "not measured: name one with --image".into(),
            Some(image) => {
                let image = std::fs::canonicalize(image)
                    .map_or(image.clone(), |path| path.display().to_string());
                let image_us = submission(args, target, &["--set", &format!("image={image}")])?
                    .value_at_quantile(0.5);
                view.value["image_adds_ms"] =
                    json!(image_us.saturating_sub(plain_us) as f64 / 1000.0);
                format!(
                    "+{} to the first line (p50), once the node has it",
                    millis(image_us.saturating_sub(plain_us))
                )
            }
        },
    ));
    view.text += &facts(&lines);
    Ok(())
}

fn of_agent() -> Option<Value> {
    let agent = Programs::find()
        .ok()
        .filter(|_| rustix::process::geteuid().is_root())?
        .agent;
    serde_json::from_slice(&Command::new(agent).arg("start-cost").output().ok()?.stdout).ok()
}

//! `berth up --team`: the installed services as a cluster of one machine, which lasts.

use std::process::Command;
use std::time::{Duration, Instant};

use berth_client::Client;
use serde_json::json;

use crate::context::Context;
use crate::failure::{Failure, Outcome};
use crate::local::{cluster, gpus};

const UNITS: [&str; 2] = ["berth-scheduler.service", "berth-agent.service"];
/// Where the packaged master listens, and where `berth` looks unless it is told something else.
const ADDRESS: &str = "127.0.0.1:7600";

pub(super) async fn up(context: &Context, within: Duration) -> Outcome {
    if !rustix::process::geteuid().is_root() {
        let what = "--team runs everybody's jobs under their own accounts, which requires root";
        return Err(Failure::usage(what, "sudo berth up --team"));
    }
    let said = Command::new("systemctl")
        .args(["enable", "--now"])
        .args(UNITS)
        .output();
    let failure = match &said {
        Ok(said) if said.status.success() => None,
        Ok(said) => Some(String::from_utf8_lossy(&said.stderr).trim().to_owned()),
        Err(error) => Some(format!("systemctl: {error}")),
    };
    if let Some(why) = failure {
        let hint = "they need systemd, and the packages berth-scheduler and berth-agent: see docs/start/install.md";
        return Err(Failure::local(
            format!("the services cannot be started: {why}"),
            hint,
        ));
    }
    let (client, deadline) = (
        Client::new(vec![ADDRESS.to_owned()], within),
        Instant::now() + within,
    );
    let nodes = loop {
        let nodes = client.nodes().await?;
        if nodes.iter().any(cluster::is_there) {
            break nodes;
        } else if Instant::now() > deadline {
            let what = "the agent has not registered";
            return Err(Failure::local(
                what,
                "look into `journalctl -u berth-agent`",
            ));
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    };
    let sentence = format!(
        "a cluster with {} runs, also after a reboot\nevery account of this machine can use it; `berth doctor` checks it",
        gpus::told(&nodes)
    );
    let value = json!({ "addresses": [ADDRESS], "agents": nodes.len() });
    context.screen.say(&sentence, value, ADDRESS)?;
    Ok(0)
}

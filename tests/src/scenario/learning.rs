//! The whole loop: a history under `fifo`, a night's training, shadow, canary, live, a dead leader, and a candidate that would do harm.

use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::ensure;
use berth_policy::learned::{shipped, urgency};
use serde_json::Value;

use super::{Ground, Measured, SOON};
use crate::client::Client;
use crate::cluster::{Cluster, Plan};
use crate::config::{Settings, configure};
use crate::{learned_order, wait};

/// On one GPU the last job ends at the same time in any order, so chance cannot make a candidate lose by its slowest jobs.
const GPUS: u32 = 1;
/// Jobs of the history.
const HISTORY: usize = 80;
/// Restarted masters have a leader by then; without one, the training is skipped.
const ELECTED: Duration = Duration::from_secs(12);

pub(super) async fn run(ground: &Ground) -> anyhow::Result<Measured> {
    let settings = Settings {
        timeouts: vec![("trial", "1s")],
        ..Settings::default()
    };
    let plan = Plan {
        agents: 1,
        driver_gpus: Some(GPUS),
        settings,
        dir: ground.dir.clone(),
        ..Plan::default()
    };
    let mut cluster = Cluster::start(plan).await?;
    let result = play(&mut cluster).await;
    cluster.explain(result)
}

async fn play(cluster: &mut Cluster) -> anyhow::Result<Measured> {
    let (mut measured, client) = (Measured::default(), cluster.client()?);
    learned_order::give(&client, HISTORY).await?;
    train_in(cluster, ELECTED).await?;
    // At the lowest priority, it waits for whatever else the machine does.
    let (first, _) = wait::until("the leader has trained", 5 * SOON, async || {
        let told = steps(&client).await.map_err(|error| error.to_string())?;
        told.into_iter()
            .next()
            .ok_or("no event of the policy".to_owned())
    })
    .await?;
    ensure!(first.contains("goes to shadow"), "{first}");
    measured.say("the night's candidate", first);

    let began = Instant::now();
    while policy(cluster).await?["mode"] != "live" {
        ensure!(
            began.elapsed() < 2 * SOON,
            "it is not live: {:?}",
            steps(&client).await?
        );
        learned_order::give(&client, 10).await?;
    }
    let told = steps(&client).await?;
    ensure!(
        told.len() == 3 && told[1].contains("goes to canary"),
        "{told:?}"
    );
    measured.time("from shadow to live", began.elapsed());
    let shown = policy(cluster).await?;
    let (live, replay) = (shown["artifact"].clone(), &shown["replay"]);
    ensure!(
        replay["jobs"].as_u64() >= Some(40) && replay["simulated_fifo_s"].as_f64() > Some(0.0),
        "the night's replay of the last week is not shown: {replay}"
    );

    learned_order::noted().await;
    cluster.kill_master(client.leader().await?);
    learned_order::examine(cluster, &client, GPUS).await?;

    learned_order::give(&client, HISTORY / 2).await?;
    let verdict = try_harmful(cluster).await?;
    ensure!(verdict["wins"] == false, "{verdict}");
    measured.say(
        "the harmful candidate",
        verdict["summary"].as_str().unwrap_or_default(),
    );
    let (now, told) = (policy(cluster).await?, steps(&client).await?);
    ensure!(
        now["artifact"] == live && now["mode"] == "live" && now["candidate"].is_null(),
        "{now}"
    );
    ensure!(
        now["replay"]["jobs"].as_u64() > replay["jobs"].as_u64(),
        "`berth policy train` has left the replay as it was: {now}"
    );
    ensure!(told.last().is_some_and(|last| last.contains("harmful is dropped") && last.contains("it is worse")), "{told:?}");
    Ok(measured)
}

/// Adds the line to every master's file.
async fn train_in(cluster: &mut Cluster, time: Duration) -> anyhow::Result<()> {
    let ids = Vec::from_iter(cluster.masters.keys().copied());
    ids.iter().for_each(|id| cluster.kill_master(*id));
    let then = Command::new("date")
        .args(["-d", &format!("+{} seconds", time.as_secs() + 1), "+%T"])
        .output()?;
    let then = String::from_utf8(then.stdout)?;
    for id in ids {
        let file = &cluster.master(id)?.config;
        configure(file, &format!("train_at = {:?}", then.trim()))?;
        cluster.start_master(id)?;
    }
    cluster.ready().await
}

/// Weights under which long jobs go first.
async fn try_harmful(cluster: &Cluster) -> anyhow::Result<Value> {
    let mut artifact = shipped();
    artifact.card.version = "harmful".to_owned();
    for (_, weights) in artifact.order.tensors_mut() {
        weights.fill(0.0);
    }
    // `size` is -1, and `mean` at least -4. So the score rises from bound to bound over predictions of 1 to 30 s: after a short
    // history they are far above the true runtimes.
    for (weight, name) in artifact.order.linear.iter_mut().zip(urgency::NAMES) {
        *weight = match name {
            "mean" => 2.5,
            "size" => -8.0,
            _ => 0.0,
        };
    }
    let file = cluster.dir().join("harmful.safetensors");
    std::fs::write(&file, artifact.write())?;
    let file = file.display().to_string();
    let answer = cluster
        .berth(&["policy", "train", "--candidate", &file, "-o", "json"])
        .await?;
    Ok(serde_json::from_str(&answer.ok()?)?)
}

async fn policy(cluster: &Cluster) -> anyhow::Result<Value> {
    Ok(serde_json::from_str(
        &cluster.berth(&["policy", "-o", "json"]).await?.ok()?,
    )?)
}

/// What events say of trials and changes.
async fn steps(client: &Client) -> anyhow::Result<Vec<String>> {
    let events = client.events().await?.into_iter();
    let is_step = |kind: &str| ["policy.trial", "policy.dropped", "policy.changed"].contains(&kind);
    Ok(events
        .filter(|event| is_step(&event.kind))
        .map(|event| event.text)
        .collect())
}

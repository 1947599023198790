//! The learned policy end to end: history under `fifo`, nightly training, shadow, canary and live modes, a failover,
//! and the rejection of a harmful candidate.

use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use berth_placement::AgentNetwork;
use berth_placement::features::CONTEXT_NAMES;
use berth_placement::network::{HIDDEN_BIAS, OUTPUT_WEIGHT, SKIP_WEIGHT};
use berth_policy::learned::shipped;
use berth_proto::v1::JobState;
use serde_json::Value;

use super::support::{berth_json, poll};
use super::{ScenarioMetrics, ScenarioOptions, ScenarioResult, TIMEOUT};
use crate::client::TestClient;
use crate::cluster::{ClusterOptions, TestCluster};
use crate::config::{MasterSettings, configure};
use crate::learned_order;
use crate::spec::{self, JobSpecExt};

/// On one GPU the last job ends at the same time in any order, so chance cannot make a candidate lose by its slowest
/// jobs.
const GPUS: u32 = 1;
const HISTORY_JOBS: usize = 80;
const MIN_REPLAYED_JOBS: u64 = HISTORY_JOBS as u64 / 2;
/// With their short jobs, these must not exceed 64, because no job yields in a longer queue.
const GANGS: usize = 12;
const SHORT_JOBS_PER_GANG: usize = 4;
/// Time for restarted masters to elect a leader. Without a leader, training is skipped.
const ELECTION_WAIT: Duration = Duration::from_secs(12);

pub(super) fn cluster_options() -> ClusterOptions {
    let settings = MasterSettings {
        // The minimum time that a candidate spends in shadow mode, and again as a canary.
        timeouts: vec![("trial", "1s")],
        ..MasterSettings::default()
    };
    ClusterOptions {
        agents: 1,
        nvml_gpus: Some(GPUS),
        settings,
        ..ClusterOptions::default()
    }
}

pub(super) async fn run(cluster: &mut TestCluster, _: &ScenarioOptions) -> ScenarioResult {
    let mut metrics = ScenarioMetrics::default();
    let client = cluster.client()?;
    learned_order::run_sample_jobs(&client, HISTORY_JOBS).await?;
    schedule_training(cluster, ELECTION_WAIT).await?;
    // Training runs at the lowest CPU priority, so allow extra time.
    let (first, _) = poll("the leader has trained", 5 * TIMEOUT, async || {
        let events = policy_events(&client).await?;
        events.into_iter().next().context("no policy event")
    })
    .await?;
    ensure!(first.contains("goes to shadow"), "{first}");
    metrics.record("the nightly candidate", first);

    let started = Instant::now();
    while berth_json(cluster, &["policy"]).await?["mode"] != "live" {
        ensure!(
            started.elapsed() < 2 * TIMEOUT,
            "the candidate did not go live: {:?}",
            policy_events(&client).await?
        );
        learned_order::run_sample_jobs(&client, 10).await?;
    }
    let events = policy_events(&client).await?;
    // One event for each mode: shadow, canary and live.
    ensure!(
        events.len() == 3 && events[1].contains("goes to canary"),
        "{events:?}"
    );
    metrics.record_time("from shadow to live", started.elapsed());

    let before = berth_json(cluster, &["policy"]).await?;
    let fifo_s = before["replay"]["simulated_fifo_s"].as_f64().unwrap_or(0.0);
    ensure!(
        replayed_jobs(&before) >= MIN_REPLAYED_JOBS && fifo_s > 0.0,
        "the nightly replay is not shown: {before}"
    );

    // The next leader must order jobs by what this one has learned.
    learned_order::wait_for_state_export().await;
    let leader = client.leader().await?;
    cluster.kill_master(leader);
    learned_order::verify_short_job_first(cluster, &client, GPUS).await?;
    cluster.start_master(leader)?;

    // A candidate that does worse on the history must be dropped, and leave the live policy unchanged.
    run_gangs_and_short_jobs(cluster, &client).await?;
    let verdict = submit_harmful_candidate(cluster).await?;
    ensure!(verdict["wins"] == false, "{verdict}");
    let summary = verdict["summary"].as_str().unwrap_or_default();
    metrics.record("the harmful candidate", summary);

    let after = berth_json(cluster, &["policy"]).await?;
    let events = policy_events(&client).await?;
    ensure!(after["artifact"] == before["artifact"], "{after}");
    ensure!(after["mode"] == "live", "{after}");
    ensure!(after["candidate"].is_null(), "{after}");
    ensure!(
        replayed_jobs(&after) > replayed_jobs(&before),
        "`berth policy train` did not update the replay: {after}"
    );
    let last = events.last().context("no policy event")?;
    ensure!(last.contains("harmful is dropped"), "{events:?}");
    ensure!(last.contains("it is worse"), "{events:?}");
    Ok(metrics)
}

/// Restarts all masters with `train_at` set to `delay` from now.
async fn schedule_training(cluster: &mut TestCluster, delay: Duration) -> anyhow::Result<()> {
    let ids: Vec<_> = cluster.masters.keys().copied().collect();
    for id in &ids {
        cluster.kill_master(*id);
    }
    // Add a second, because `%T` drops the fraction.
    let date = Command::new("date")
        .args(["-d", &format!("+{} seconds", delay.as_secs() + 1), "+%T"])
        .output()?;
    let train_at = String::from_utf8(date.stdout)?;
    for id in ids {
        let file = &cluster.master(id)?.config;
        configure(file, &format!("train_at = {:?}", train_at.trim()))?;
        cluster.start_master(id)?;
    }
    cluster.wait_ready().await
}

/// Adds a node, and runs short jobs that compete with long gangs of both nodes.
async fn run_gangs_and_short_jobs(
    cluster: &mut TestCluster,
    client: &TestClient,
) -> anyhow::Result<()> {
    cluster.add_agent().await?;
    let gang = spec::shell("pretrain", "sleep 1.5").gpus(GPUS).workers(2);
    let short = spec::shell("evaluate", "true").gpus(GPUS);
    let mut jobs = Vec::new();
    for _ in 0..GANGS {
        jobs.push(client.submit(&gang).await?);
        for _ in 0..SHORT_JOBS_PER_GANG {
            jobs.push(client.submit(&short).await?);
        }
    }
    for job in jobs {
        client.wait_state(job, JobState::Completed, TIMEOUT).await?;
    }
    Ok(())
}

/// Evaluates a candidate whose agent makes the short jobs yield to the gangs.
async fn submit_harmful_candidate(cluster: &TestCluster) -> anyhow::Result<Value> {
    let mut artifact = shipped();
    artifact.card.version = "harmful".to_owned();
    let spans_nodes = CONTEXT_NAMES
        .iter()
        .position(|name| *name == "spans_nodes")
        .context("no such feature")?;
    // Only a gang's offers score above 0, which is the score of waiting.
    let agent = artifact.agent.insert(AgentNetwork::zeros());
    agent.parameters[HIDDEN_BIAS.start] = 1.0;
    agent.parameters[OUTPUT_WEIGHT.start] = -1.0;
    agent.parameters[SKIP_WEIGHT.start + spans_nodes] = 2.0;
    let file = cluster.dir().join("harmful.safetensors");
    std::fs::write(&file, artifact.to_bytes())?;
    let file = file.display().to_string();
    berth_json(cluster, &["policy", "train", "--candidate", &file]).await
}

fn replayed_jobs(policy: &Value) -> u64 {
    policy["replay"]["jobs"].as_u64().unwrap_or(0)
}

/// Returns the texts of the events about policy trials and changes.
async fn policy_events(client: &TestClient) -> anyhow::Result<Vec<String>> {
    let events = client.events().await?.into_iter();
    let is_relevant =
        |kind: &str| ["policy.trial", "policy.dropped", "policy.changed"].contains(&kind);
    Ok(events
        .filter(|event| is_relevant(&event.kind))
        .map(|event| event.text)
        .collect())
}

//! Jobs end while no master is reachable. In other schedulers, they stay "running" and their resources leak.

use std::time::Duration;

use anyhow::ensure;
use berth_proto::v1::{JobState, OutcomeKind};

use super::{
    HEAL_BOUND, ScenarioMetrics, ScenarioOptions, ScenarioResult, TIMEOUT, wait_for, wait_idle,
};
use crate::cluster::{ClusterOptions, TestCluster};
use crate::ledger::TaskLedger;
use crate::spec::{self, JobSpecExt};

pub(super) fn cluster_options() -> ClusterOptions {
    ClusterOptions {
        agents: 1,
        short_detectors: true,
        ..ClusterOptions::default()
    }
}

pub(super) async fn run(cluster: &mut TestCluster, options: &ScenarioOptions) -> ScenarioResult {
    let mut metrics = ScenarioMetrics::default();
    let client = cluster.client()?;
    let ledger = TaskLedger::new(cluster.dir(), "ledger");
    let gate = cluster.dir().join("gate");
    let wait = format!("until [ -e '{}' ]; do sleep 0.1; done", gate.display());
    let succeeding = client
        .submit(&spec::shell("well", &ledger.script(&wait)).gpus(1))
        .await?;
    let failing = spec::shell("badly", &format!("{}; exit 3", ledger.script(&wait)));
    let failing = client.submit(&failing.gpus(1).max_restarts(0)).await?;
    for job in [succeeding, failing] {
        client.wait_state(job, JobState::Running, TIMEOUT).await?;
    }
    for id in 1..=3 {
        cluster.kill_master(id);
    }
    std::fs::write(&gate, "")?;
    wait_for("both tasks have ended", TIMEOUT, || {
        ledger.counts("end").len() == 2 && cluster.tasks().is_empty()
    })
    .await?;
    // Wait long enough that an agent with limited retries would give up reporting.
    tokio::time::sleep(Duration::from_secs(2)).await;
    for id in 1..=3 {
        cluster.start_master(id)?;
    }
    client.leader().await?;
    let (_, success_delay) = client
        .wait_state(
            succeeding,
            JobState::Completed,
            options.deadline(HEAL_BOUND),
        )
        .await?;
    let (status, failure_delay) = client
        .wait_state(failing, JobState::Failed, options.deadline(HEAL_BOUND))
        .await?;
    metrics.record_time(
        "end known after a leader was there",
        success_delay + failure_delay,
    );
    let outcome = status.outcome.unwrap_or_default();
    ensure!(
        outcome.kind() == OutcomeKind::Failed && outcome.code == 3,
        "exit code 3 became {outcome:?}"
    );
    ensure!(ledger.counts("start").len() == 2, "a task ran twice");
    let release_time = wait_idle(&client, options.deadline(HEAL_BOUND)).await?;
    metrics.record_time("every slot free after that", release_time);
    Ok(metrics)
}

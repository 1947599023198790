//! Jobs end while no master is reachable. In other schedulers, they stay "running" and their resources leak.

use std::time::Duration;

use anyhow::ensure;
use berth_proto::v1::{JobState, OutcomeKind};

use super::support::{gate_script, wait_for, wait_idle, wait_running};
use super::{HEAL_BOUND, ScenarioMetrics, ScenarioOptions, ScenarioResult, TIMEOUT};
use crate::cluster::{ClusterOptions, TestCluster};
use crate::ledger::TaskLedger;
use crate::spec::{self, JobSpecExt};

pub(super) fn cluster_options() -> ClusterOptions {
    ClusterOptions {
        agents: 1,
        production_timeouts: true,
        ..ClusterOptions::default()
    }
}

pub(super) async fn run(cluster: &mut TestCluster, options: &ScenarioOptions) -> ScenarioResult {
    let mut metrics = ScenarioMetrics::default();
    let client = cluster.client()?;
    let heal_deadline = options.deadline(HEAL_BOUND);
    let ledger = TaskLedger::new(cluster.dir(), "ledger");
    let gate = cluster.dir().join("gate");
    let script = ledger.script(&gate_script(&gate));
    let succeeding = client.submit(&spec::shell("well", &script).gpus(1)).await?;
    let failing = spec::shell("badly", &format!("{script}; exit 3"));
    let failing = client.submit(&failing.gpus(1).max_restarts(0)).await?;
    for job in [succeeding, failing] {
        wait_running(&client, job).await?;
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
        .wait_state(succeeding, JobState::Completed, heal_deadline)
        .await?;
    let (status, failure_delay) = client
        .wait_state(failing, JobState::Failed, heal_deadline)
        .await?;
    metrics.record_time(
        "time from having a leader until both ends are known",
        success_delay + failure_delay,
    );
    let outcome = status.outcome.unwrap_or_default();
    ensure!(
        outcome.kind() == OutcomeKind::Failed && outcome.code == 3,
        "exit code 3 became {outcome:?}"
    );
    ensure!(ledger.counts("start").len() == 2, "a task ran twice");
    let release_time = wait_idle(&client, heal_deadline).await?;
    metrics.record_time("further time until every slot is free", release_time);
    Ok(metrics)
}

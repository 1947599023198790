//! The `wait` lost-node rule: a job stays in the state `Fencing` until its node returns, or until an operator fences
//! the node, which declares its tasks dead.

use std::time::{Duration, Instant};

use anyhow::ensure;
use berth_proto::v1::{JobState, LostNodeRule};

use super::support::{
    cancel_job, ensure_attempt, ensure_same_task, sole_task, start_endless, wait_idle,
    wait_node_lost,
};
use super::{HEAL_BOUND, ScenarioMetrics, ScenarioOptions, ScenarioResult, TIMEOUT};
use crate::client::{TestClient, job_summary};
use crate::cluster::{ClusterOptions, TestCluster};
use crate::config::MasterSettings;
use crate::ledger::TaskLedger;
use crate::spec::JobSpecExt;

/// Longer than any other rule would wait, given the lease and fence margin below.
const OBSERVATION_TIME: Duration = Duration::from_secs(6);

pub(super) fn cluster_options() -> ClusterOptions {
    ClusterOptions {
        agents: 2,
        proxied: true,
        settings: MasterSettings {
            timeouts: vec![("node", "2s"), ("lease", "2s"), ("fence_margin", "1s")],
            ..MasterSettings::default()
        },
        production_timeouts: true,
        ..ClusterOptions::default()
    }
}

pub(super) async fn run(cluster: &mut TestCluster, options: &ScenarioOptions) -> ScenarioResult {
    let client = cluster.client()?;
    let mut metrics = ScenarioMetrics::default();
    node_returns(cluster, &client, options, &mut metrics).await?;
    operator_fences(cluster, &client, options, &mut metrics).await?;
    Ok(metrics)
}

/// After a mere partition, the original process must continue.
async fn node_returns(
    cluster: &mut TestCluster,
    client: &TestClient,
    options: &ScenarioOptions,
    metrics: &mut ScenarioMetrics,
) -> anyhow::Result<()> {
    let heal_deadline = options.deadline(HEAL_BOUND);
    let ledger = TaskLedger::new(cluster.dir(), "returned");
    let (job, task) = start_endless(cluster, client, &ledger, |job| {
        job.gpus(1).on_lost_node(LostNodeRule::Wait)
    })
    .await?;
    let name = cluster.agents[task.agent].name.clone();

    cluster.partition_agent(task.agent);
    wait_node_lost(client, &name, heal_deadline).await?;
    client.wait_state(job, JobState::Fencing, TIMEOUT).await?;
    tokio::time::sleep(OBSERVATION_TIME).await;
    ensure_same_task(cluster, task)?;

    cluster.heal();
    let (status, resume_time) = client
        .wait_state(job, JobState::Running, heal_deadline)
        .await?;
    metrics.record_time("time to run again after healing", resume_time);
    ensure_attempt(&status, 1)?;
    ensure_same_task(cluster, task)?;
    cancel_job(cluster, client, job).await?;
    wait_idle(client, heal_deadline).await?;
    Ok(())
}

/// If the node is dead, the job must wait until an operator fences it.
async fn operator_fences(
    cluster: &mut TestCluster,
    client: &TestClient,
    options: &ScenarioOptions,
    metrics: &mut ScenarioMetrics,
) -> anyhow::Result<()> {
    let heal_deadline = options.deadline(HEAL_BOUND);
    let ledger = TaskLedger::new(cluster.dir(), "fenced");
    let (job, task) = start_endless(cluster, client, &ledger, |job| {
        job.gpus(1).on_lost_node(LostNodeRule::Wait)
    })
    .await?;
    let name = cluster.agents[task.agent].name.clone();

    cluster.kill_node(task.agent);
    wait_node_lost(client, &name, heal_deadline).await?;
    tokio::time::sleep(OBSERVATION_TIME).await;
    let status = client.job(job).await?;
    ensure!(
        status.state() == JobState::Fencing && cluster.tasks_of(job).is_empty(),
        "nobody fenced the node, but the job continued: {}",
        job_summary(&status)
    );

    let fenced_at = Instant::now();
    client.fence(&name).await?;
    let (status, _) = client
        .wait_state(job, JobState::Running, heal_deadline)
        .await?;
    metrics.record_time(
        "time to run elsewhere after `node fence`",
        fenced_at.elapsed(),
    );
    ensure_attempt(&status, 2)?;
    ensure!(
        sole_task(cluster, job)?.agent != task.agent,
        "the job restarted on the dead node"
    );
    cancel_job(cluster, client, job).await?;
    wait_idle(client, heal_deadline).await?;
    Ok(())
}

//! A node fails every task immediately, so it always has free capacity. It must be quarantined before it fails the
//! whole queue.

use anyhow::ensure;
use berth_proto::v1::{self, JobState};

use super::support::wait_idle;
use super::{ScenarioMetrics, ScenarioOptions, ScenarioResult, TIMEOUT};
use crate::cluster::{ClusterOptions, TestCluster};
use crate::spec::{self, JobSpecExt};

/// Number of queued jobs. None is restarted after a failure.
const JOBS: usize = 24;
/// Failures allowed before the node is quarantined, plus jobs already dispatched to it.
const MAX_FAILED: usize = 5;

pub(super) fn cluster_options() -> ClusterOptions {
    ClusterOptions {
        masters: 1,
        agents: 2,
        gpus: 1,
        ..ClusterOptions::default()
    }
}

pub(super) async fn run(cluster: &TestCluster, _: &ScenarioOptions) -> ScenarioResult {
    let mut metrics = ScenarioMetrics::default();
    let client = cluster.client()?;
    let script = "[ \"$BERTH_NODE_NAME\" = n1 ] && exit 1; sleep 0.5";
    let mut jobs = Vec::new();
    for number in 0..JOBS {
        let job = spec::shell(&format!("queued-{number}"), script).gpus(1);
        jobs.push(client.submit(&job.max_restarts(0)).await?);
    }

    let mut failed = 0;
    let mut completed = 0;
    for job in jobs {
        let has_ended =
            |status: &v1::Job| matches!(status.state(), JobState::Failed | JobState::Completed);
        let (status, _) = client.wait(job, "is over", TIMEOUT, has_ended).await?;
        match status.state() {
            JobState::Failed => failed += 1,
            _ => completed += 1,
        }
    }
    ensure!(
        failed <= MAX_FAILED,
        "a broken node swallowed {failed} of {JOBS} jobs"
    );
    metrics.record("jobs that the broken node failed", failed);
    metrics.record("jobs that ran elsewhere", completed);

    let nodes = client.nodes().await?;
    let is_quarantined = nodes.iter().any(|node| {
        let name = node.spec.as_ref().map_or("", |spec| spec.name.as_str());
        // The record without a GPU describes the node as a whole.
        let node_health = node.health.iter().find(|health| health.gpu.is_none());
        name == "n1" && node_health.is_some_and(|h| h.stage() == v1::HealthStage::Quarantined)
    });
    ensure!(is_quarantined, "n1 is not out of service: {nodes:?}");
    wait_idle(&client, TIMEOUT).await?;
    Ok(metrics)
}

//! The `fence` lost-node rule: a partitioned node kills its task when its lease expires, and only then does a new
//! attempt start.

use std::time::Instant;

use anyhow::ensure;
use berth_proto::v1::{JobState, LostNodeRule, NodeState};

use super::{
    HEAL_BOUND, ScenarioMetrics, ScenarioOptions, ScenarioResult, TIMEOUT, cancel_job,
    latest_epoch, sole_task, start_endless, wait_idle,
};
use crate::client::job_summary;
use crate::cluster::{ClusterOptions, TestCluster};
use crate::config::MasterSettings;
use crate::ledger::TaskLedger;
use crate::spec::JobSpecExt;
use crate::{procfs, wait};

pub(super) fn cluster_options() -> ClusterOptions {
    ClusterOptions {
        agents: 2,
        proxied: true,
        settings: MasterSettings {
            timeouts: vec![("node", "2s"), ("lease", "4s"), ("fence_margin", "2s")],
            ..MasterSettings::default()
        },
        short_detectors: true,
        ..ClusterOptions::default()
    }
}

pub(super) async fn run(cluster: &mut TestCluster, options: &ScenarioOptions) -> ScenarioResult {
    let mut metrics = ScenarioMetrics::default();
    let client = cluster.client()?;
    let ledger = TaskLedger::new(cluster.dir(), "ledger");
    let (job, old) = start_endless(cluster, &client, &ledger, |job| {
        job.gpus(1).on_lost_node(LostNodeRule::Fence)
    })
    .await?;
    let name = cluster.agents[old.agent].name.clone();

    cluster.partition_agent(old.agent);
    let cut_at = Instant::now();
    client.wait_state(job, JobState::Fencing, TIMEOUT).await?;
    metrics.record_time("waits for the fence after the cut", cut_at.elapsed());
    let mut exit_time = None;
    // No poll may find both copies alive, even if the new one is only starting.
    wait::until("the new copy runs", TIMEOUT, async || {
        let copies = cluster.tasks_of(job);
        if exit_time.is_none() && !procfs::is_alive(old.pid) {
            exit_time = Some(cut_at.elapsed());
        }
        match copies.as_slice() {
            [task] if task.epoch == 2 => Ok(Ok(())),
            [_, _, ..] => Ok(Err(anyhow::anyhow!("two copies live: {copies:?}"))),
            other => Err(format!("{other:?}")),
        }
    })
    .await?
    .0?;
    let exit_time =
        exit_time.ok_or_else(|| anyhow::anyhow!("the old copy was never seen to end"))?;
    metrics.record_time("old copy ended by its lease after the cut", exit_time);
    metrics.record_time("new copy runs after the cut", cut_at.elapsed());
    ensure!(
        exit_time < cut_at.elapsed(),
        "the new copy started before the old one was gone"
    );

    cluster.heal();
    client
        .wait_node(&name, NodeState::Ready, true, options.deadline(HEAL_BOUND))
        .await?;
    let (status, _) = client
        .wait_state(job, JobState::Running, options.deadline(HEAL_BOUND))
        .await?;
    ensure!(
        latest_epoch(&status) == 2,
        "attempt 2 was expected: {}",
        job_summary(&status)
    );
    let copy = sole_task(cluster, job)?;
    ensure!(
        copy.epoch == 2 && copy.agent != old.agent,
        "the heal changed something: {copy:?}"
    );
    cancel_job(cluster, &client, job).await?;
    wait_idle(&client, options.deadline(HEAL_BOUND)).await?;
    Ok(metrics)
}

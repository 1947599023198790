//! A gang stalls because one rank blocks for ever. The hang must be detected within three steps plus 5 s, every rank's
//! stack must be logged, and the gang must resume from its checkpoint.

use std::time::{Duration, Instant};

use anyhow::ensure;

use super::{
    ScenarioMetrics, ScenarioOptions, ScenarioResult, TIMEOUT, cancel_job, latest_epoch, wait_for,
    wait_idle,
};
use crate::cluster::{ClusterOptions, TestCluster};
use crate::stragglers::{self, STEP_TIME, TrainingGang};

/// A step by which the job has a checkpoint.
const CHECKPOINTED_STEP: u64 = 25;

pub(super) fn cluster_options() -> ClusterOptions {
    TrainingGang::cluster_options()
}

pub(super) async fn run(cluster: &mut TestCluster, options: &ScenarioOptions) -> ScenarioResult {
    let mut metrics = ScenarioMetrics::default();
    let client = cluster.client()?;
    let gang = TrainingGang::start(&client, u64::MAX, |job| {
        let timeout = "berth.hang-timeout-ms".to_owned();
        job.labels.insert(timeout, "12000".into());
    })
    .await?;
    gang.wait_for_step(&client, CHECKPOINTED_STEP).await?;

    let since = stragglers::next_event_seq(&client).await?;
    gang.rank_io[2].delay_input(Duration::from_secs(86_400));
    let stalled_at = Instant::now();
    gang.wait_for_event(&client, "job.hangs", since, TIMEOUT)
        .await?;
    let detection_time = stalled_at.elapsed();
    // Allow a fourth step, because the one in progress still completes.
    let bound = STEP_TIME * 4 + Duration::from_secs(5);
    options.record_bounded(&mut metrics, "found after", detection_time, bound)?;
    let has_stacks = || {
        let logs = cluster
            .agents
            .iter()
            .map(|agent| agent.data_dir.join("tasks"));
        let logs: Vec<String> = logs
            .map(|dir| dir.join(format!("{}/1", gang.job)))
            .flat_map(|attempt| std::fs::read_dir(attempt).into_iter().flatten().flatten())
            .filter_map(|task| std::fs::read_to_string(task.path().join("stderr.log")).ok())
            .collect();
        logs.iter().filter(|log| log.contains("train.py")).count() == stragglers::RANKS
    };
    wait_for("every rank's stack is in its log", TIMEOUT, has_stacks).await?;

    gang.wait_for_event(&client, "job.hung", since, TIMEOUT)
        .await?;
    gang.rank_io[2].delay_input(Duration::ZERO);
    let restarted = |status: &berth_proto::v1::Job| latest_epoch(status) == 2;
    let (status, _) = client
        .wait(gang.job, "restarts", TIMEOUT, restarted)
        .await?;
    ensure!(status.restarts == 1, "a hang is charged to the job");
    gang.wait_for_step(&client, CHECKPOINTED_STEP + 5).await?;
    metrics.record_time("steps again after", stalled_at.elapsed());
    cancel_job(cluster, &client, gang.job).await?;
    wait_idle(&client, TIMEOUT).await?;
    Ok(metrics)
}

//! A gang stalls because one rank blocks for ever. The hang must be detected within three steps plus 5 s, every rank's
//! stack must be logged, and the gang must resume from its checkpoint.

use std::fs;
use std::time::{Duration, Instant};

use anyhow::ensure;
use berth_proto::v1;

use super::support::{cancel_job, latest_epoch, wait_for, wait_idle};
use super::{ScenarioMetrics, ScenarioOptions, ScenarioResult, TIMEOUT};
use crate::cluster::{ClusterOptions, TestCluster};
use crate::stragglers::{self, STEP_TIME, TrainingGang};

/// A step by which the job has a checkpoint.
const CHECKPOINTED_STEP: u64 = 25;
const BLOCKED_RANK: usize = 2;

pub(super) fn cluster_options() -> ClusterOptions {
    TrainingGang::cluster_options()
}

pub(super) async fn run(cluster: &mut TestCluster, options: &ScenarioOptions) -> ScenarioResult {
    let mut metrics = ScenarioMetrics::default();
    let client = cluster.client()?;
    // The job is restarted only after this timeout, which leaves time to check the stacks first.
    let gang = TrainingGang::start(&client, u64::MAX, |job| {
        let timeout = "berth.hang-timeout-ms".to_owned();
        job.labels.insert(timeout, "12000".into());
    })
    .await?;
    gang.wait_for_step(&client, CHECKPOINTED_STEP).await?;

    let since = stragglers::next_event_seq(&client).await?;
    gang.rank_io[BLOCKED_RANK].delay_input(Duration::from_secs(86_400));
    let stalled_at = Instant::now();
    // `job.hangs` reports the detection. `job.hung` follows when the timeout ends the attempt.
    gang.wait_for_event(&client, "job.hangs", since, TIMEOUT)
        .await?;
    let detection_time = stalled_at.elapsed();
    // Allow a fourth step, because the one in progress still completes.
    let bound = STEP_TIME * 4 + Duration::from_secs(5);
    options.record_bounded(&mut metrics, "time to find the hang", detection_time, bound)?;
    let has_stacks = || count_logged_stacks(cluster, gang.job) == stragglers::RANKS;
    wait_for("every rank's stack is in its log", TIMEOUT, has_stacks).await?;

    gang.wait_for_event(&client, "job.hung", since, TIMEOUT)
        .await?;
    gang.rank_io[BLOCKED_RANK].delay_input(Duration::ZERO);
    let restarted = |status: &v1::Job| latest_epoch(status) == 2;
    let (status, _) = client
        .wait(gang.job, "restarts", TIMEOUT, restarted)
        .await?;
    ensure!(status.restarts == 1, "the hang must count as one restart");
    gang.wait_for_step(&client, CHECKPOINTED_STEP + 5).await?;
    metrics.record_time("time until steps resume", stalled_at.elapsed());
    cancel_job(cluster, &client, gang.job).await?;
    wait_idle(&client, TIMEOUT).await?;
    Ok(metrics)
}

/// Counts the ranks of the job's first attempt whose log has a stack trace.
fn count_logged_stacks(cluster: &TestCluster, job: u64) -> usize {
    cluster
        .agents
        .iter()
        .filter_map(|agent| fs::read_dir(agent.data_dir.join(format!("tasks/{job}/1"))).ok())
        .flatten()
        .filter_map(|task| fs::read_to_string(task.ok()?.path().join("stderr.log")).ok())
        .filter(|log| log.contains("train.py"))
        .count()
}

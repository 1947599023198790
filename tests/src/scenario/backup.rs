//! All masters are destroyed, and one is restored from a backup. The jobs in the backup must return, and running tasks
//! must continue even if the backup predates them.

use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use berth_proto::v1::JobState;

use super::support::{ensure_same_task, run_berth, start_endless, wait_completed, wait_node_ready};
use super::{HEAL_BOUND, ScenarioMetrics, ScenarioOptions, ScenarioResult, TIMEOUT};
use crate::client::{TestClient, job_summary};
use crate::cluster::{ClusterOptions, LiveTask, TestCluster};
use crate::ledger::TaskLedger;
use crate::procfs;
use crate::spec::{self, JobSpecExt};

/// Reconciliation takes a second or two, so a task that survives this long will not be stopped.
const RECONCILE_WAIT: Duration = Duration::from_secs(5);

pub(super) fn cluster_options() -> ClusterOptions {
    ClusterOptions {
        agents: 1,
        production_timeouts: true,
        ..ClusterOptions::default()
    }
}

pub(super) async fn run(cluster: &mut TestCluster, options: &ScenarioOptions) -> ScenarioResult {
    let mut metrics = ScenarioMetrics::default();
    let ledger = TaskLedger::new(cluster.dir(), "ledger");
    let file = cluster.dir().join("backup").display().to_string();
    let before = submit_and_back_up(cluster, &ledger, &file, &mut metrics).await?;
    // This job is not in the backup.
    let (later_job, later_task) =
        start_endless(cluster, &cluster.client()?, &ledger, |job| job).await?;

    destroy_and_restore(cluster, &file, &mut metrics).await?;
    let client = cluster.client()?;
    for job in &before.finished {
        ensure_state(&client, *job, JobState::Completed).await?;
    }
    tokio::time::sleep(RECONCILE_WAIT).await;
    ensure!(
        procfs::is_alive(later_task.pid),
        "a task that is not in the backup was stopped"
    );
    ensure_same_task(cluster, before.task)?;
    ensure_state(&client, before.running, JobState::Running).await?;
    ensure_state(&client, before.pending, JobState::Pending).await?;

    ensure_fresh_id(cluster, &client, later_job).await?;
    ensure_state(&client, later_job, JobState::Running).await?;
    ensure!(
        procfs::is_alive(later_task.pid),
        "a new job has stopped job {later_job}"
    );

    // The restored master must control both tasks, whether or not their jobs were in the backup.
    client.cancel(later_job).await?;
    client
        .wait_state(later_job, JobState::Cancelled, TIMEOUT)
        .await?;
    ensure!(
        !procfs::is_alive(later_task.pid),
        "job {later_job} is cancelled but still running"
    );
    client.cancel(before.running).await?;
    client
        .wait_state(
            before.running,
            JobState::Cancelled,
            options.deadline(HEAL_BOUND),
        )
        .await?;
    let unfinished = [before.running, before.pending];
    metrics.record(
        "jobs brought back",
        before.finished.len() + unfinished.len(),
    );
    Ok(metrics)
}

struct BackedUpJobs {
    finished: Vec<u64>,
    running: u64,
    /// The process of the `running` job.
    task: LiveTask,
    pending: u64,
}

/// Creates completed, running and pending jobs, then takes a backup.
async fn submit_and_back_up(
    cluster: &TestCluster,
    ledger: &TaskLedger,
    file: &str,
    metrics: &mut ScenarioMetrics,
) -> anyhow::Result<BackedUpJobs> {
    let client = cluster.client()?;
    let mut finished = Vec::new();
    for _ in 0..10 {
        finished.push(client.submit(&spec::shell("done", "true")).await?);
    }
    for job in &finished {
        wait_completed(&client, *job).await?;
    }
    let (running, task) = start_endless(cluster, &client, ledger, |job| job.gpus(2)).await?;
    // Both GPUs are taken.
    let pending = client.submit(&spec::shell("waits", "true").gpus(1)).await?;
    let started = Instant::now();
    run_berth(cluster, &["backup", file]).await?;
    metrics.record_time("backup", started.elapsed());
    metrics.record("backup size in bytes", std::fs::metadata(file)?.len());
    Ok(BackedUpJobs {
        finished,
        running,
        task,
        pending,
    })
}

/// Destroys all masters, and restores a single one from the backup.
async fn destroy_and_restore(
    cluster: &mut TestCluster,
    file: &str,
    metrics: &mut ScenarioMetrics,
) -> anyhow::Result<()> {
    for id in [1, 2, 3] {
        cluster.kill_master(id);
        std::fs::remove_dir_all(&cluster.master(id)?.data_dir)?;
    }
    cluster.write_single_master_config(1)?;
    let started = Instant::now();
    let master = cluster.master(1)?;
    let data = master.data_dir.display().to_string();
    let mut restore = vec!["restore", file, "--data-dir", &data, "--id", "1"];
    restore.extend(["--address", &master.address]);
    run_berth(cluster, &restore).await?;

    cluster.start_master(1)?;
    let client = cluster.client()?;
    client.leader().await?;
    metrics.record_time("time until the restored leader answers", started.elapsed());
    wait_node_ready(&client, "n1", TIMEOUT)
        .await
        .context("the agent did not find the restored master")?;
    metrics.record_time("time until the agent is back", started.elapsed());
    Ok(())
}

/// Checks that a new job runs, under an id above `later_job`, which is the last that the old cluster issued.
async fn ensure_fresh_id(
    cluster: &TestCluster,
    client: &TestClient,
    later_job: u64,
) -> anyhow::Result<()> {
    let ledger = TaskLedger::new(cluster.dir(), "fresh");
    let job_spec = spec::shell("new", &ledger.script("true"));
    let new = client.submit(&job_spec).await?;
    ensure!(new > later_job, "the id {new} was issued before");
    wait_completed(client, new)
        .await
        .with_context(|| format!("job {later_job} of the old cluster still runs"))?;
    let ends = ledger.entries_for(new, "end").len();
    ensure!(
        ends == 1,
        "job {new} counts as completed, but ended {ends} times"
    );
    Ok(())
}

async fn ensure_state(client: &TestClient, job: u64, state: JobState) -> anyhow::Result<()> {
    let status = client.job(job).await?;
    ensure!(
        status.state() == state,
        "job {job}: {}",
        job_summary(&status)
    );
    Ok(())
}

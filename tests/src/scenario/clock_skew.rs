//! Masters' clocks are skewed by an hour and by a day, in both directions, and then corrected. Jobs must be unaffected.

use std::time::Instant;

use anyhow::{Context, ensure};
use berth_proto::v1::{self, JobState};

use super::{
    ScenarioMetrics, ScenarioOptions, ScenarioResult, TIMEOUT, cancel_job, sole_task, start_endless,
};
use crate::client::TestClient;
use crate::cluster::{ClusterOptions, LiveTask, TestCluster};
use crate::ledger::TaskLedger;
use crate::spec::{self, JobSpecExt};
use crate::wait;

const HOUR_MS: i64 = 3_600_000;
const DAY_MS: i64 = 24 * HOUR_MS;
/// The job runs for only minutes, so only a skewed clock could reach this limit.
const TIME_LIMIT_MS: u64 = 1_800_000;

pub(super) fn cluster_options() -> ClusterOptions {
    ClusterOptions {
        agents: 1,
        skewed_clocks: true,
        short_detectors: true,
        ..ClusterOptions::default()
    }
}

pub(super) async fn run(cluster: &mut TestCluster, _: &ScenarioOptions) -> ScenarioResult {
    let mut metrics = ScenarioMetrics::default();
    let client = cluster.client()?;
    wait_for_version(&client).await?;
    let ledger = TaskLedger::new(cluster.dir(), "ledger");
    let limited = |job| v1::JobSpec {
        time_limit_ms: TIME_LIMIT_MS,
        ..job
    };
    let (job, task) = start_endless(cluster, &client, &ledger, limited).await?;
    for offset_ms in [DAY_MS, HOUR_MS, -DAY_MS] {
        let old = client.leader().await?;
        cluster.set_clock_offset(old, offset_ms)?;
        let new_leader = wait_for_new_leader(&client, old).await?;
        metrics.record(
            &format!("leads instead of a clock {} min off", offset_ms / 60_000),
            new_leader,
        );
        wait_for_skew_report(cluster, old, offset_ms).await?;
        // Restart the master with its clock still skewed, as after a reboot.
        cluster.kill_master(old);
        cluster.start_master(old)?;
        check_jobs(cluster, &client, (job, task)).await?;
        cluster.set_clock_offset(old, 0)?;
        check_jobs(cluster, &client, (job, task)).await?;
    }
    // A skew shared by all masters cannot be detected, and must not matter.
    for offset_ms in [DAY_MS, -HOUR_MS, 0] {
        for id in cluster.masters.keys() {
            cluster.set_clock_offset(*id, offset_ms)?;
        }
        let skewed_at = Instant::now();
        wait_for_cluster_time(&client, offset_ms).await?;
        metrics.record_time("the cluster's time follows all clocks", skewed_at.elapsed());
        check_jobs(cluster, &client, (job, task)).await?;
    }
    let status = client.job(job).await?;
    ensure!(
        status.past.is_empty(),
        "the job was started again: {status:?}"
    );
    cancel_job(cluster, &client, job).await?;
    Ok(metrics)
}

/// Waits until every master has reported its version, and the cluster version has been raised.
async fn wait_for_version(client: &TestClient) -> anyhow::Result<()> {
    wait::until(
        "the cluster is at its newest version",
        TIMEOUT,
        async || {
            let status = client.status().await.map_err(|e| format!("{e:#}"))?;
            match status.cluster_version {
                5.. => Ok(()),
                version => Err(format!("it is at {version}")),
            }
        },
    )
    .await?;
    Ok(())
}

async fn wait_for_new_leader(client: &TestClient, old: u64) -> anyhow::Result<u64> {
    let label = format!("another master than {old} leads");
    let (leader, _) = wait::until(&label, TIMEOUT, async || {
        let leader = client.leader().await.map_err(|e| format!("{e:#}"))?;
        if leader == old {
            return Err("it still leads".to_owned());
        }
        Ok(leader)
    })
    .await?;
    Ok(leader)
}

/// Waits until both `berth masters` and the master's log report the skew.
async fn wait_for_skew_report(
    cluster: &TestCluster,
    id: u64,
    offset_ms: i64,
) -> anyhow::Result<()> {
    let direction = if offset_ms > 0 { "ahead" } else { "behind" };
    let log = cluster.master(id)?.config.with_file_name("log");
    wait::until("the wrong clock is named", TIMEOUT, async || {
        let output = cluster.berth(&["masters"]).await.and_then(|run| run.ok());
        let output = output.map_err(|e| format!("{e:#}"))?;
        let row = output
            .lines()
            .find(|line| line.trim_start().starts_with(&id.to_string()));
        if !row.is_some_and(|row| row.trim_end().ends_with(direction)) {
            return Err(output);
        }
        let log = std::fs::read_to_string(&log).map_err(|e| e.to_string())?;
        if log.contains("does not lead") {
            Ok(())
        } else {
            Err("its log says nothing of it".to_owned())
        }
    })
    .await?;
    Ok(())
}

/// Waits until the cluster's time differs from the host's by `offset_ms`.
async fn wait_for_cluster_time(client: &TestClient, offset_ms: i64) -> anyhow::Result<()> {
    wait::until(
        "the cluster's time is that of all clocks",
        TIMEOUT,
        async || {
            let status = client.status().await.map_err(|e| format!("{e:#}"))?;
            let host_time = std::time::SystemTime::UNIX_EPOCH.elapsed();
            let host_time = host_time.map_err(|e| e.to_string())?.as_millis();
            let host_time = i64::try_from(host_time).map_err(|e| e.to_string())?;
            let error_ms = status.time_ms.cast_signed() - host_time - offset_ms;
            if error_ms.abs() < 60_000 {
                Ok(())
            } else {
                Err(format!("it is {error_ms} ms away"))
            }
        },
    )
    .await?;
    Ok(())
}

/// Checks that submissions succeed, restart backoffs expire on time, and the time-limited job keeps running.
async fn check_jobs(
    cluster: &TestCluster,
    client: &TestClient,
    (job, task): (u64, LiveTask),
) -> anyhow::Result<()> {
    let fails_twice = "test \"$BERTH_ATTEMPT\" -gt 2";
    let spec = spec::shell("fails-twice", fails_twice).max_restarts(3);
    let short = client
        .submit(&spec)
        .await
        .context("a submission is taken")?;
    client
        .wait_state(short, JobState::Completed, TIMEOUT)
        .await?;
    ensure!(
        sole_task(cluster, job)? == task,
        "the job with a limit noticed"
    );
    Ok(())
}

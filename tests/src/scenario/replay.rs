//! Two users run jobs under per-user limits and fair share. Replaying the backup in the simulator must reproduce their
//! completion times.

use std::process::Command;

use anyhow::ensure;
use berth_proto::v1::{JobSpec, JobState};
use serde_json::Value;

use super::support::run_berth;
use super::{ScenarioMetrics, ScenarioOptions, ScenarioResult, TIMEOUT};
use crate::cluster::{ClusterOptions, TestCluster};
use crate::config::MasterSettings;
use crate::spec::{self, JobSpecExt};

/// Relative error of the mean completion time. A replay that ignored the user limit would be off by more than a third.
const MAX_ERROR: f64 = 0.1;

pub(super) fn cluster_options() -> ClusterOptions {
    let settings = MasterSettings {
        policy: Some("learned"),
        ..MasterSettings::default()
    };
    ClusterOptions {
        masters: 1,
        agents: 1,
        gpus: 3,
        settings,
        ..ClusterOptions::default()
    }
}

pub(super) async fn run(cluster: &TestCluster, options: &ScenarioOptions) -> ScenarioResult {
    let client = cluster.client()?;
    run_berth(cluster, &["queue", "set", "default", "--user-limit", "2"]).await?;
    let mut jobs = Vec::new();
    for (user, count, gpus) in [("ada", 4, 2), ("bob", 3, 1)] {
        let spec = JobSpec {
            user: user.to_owned(),
            ..spec::shell("train", "sleep 3").gpus(gpus)
        };
        for _ in 0..count {
            jobs.push(client.submit(&spec).await?);
        }
    }
    compare_with_replay(cluster, options, &jobs).await
}

/// Waits for all jobs of the cluster, and compares their mean completion time with that in a replay of its backup.
pub(super) async fn compare_with_replay(
    cluster: &TestCluster,
    options: &ScenarioOptions,
    jobs: &[u64],
) -> ScenarioResult {
    let mut metrics = ScenarioMetrics::default();
    let client = cluster.client()?;
    let mut recorded_s = 0.0;
    for job in jobs {
        let (status, _) = client
            .wait_state(*job, JobState::Completed, 3 * TIMEOUT)
            .await?;
        let ended_ms = status.past.last().map_or(0, |attempt| attempt.ended_ms);
        let completion_s = ended_ms.saturating_sub(status.submitted_ms) as f64 / 1000.0;
        recorded_s += completion_s / jobs.len() as f64;
    }

    let simulated_s = replay_backup(cluster).await?;
    let error = simulated_s / recorded_s - 1.0;
    metrics.record(
        "error of the replay",
        format!("{:+.1} % of {recorded_s:.1} s", 100.0 * error),
    );
    // A busy machine starts jobs late.
    let max_error = if options.timed {
        MAX_ERROR
    } else {
        2.0 * MAX_ERROR
    };
    ensure!(
        error.abs() <= max_error,
        "jobs took {recorded_s:.1} s, and {simulated_s:.1} s in the replay"
    );
    Ok(metrics)
}

/// Replays a new backup in the simulator, and returns the mean completion time in seconds.
async fn replay_backup(cluster: &TestCluster) -> anyhow::Result<f64> {
    let backup = cluster.dir().join("backup").display().to_string();
    run_berth(cluster, &["backup", &backup]).await?;
    let simulator = cluster.binaries().agent.with_file_name("berth-sim");
    let replay = Command::new(simulator)
        .args(["replay", &backup, "--policy", "learned", "--json", "-"])
        .output()?;
    let stderr = String::from_utf8_lossy(&replay.stderr);
    ensure!(replay.status.success(), "{stderr}");
    // The simulator must also print the recorded time, for comparison.
    ensure!(stderr.contains("s recorded"), "{stderr}");
    let report: Value = serde_json::from_slice(&replay.stdout)?;
    Ok(report["avg_jct_s"].as_f64().unwrap_or(0.0))
}

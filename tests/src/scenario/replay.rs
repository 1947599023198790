//! Two users' jobs run under a limit for each user and fair share. The replay of the backup takes as long as they did.

use std::process::Command;

use anyhow::ensure;
use berth_proto::v1::{JobSpec, JobState};
use serde_json::Value;

use super::{Ground, Measured, SOON};
use crate::cluster::{Cluster, Plan};
use crate::config::Settings;
use crate::spec::{self, Shape};

/// Without the limit, the replay would be off by more than a third.
const MAX_ERROR: f64 = 0.1;

pub(super) async fn run(ground: &Ground) -> anyhow::Result<Measured> {
    let settings = Settings {
        policy: Some("learned"),
        ..Settings::default()
    };
    let plan = Plan {
        masters: 1,
        agents: 1,
        gpus: 3,
        settings,
        dir: ground.dir.clone(),
        ..Plan::default()
    };
    let mut cluster = Cluster::start(plan).await?;
    let result = play(&cluster, ground).await;
    cluster.explain(result)
}

async fn play(cluster: &Cluster, ground: &Ground) -> anyhow::Result<Measured> {
    let client = cluster.client()?;
    cluster
        .berth(&["queue", "set", "default", "--user-limit", "2"])
        .await?
        .ok()?;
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
    compare(cluster, ground, &jobs).await
}

/// Waits for all jobs of the cluster, and compares their mean completion time with that in a replay of its backup.
pub(super) async fn compare(
    cluster: &Cluster,
    ground: &Ground,
    jobs: &[u64],
) -> anyhow::Result<Measured> {
    let (mut measured, client) = (Measured::default(), cluster.client()?);
    let mut recorded_s = 0.0;
    for job in jobs {
        let (view, _) = client
            .wait_state(*job, JobState::Completed, 3 * SOON)
            .await?;
        let ended_ms = view.past.last().map_or(0, |attempt| attempt.ended_ms);
        recorded_s +=
            ended_ms.saturating_sub(view.submitted_ms) as f64 / 1000.0 / jobs.len() as f64;
    }
    let backup = cluster.dir().join("backup").display().to_string();
    cluster.berth(&["backup", &backup]).await?.ok()?;
    let simulator = cluster.programs().agent.with_file_name("berth-sim");
    let replay = Command::new(simulator)
        .args(["replay", &backup, "--policy", "learned", "--json", "-"])
        .output()?;
    let said = String::from_utf8_lossy(&replay.stderr);
    ensure!(
        replay.status.success() && said.contains("s recorded"),
        "{said}"
    );
    let simulated_s = serde_json::from_slice::<Value>(&replay.stdout)?["avg_jct_s"]
        .as_f64()
        .unwrap_or(0.0);
    let error = simulated_s / recorded_s - 1.0;
    measured.say(
        "error of the replay",
        format!("{:+.1} % of {recorded_s:.1} s", 100.0 * error),
    );
    // A busy machine starts jobs late.
    let most = if ground.timed {
        MAX_ERROR
    } else {
        2.0 * MAX_ERROR
    };
    ensure!(
        error.abs() <= most,
        "jobs took {recorded_s:.1} s, and {simulated_s:.1} s in the replay"
    );
    Ok(measured)
}

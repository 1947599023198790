//! Five users share the cluster for a day, sped up 480 times. Replaying the backup in the simulator must reproduce the
//! real completion times.

use std::time::Duration;

use berth_proto::v1::JobSpec;

use super::support::run_berth;
use super::{ScenarioOptions, ScenarioResult, replay};
use crate::cluster::{ClusterOptions, TestCluster};
use crate::config::MasterSettings;
use crate::spec::{self, JobSpecExt};

const JOBS: u64 = 90;
const ARRIVAL_GAP: Duration = Duration::from_secs(2);
/// User, workers, GPUs per worker, and typical runtime in milliseconds. The total demand roughly fills the cluster.
const USERS: [(&str, u32, u32, u64); 5] = [
    ("sweep", 1, 1, 3_000),
    ("tune", 1, 2, 6_000),
    ("long", 1, 1, 16_000),
    ("gang", 2, 2, 6_000),
    ("wide", 3, 2, 4_000),
];

pub(super) fn cluster_options() -> ClusterOptions {
    ClusterOptions {
        masters: 1,
        agents: 4,
        gpus: 2,
        settings: MasterSettings {
            policy: Some("learned"),
            ..MasterSettings::default()
        },
        ..ClusterOptions::default()
    }
}

pub(super) async fn run(cluster: &TestCluster, options: &ScenarioOptions) -> ScenarioResult {
    run_berth(cluster, &["queue", "set", "default", "--max-delay", "15s"]).await?;
    let client = cluster.client()?;
    let mut jobs = Vec::new();
    let mut arrivals = tokio::time::interval(ARRIVAL_GAP);
    for number in 0..JOBS {
        arrivals.tick().await;
        // Users take turns to submit three jobs: a plain one, one with a runtime estimate, and one with a time limit.
        let (user, workers, gpus, typical_ms) = USERS[(number / 3) as usize % USERS.len()];
        // A stride of 37 scatters the runtimes over 50 to 150 % of the typical one.
        let percent = 50 + (number * 37) % 100;
        let run_ms = typical_ms * percent / 100;
        let script = format!("sleep {}", run_ms as f64 / 1000.0);
        let spec = JobSpec {
            user: user.to_owned(),
            expected_ms: if number % 3 == 1 { typical_ms } else { 0 },
            time_limit_ms: if number % 3 == 2 { 10 * typical_ms } else { 0 },
            ..spec::shell("train", &script).workers(workers).gpus(gpus)
        };
        jobs.push(client.submit(&spec).await?);
    }
    replay::compare_with_replay(cluster, options, &jobs).await
}

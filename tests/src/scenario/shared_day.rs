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

struct UserProfile {
    name: &'static str,
    workers: u32,
    gpus_per_worker: u32,
    typical_run_ms: u64,
}

/// The total demand roughly fills the cluster.
#[rustfmt::skip]
const USERS: &[UserProfile] = &[
    UserProfile { name: "sweep", workers: 1, gpus_per_worker: 1, typical_run_ms: 3_000 },
    UserProfile { name: "tune", workers: 1, gpus_per_worker: 2, typical_run_ms: 6_000 },
    UserProfile { name: "long", workers: 1, gpus_per_worker: 1, typical_run_ms: 16_000 },
    UserProfile { name: "gang", workers: 2, gpus_per_worker: 2, typical_run_ms: 6_000 },
    UserProfile { name: "wide", workers: 3, gpus_per_worker: 2, typical_run_ms: 4_000 },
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
    // At this speed, 15 s correspond to two hours.
    run_berth(cluster, &["queue", "set", "default", "--max-delay", "15s"]).await?;
    let client = cluster.client()?;
    let mut jobs = Vec::new();
    let mut arrivals = tokio::time::interval(ARRIVAL_GAP);
    for number in 0..JOBS {
        arrivals.tick().await;
        // Users take turns to submit three jobs: a plain one, one with a runtime estimate, and one with a time limit.
        let user = &USERS[(number / 3) as usize % USERS.len()];
        let typical_ms = user.typical_run_ms;
        // A stride of 37 scatters the runtimes over 50 to 150 % of the typical one.
        let percent = 50 + (number * 37) % 100;
        let run_ms = typical_ms * percent / 100;
        let script = format!("sleep {}", run_ms as f64 / 1000.0);
        let spec = JobSpec {
            user: user.name.to_owned(),
            expected_ms: if number % 3 == 1 { typical_ms } else { 0 },
            time_limit_ms: if number % 3 == 2 { 10 * typical_ms } else { 0 },
            ..spec::shell("train", &script)
                .workers(user.workers)
                .gpus(user.gpus_per_worker)
        };
        jobs.push(client.submit(&spec).await?);
    }
    replay::compare_with_replay(cluster, options, &jobs).await
}

//! A day of five users with gangs, 480 times as fast. The replay of the backup takes as long as the real daemons did.

use std::time::Duration;

use berth_proto::v1::JobSpec;

use super::{Ground, Measured, replay};
use crate::cluster::{Cluster, Plan};
use crate::config::Settings;
use crate::spec::{self, Shape};

const JOBS: u64 = 90;
const ARRIVAL_GAP: Duration = Duration::from_secs(2);
/// Name, workers, GPUs of each, and the usual runtime in milliseconds. Together they ask for about all GPUs.
const USERS: [(&str, u32, u32, u64); 5] = [
    ("sweep", 1, 1, 3_000),
    ("tune", 1, 2, 6_000),
    ("long", 1, 1, 16_000),
    ("gang", 2, 2, 6_000),
    ("wide", 3, 2, 4_000),
];

pub(super) async fn run(ground: &Ground) -> anyhow::Result<Measured> {
    let plan = Plan {
        masters: 1,
        agents: 4,
        gpus: 2,
        settings: Settings {
            policy: Some("learned"),
            ..Settings::default()
        },
        dir: ground.dir.clone(),
        ..Plan::default()
    };
    let mut cluster = Cluster::start(plan).await?;
    let result = play(&cluster, ground).await;
    cluster.explain(result)
}

async fn play(cluster: &Cluster, ground: &Ground) -> anyhow::Result<Measured> {
    cluster
        .berth(&["queue", "set", "default", "--max-delay", "15s"])
        .await?
        .ok()?;
    let (client, mut jobs) = (cluster.client()?, Vec::new());
    let mut arrivals = tokio::time::interval(ARRIVAL_GAP);
    for number in 0..JOBS {
        arrivals.tick().await;
        let (user, workers, gpus, usual_ms) = USERS[(number / 3) as usize % USERS.len()];
        let run_ms = usual_ms * (50 + number * 37 % 100) / 100;
        let script = format!("sleep {}", run_ms as f64 / 1000.0);
        let spec = JobSpec {
            user: user.to_owned(),
            expected_ms: if number % 3 == 1 { usual_ms } else { 0 },
            time_limit_ms: if number % 3 == 2 { 10 * usual_ms } else { 0 },
            ..spec::shell("train", &script).workers(workers).gpus(gpus)
        };
        jobs.push(client.submit(&spec).await?);
    }
    replay::compare(cluster, ground, &jobs).await
}

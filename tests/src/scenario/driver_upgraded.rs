//! The driver's files are upgraded under a running agent, so new processes cannot use any GPU. The only node is at fault: its
//! job is not charged, the reason has the driver's words, and the job runs once the driver is whole again.

use anyhow::ensure;
use berth_fake_nvml::scenario::Scenario;
use berth_proto::v1::{self, JobState};

use super::{Ground, Measured, SOON};
use crate::cluster::{Cluster, Plan};
use crate::spec::{self, Shape};

pub(super) async fn run(ground: &Ground) -> anyhow::Result<Measured> {
    let plan = Plan {
        masters: 1,
        agents: 1,
        driver_gpus: Some(1),
        dir: ground.dir.clone(),
        ..Plan::default()
    };
    let mut cluster = Cluster::start(plan).await?;
    let outcome = upgraded(&mut cluster).await;
    cluster.explain(outcome)
}

async fn upgraded(cluster: &mut Cluster) -> anyhow::Result<Measured> {
    let client = cluster.client()?;
    let [go, whole] = ["go", "whole"].map(|name| cluster.dir().join(name));
    let script = format!("until test -e {go:?}; do sleep 0.05; done; test -e {whole:?}");
    let job = spec::shell("cuda", &script).gpus(1).max_restarts(0);
    let job = client.submit(&job).await?;
    client.wait_state(job, JobState::Running, SOON).await?;
    let mut scenario = Scenario::healthy(1);
    scenario.version_mismatch = true;
    cluster.play(0, &scenario)?;
    std::fs::write(go, "")?;
    let has_ended = |view: &v1::Job| !view.past.is_empty();
    let (view, _) = client.wait(job, "has failed once", SOON, has_ended).await?;
    ensure!(
        view.state() == JobState::Pending,
        "it is {:?}",
        view.state()
    );
    let told = cluster.berth(&["job", &job.to_string()]).await?.ok()?;
    ensure!(told.contains("version mismatch"), "{told}");

    std::fs::write(whole, "")?;
    cluster.play(0, &Scenario::healthy(1))?;
    let (view, took) = client
        .wait_state(job, JobState::Completed, 2 * SOON)
        .await?;
    ensure!(view.restarts == 0, "the job was charged");
    let mut measured = Measured::default();
    measured.time("from the repair to the job's end", took);
    Ok(measured)
}

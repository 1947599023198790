//! A gang makes no more steps, because one rank waits for ever: that is found within three steps and 5 s, the stacks of all
//! ranks are in their logs, and the gang goes on from its checkpoint.

use std::time::{Duration, Instant};

use anyhow::ensure;

use super::{Ground, Measured, SOON, end, epoch, nothing_held, wait_for};
use crate::cluster::Cluster;
use crate::stragglers::{self, Gang, STEP};

/// Steps after which there is a checkpoint.
const SAVED: u64 = 25;

pub(super) async fn run(ground: &Ground) -> anyhow::Result<Measured> {
    let plan = Gang::plan(ground.dir.clone());
    let mut cluster = Cluster::start(plan).await?;
    let result = play(&mut cluster, ground).await;
    cluster.explain(result)
}

async fn play(cluster: &mut Cluster, ground: &Ground) -> anyhow::Result<Measured> {
    let mut measured = Measured::default();
    let client = cluster.client()?;
    let gang = Gang::start(&client, u64::MAX, |job| {
        let timeout = "berth.hang-timeout-ms".to_owned();
        job.labels.insert(timeout, "12000".into());
    })
    .await?;
    gang.reach(&client, SAVED).await?;

    let since = stragglers::next_event(&client).await?;
    gang.grounds[2].delay_input(Duration::from_secs(86_400));
    let silent = Instant::now();
    gang.event(&client, "job.hangs", since, SOON).await?;
    let found = silent.elapsed();
    // The step under way when the input failed still ended.
    let bound = STEP * 4 + Duration::from_secs(5);
    ground.measure(&mut measured, "found after", found, bound)?;
    let shown = || {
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
    wait_for("every rank's stack is in its log", SOON, shown).await?;

    gang.event(&client, "job.hung", since, SOON).await?;
    gang.grounds[2].delay_input(Duration::ZERO);
    let restarted = |view: &berth_proto::v1::Job| epoch(view) == 2;
    let (view, _) = client.wait(gang.job, "restarts", SOON, restarted).await?;
    ensure!(view.restarts == 1, "a hang is charged to the job");
    gang.reach(&client, SAVED + 5).await?;
    measured.time("steps again after", silent.elapsed());
    end(cluster, &client, gang.job).await?;
    nothing_held(&client, SOON).await?;
    Ok(measured)
}

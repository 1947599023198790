//! What is done about slow ranks, and what it wins back: one that computes slowly gets less of each batch, one with a bad link
//! goes on from the checkpoint on another node.

use anyhow::ensure;

use super::{Ground, Measured, SOON, end, epoch, nothing_held};
use crate::cluster::Cluster;
use crate::stragglers::{self, Gang, Trouble};

/// Steps that a pace is measured over.
const STEPS: u64 = 15;
/// And one in trouble: fewer, because cures do not wait.
const IN_TROUBLE: u64 = 5;
/// This part of the lost pace comes back, on a host that has nothing else to do.
const WON: f64 = 0.6;

pub(super) async fn run(ground: &Ground) -> anyhow::Result<Measured> {
    let plan = Gang::plan(ground.dir.clone());
    let mut cluster = Cluster::start(plan).await?;
    let result = play(&mut cluster, ground).await;
    cluster.explain(result)
}

async fn play(cluster: &mut Cluster, ground: &Ground) -> anyhow::Result<Measured> {
    let mut measured = Measured::default();
    let client = cluster.client()?;
    for (trouble, rank, epochs, what) in [
        (Trouble::Stops, 2, 1, "less of each batch"),
        (Trouble::Network, 3, 2, "moves away"),
    ] {
        let gang = Gang::start(&client, u64::MAX, |_| ()).await?;
        gang.reach(&client, 25).await?;
        let whole = gang.pace(&client, STEPS).await?;
        let since = stragglers::next_event(&client).await?;
        let node = gang.task(cluster, rank)?.agent;
        let slowed = gang.trouble(cluster, rank, trouble)?;
        let slow = gang.pace(&client, IN_TROUBLE).await?;
        let cured = gang.event(&client, "job.cured", since, SOON).await?;
        ensure!(cured.contains(what), "another cure than `{what}`: {cured}");
        let runs = |view: &berth_proto::v1::Job| epoch(view) == epochs;
        client.wait(gang.job, "goes on", SOON, runs).await?;
        // The trouble goes on: what comes back is the cure's.
        let now = gang.step(&client).await?;
        gang.reach(&client, now + 8).await?;
        let after = gang.pace(&client, STEPS).await?;
        drop(slowed);
        let uses_it = cluster
            .tasks_of(gang.job)
            .iter()
            .any(|task| task.agent == node);
        ensure!(
            uses_it == (epochs == 1),
            "{what}, but the slow rank's node is in use: {uses_it}"
        );
        let won = (after - slow) / (whole - slow);
        let text = format!(
            "{whole:.2} steps/s, {slow:.2} in trouble, {after:.2} cured: {:.0} %",
            won * 100.0
        );
        measured.say(&format!("{}: {what}", trouble.name()), text);
        ensure!(
            won >= WON / f64::from(ground.slack()),
            "only {:.0} % of the pace came back",
            won * 100.0
        );
        end(cluster, &client, gang.job).await?;
    }
    nothing_held(&client, SOON).await?;
    Ok(measured)
}

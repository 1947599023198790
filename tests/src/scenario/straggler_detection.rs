//! Ranks of a training gang are slowed down one after the other, each in another way: the right one is named, with the cause,
//! within a few steps. What must hold of many gangs is measured in the simulator.

use anyhow::ensure;

use super::{Ground, Measured, SOON, end, nothing_held};
use crate::cluster::Cluster;
use crate::stragglers::{self, Gang, Trouble};

/// A slow rank is named within so many steps.
const STEPS: u64 = 10;

pub(super) async fn run(ground: &Ground) -> anyhow::Result<Measured> {
    ensure!(
        Trouble::ALL.into_iter().all(Trouble::is_possible),
        "no CPU quota can be set. hint: run this as root, on a host whose control groups have the controller `cpu`"
    );
    let plan = Gang::plan(ground.dir.clone());
    let mut cluster = Cluster::start(plan).await?;
    let result = play(&mut cluster, ground).await;
    cluster.explain(result)
}

async fn play(cluster: &mut Cluster, ground: &Ground) -> anyhow::Result<Measured> {
    let mut measured = Measured::default();
    let client = cluster.client()?;
    let gang = Gang::start(&client, u64::MAX, |job| {
        job.labels.insert("berth.cure-slow".into(), "0".into());
    })
    .await?;
    gang.reach(&client, 15).await?;
    for (number, trouble) in Trouble::ALL.into_iter().enumerate() {
        // Rank 0 has no link to itself.
        let rank = 1 + number % (stragglers::RANKS - 1);
        let since = stragglers::next_event(&client).await?;
        let from = gang.step(&client).await?;
        let slowed = gang.trouble(cluster, rank, trouble)?;
        let event = gang.event(&client, "job.slow", since, SOON).await?;
        let steps = gang.step(&client).await? - from;
        let expected = format!("rank {rank} on node");
        ensure!(event.contains(&expected), "not {expected}: {event}");
        let expected = format!("cause {}:", trouble.cause());
        ensure!(event.contains(&expected), "not {expected} {event}");
        let most = STEPS * u64::from(ground.slack());
        ensure!(steps <= most, "{steps} steps until {event}");
        measured.say(
            &format!("{}: named after", trouble.name()),
            format!("{steps} steps"),
        );
        drop(slowed);
        gang.event(&client, "job.recovered", since, SOON).await?;
    }
    end(cluster, &client, gang.job).await?;
    nothing_held(&client, SOON).await?;
    Ok(measured)
}

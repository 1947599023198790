//! A node is out of reach for seconds under a gang that saves nothing. Elsewhere that is a start from the beginning.

use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use berth_proto::v1::{JobState, NodeState};

use super::{Ground, HEAL, Measured, SOON, end, epoch, nothing_held, wait_for};
use crate::client::{Client, summary};
use crate::cluster::{Cluster, Plan};
use crate::ledger::Ledger;
use crate::procfs;
use crate::spec::{self, Shape};

/// For how long.
const CUT: Duration = Duration::from_secs(7);

pub(super) async fn run(ground: &Ground) -> anyhow::Result<Measured> {
    let plan = Plan {
        agents: 3,
        proxied: true,
        dir: ground.dir.clone(),
        short_detectors: true,
        ..Plan::default()
    };
    let mut cluster = Cluster::start(plan).await?;
    let mut measured = Measured::default();
    let mut outcome = cut(&mut cluster, ground, &mut measured).await;
    if outcome.is_ok() {
        outcome = dead(&mut cluster, ground, &mut measured).await;
    }
    cluster.explain(outcome).map(|()| measured)
}

/// Two workers on two of three nodes that count their steps and save none of them.
async fn gang(client: &Client, ledger: &Ledger) -> anyhow::Result<u64> {
    let steps = format!(
        "{} && while {}; do sleep 0.1; done",
        ledger.write("start"),
        ledger.write("step")
    );
    let gang = spec::shell("steps", &steps).workers(2).gpus(2);
    let job = client.submit(&gang).await?;
    client.wait_state(job, JobState::Running, SOON).await?;
    let both = || ledger.counts("step").values().filter(|n| **n > 10).count() == 2;
    wait_for("both workers make steps", SOON, both).await?;
    Ok(job)
}

async fn cut(
    cluster: &mut Cluster,
    ground: &Ground,
    measured: &mut Measured,
) -> anyhow::Result<()> {
    let client = cluster.client()?;
    let ledger = Ledger::new(cluster.dir(), "cut");
    let job = gang(&client, &ledger).await?;
    let before = cluster.tasks_of(job);
    let away = before.first().context("it runs")?.agent;
    let name = cluster.agents[away].name.clone();

    cluster.cut_agent(away);
    let cut = Instant::now();
    client
        .wait_node(&name, NodeState::Lost, false, ground.within(HEAL))
        .await?;
    measured.time("lost after the cut", cut.elapsed());
    let why = cluster.berth(&["why", &job.to_string()]).await?.ok()?;
    ensure!(
        why.contains(&format!("{name} is lost: waits for its return until")),
        "`berth why` does not say what is waited for: {why}"
    );
    tokio::time::sleep(CUT.saturating_sub(cut.elapsed())).await;
    let steps = ledger.lines().len();
    cluster.heal();
    measured.time("cut for", cut.elapsed());
    let (view, back) = client
        .wait_state(job, JobState::Running, ground.within(HEAL))
        .await?;
    measured.time("goes on after the heal", back);
    let more = || ledger.lines().len() > steps + 20;
    wait_for("steps go on", SOON, more).await?;
    ensure!(
        epoch(&view) == 1 && ledger.of(job, "start").len() == 2,
        "a cut of seconds cost a restart: {}",
        summary(&view)
    );
    ensure!(
        cluster.tasks_of(job) == before,
        "other processes than before: {:?}",
        cluster.tasks_of(job)
    );
    end(cluster, &client, job).await?;
    nothing_held(&client, ground.within(HEAL)).await?;
    Ok(())
}

/// The node is dead: the gang starts elsewhere, once it has waited for as long as that was cheaper.
async fn dead(
    cluster: &mut Cluster,
    ground: &Ground,
    measured: &mut Measured,
) -> anyhow::Result<()> {
    let client = cluster.client()?;
    let ledger = Ledger::new(cluster.dir(), "dead");
    let job = gang(&client, &ledger).await?;
    let away = cluster.tasks_of(job).first().context("it runs")?.agent;
    cluster.kill_node(away);
    let killed = Instant::now();
    let anew = || ledger.of(job, "start").len() == 4;
    wait_for("the gang starts elsewhere", SOON, anew).await?;
    measured.time("starts elsewhere after the node died", killed.elapsed());
    let (view, _) = client.wait_state(job, JobState::Running, SOON).await?;
    ensure!(
        epoch(&view) == 2,
        "attempt 2 was expected: {}",
        summary(&view)
    );
    let old = ledger.of(job, "start");
    let old = old.iter().filter(|line| line.copy.epoch == 1);
    for line in old {
        ensure!(!procfs::alive(line.pid), "an old copy lives: {line:?}");
    }
    end(cluster, &client, job).await?;
    nothing_held(&client, ground.within(HEAL)).await?;
    Ok(())
}

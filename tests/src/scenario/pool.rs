//! A pool has no node until a gang waits: it gets as many as the gang needs, once, and gives them back when they idle, though
//! nobody else ever waits. Two jobs on a node each move together. The provider is the one of `examples/pools`, which starts agents on this host.

use std::fs;
use std::io::Write;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, ensure};
use berth_proto::v1;
use v1::JobState;

use super::{Ground, Measured, SOON, elastic, end, epoch};
use crate::client::Client;
use crate::cluster::{Cluster, Plan};
use crate::config::Settings;
use crate::ports::Ports;
use crate::spec::{self, Shape};
use crate::wait;

/// Nodes of the pool lend so many ports to gangs each.
const PORTS_EACH: u16 = 50;
const MOST_NODES: u16 = 4;
/// Runs for longer than a node of the pool may idle.
const OUTLASTS_IDLING: &str = "sleep 5";

pub(super) async fn run(ground: &Ground) -> anyhow::Result<Measured> {
    let plan = Plan {
        masters: 1,
        agents: 0,
        settings: Settings {
            policy: Some("autoscale:scan=1,idle=3,consolidate=yes+fifo"),
            ..Settings::default()
        },
        dir: ground.dir.clone(),
        short_detectors: true,
        ..Plan::default()
    };
    let mut cluster = Cluster::lay_out(plan).await?;
    let result = play(&mut cluster).await;
    cluster.explain(result)
}

async fn play(cluster: &mut Cluster) -> anyhow::Result<Measured> {
    let mut measured = Measured::default();
    let provider = provider(cluster)?;
    let master = cluster.master(1)?.config.clone();
    let mut file = fs::File::options().append(true).open(master)?;
    write!(
        file,
        "[[pools]]\nname = \"burst\"\nmax_nodes = {MOST_NODES}\nscale_up = {provider:?}\nscale_down = {provider:?}\n\
         gpus = 2\ngpu = \"a100\"\ncpus = 16\nmemory = \"16GiB\"\nboot_time = \"5s\"\n"
    )?;
    cluster.start_master(1)?;
    cluster.ready().await?;
    let client = cluster.client()?;
    ensure!(client.nodes().await?.is_empty(), "nobody needs a node yet");

    let gang = client
        .submit(&spec::shell("gang", OUTLASTS_IDLING).workers(4).gpus(1))
        .await?;
    let (_, took) = client.wait_state(gang, JobState::Running, SOON).await?;
    measured.time(
        "submission to a gang that runs on nodes that were not there",
        took,
    );
    let nodes = client.nodes().await?.len();
    ensure!(nodes == 2, "{nodes} nodes for a gang that needs 2");
    measured.say("nodes that came for a gang of 4 GPUs", nodes);
    client.wait_state(gang, JobState::Completed, SOON).await?;
    measured.time("idle nodes given back", shrinks_to(&client, 0).await?);

    let single = client
        .submit(&spec::shell("single", "sleep 600").gpus(1))
        .await?;
    let beside = submit(cluster).await?;
    let runs = async |job| client.wait_state(job, JobState::Running, SOON).await;
    runs(single).await?;
    runs(beside).await?;
    let nodes = there(&client).await?;
    ensure!(nodes == 1, "{nodes} nodes for two jobs of one GPU");
    let alone = submit(cluster).await?;
    runs(alone).await?;
    end(cluster, &client, single).await?;
    let took = shrinks_to(&client, 1).await?;
    measured.time("two nodes with a job each, until one has both", took);
    let (one, _) = runs(beside).await?;
    let (other, _) = runs(alone).await?;
    ensure!(epoch(&one) + epoch(&other) == 3, "one has moved, once");
    end(cluster, &client, beside).await?;
    end(cluster, &client, alone).await?;
    Ok(measured)
}

/// Submits a job of one GPU that saves once a second and never ends.
async fn submit(cluster: &Cluster) -> anyhow::Result<u64> {
    let set = ["groups.0.workers=1", "checkpoint.every=\"1s\""];
    elastic::submit(cluster, u64::MAX, &set).await
}

/// Nodes that are in contact.
async fn there(client: &Client) -> anyhow::Result<usize> {
    let nodes = client.nodes().await?;
    Ok(nodes.iter().filter(|node| node.connected).count())
}

/// Waits until only so many nodes are there.
async fn shrinks_to(client: &Client, count: usize) -> anyhow::Result<Duration> {
    let look = async || match there(client).await {
        Ok(left) if left == count => Ok(()),
        Ok(left) => Err(format!("{left} nodes are still there")),
        Err(error) => Err(format!("{error:#}")),
    };
    Ok(wait::until("idle nodes are gone", SOON, look).await?.1)
}

/// The example provider with its settings, and the configuration that its agents share.
fn provider(cluster: &Cluster) -> anyhow::Result<PathBuf> {
    let home = cluster.dir().join("pool");
    fs::create_dir_all(&home)?;
    let agent = format!(
        "masters = {:?}\ncpus = 16\nmemory = \"16GiB\"\nmetrics = \"off\"\n[labels]\npool = \"burst\"\n\
         [[gpus]]\nmodel = \"a100\"\nmemory = \"40GiB\"\ncount = 2\n",
        cluster.addresses()
    );
    fs::write(home.join("agent.toml"), agent)?;
    let example = Path::new(env!("CARGO_MANIFEST_DIR")).join("../examples/pools/local");
    let programs = cluster
        .programs()
        .agent
        .parent()
        .context("it lies somewhere")?;
    let text = format!(
        "#!/bin/sh\nexport BERTH_POOL_HOME={home:?} BERTH_POOL_PORT={} PATH={programs:?}:$PATH\nexec {example:?} \"$@\"\n",
        Ports::new().range(PORTS_EACH * MOST_NODES)?
    );
    let path = home.join("provider");
    fs::write(&path, text)?;
    fs::set_permissions(&path, fs::Permissions::from_mode(0o755))?;
    Ok(path)
}

//! An empty pool scales up by exactly the nodes that a pending gang needs, and releases them once idle, even though no
//! other job is pending. Two jobs on separate nodes are then consolidated onto one.
//!
//! Uses the provider in `examples/pools`, which starts agents on this host.

use std::fs;
use std::io::Write;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, ensure};
use berth_proto::v1::JobState;

use super::support::{cancel_job, latest_epoch, poll, wait_completed, wait_running};
use super::{ScenarioMetrics, ScenarioOptions, ScenarioResult, TIMEOUT, elastic};
use crate::client::TestClient;
use crate::cluster::{ClusterOptions, TestCluster};
use crate::config::MasterSettings;
use crate::ports::PortAllocator;
use crate::spec::{self, JobSpecExt};

/// Ports that each pool node allocates to gangs.
const PORTS_PER_NODE: u16 = 50;
const MAX_NODES: u16 = 4;
/// Runs for longer than the pool's idle timeout.
const GANG_SCRIPT: &str = "sleep 5";

pub(super) fn cluster_options() -> ClusterOptions {
    ClusterOptions {
        masters: 1,
        agents: 0,
        settings: MasterSettings {
            // Check every second, and release a node after three idle seconds.
            policy: Some("autoscale:scan=1,idle=3,consolidate=yes+fifo"),
            ..MasterSettings::default()
        },
        production_timeouts: true,
        ..ClusterOptions::default()
    }
}

pub(super) async fn run(cluster: &mut TestCluster, _: &ScenarioOptions) -> ScenarioResult {
    let mut metrics = ScenarioMetrics::default();
    add_pool(cluster)?;
    cluster.start_master(1)?;
    cluster.wait_ready().await?;
    let client = cluster.client()?;
    ensure!(client.nodes().await?.is_empty(), "the pool is not empty");

    // Pool nodes have two GPUs each.
    let gang = client
        .submit(&spec::shell("gang", GANG_SCRIPT).workers(4).gpus(1))
        .await?;
    let (_, elapsed) = client.wait_state(gang, JobState::Running, TIMEOUT).await?;
    metrics.record_time(
        "time from submission until a gang runs on new nodes",
        elapsed,
    );
    let nodes = client.nodes().await?.len();
    ensure!(nodes == 2, "{nodes} nodes for a gang that needs 2");
    metrics.record("nodes added for a gang of 4 GPUs", nodes);
    wait_completed(&client, gang).await?;
    metrics.record_time(
        "time to give back idle nodes",
        wait_for_size(&client, 0).await?,
    );

    let single = client
        .submit(&spec::shell("single", "sleep 600").gpus(1))
        .await?;
    let colocated = submit_elastic(cluster).await?;
    wait_running(&client, single).await?;
    wait_running(&client, colocated).await?;
    let nodes = connected_nodes(&client).await?;
    ensure!(nodes == 1, "{nodes} nodes for two jobs of one GPU");

    // A third job needs a second node. Cancelling the first job then leaves both nodes half empty.
    let separate = submit_elastic(cluster).await?;
    wait_running(&client, separate).await?;
    cancel_job(cluster, &client, single).await?;
    let elapsed = wait_for_size(&client, 1).await?;
    metrics.record_time("time to move two nodes' jobs onto one", elapsed);
    let first = wait_running(&client, colocated).await?;
    let second = wait_running(&client, separate).await?;
    // One job is still in attempt 1, and the other is in attempt 2.
    ensure!(
        latest_epoch(&first) + latest_epoch(&second) == 3,
        "exactly one of the jobs must move, once"
    );
    cancel_job(cluster, &client, colocated).await?;
    cancel_job(cluster, &client, separate).await?;
    Ok(metrics)
}

/// Submits an endless one-GPU job that checkpoints every second.
async fn submit_elastic(cluster: &TestCluster) -> anyhow::Result<u64> {
    let overrides = ["groups.0.workers=1", "checkpoint.every=\"1s\""];
    elastic::submit(cluster, u64::MAX, &overrides).await
}

async fn connected_nodes(client: &TestClient) -> anyhow::Result<usize> {
    let nodes = client.nodes().await?;
    Ok(nodes.iter().filter(|node| node.connected).count())
}

/// Waits until exactly `count` nodes are connected.
async fn wait_for_size(client: &TestClient, count: usize) -> anyhow::Result<Duration> {
    let (_, elapsed) = poll("idle nodes are gone", TIMEOUT, async || {
        let size = connected_nodes(client).await?;
        ensure!(size == count, "{size} nodes are connected");
        Ok(())
    })
    .await?;
    Ok(elapsed)
}

/// Appends the pool to the master's configuration.
pub fn add_pool(cluster: &TestCluster) -> anyhow::Result<()> {
    let provider = write_provider(cluster)?;
    let config = &cluster.master(1)?.config;
    let mut file = fs::File::options().append(true).open(config)?;
    write!(
        file,
        "[[pools]]\nname = \"burst\"\nmax_nodes = {MAX_NODES}\nscale_up = {provider:?}\nscale_down = {provider:?}\n\
         gpus = 2\ngpu = \"a100\"\ngpu_memory = \"40GiB\"\ncpus = 16\nmemory = \"16GiB\"\nboot_time = \"5s\"\n"
    )?;
    Ok(())
}

/// Writes a wrapper for the example provider and its agents' configuration, and returns the wrapper's path.
fn write_provider(cluster: &TestCluster) -> anyhow::Result<PathBuf> {
    let home = cluster.dir().join("pool");
    fs::create_dir_all(&home)?;
    let agent = format!(
        "masters = {:?}\ncpus = 16\nmemory = \"16GiB\"\nmetrics = \"off\"\n[labels]\npool = \"burst\"\n\
         [[gpus]]\nmodel = \"a100\"\nmemory = \"40GiB\"\ncount = 2\n",
        cluster.addresses()
    );
    fs::write(home.join("agent.toml"), agent)?;

    let example = Path::new(env!("CARGO_MANIFEST_DIR")).join("../examples/pools/local");
    let bin_dir = cluster
        .binaries()
        .agent
        .parent()
        .context("the agent's binary has no directory")?;
    let text = format!(
        "#!/bin/sh\nexport BERTH_POOL_HOME={home:?} BERTH_POOL_PORT={} PATH={bin_dir:?}:$PATH\nexec {example:?} \"$@\"\n",
        PortAllocator::new().allocate_range(PORTS_PER_NODE * MAX_NODES)?
    );
    let path = home.join("provider");
    fs::write(&path, text)?;
    fs::set_permissions(&path, fs::Permissions::from_mode(0o755))?;
    Ok(path)
}

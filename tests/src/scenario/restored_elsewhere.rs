//! All masters are destroyed, and restored on other addresses. Their agents find them once their configuration says where,
//! without a restart, and what runs goes on.

use std::time::{Duration, Instant};

use anyhow::ensure;
use berth_proto::v1::{JobState, NodeState};

use super::{Ground, Measured, SOON, endless, only_copy};
use crate::client::Client;
use crate::cluster::{Cluster, Plan};
use crate::ledger::Ledger;
use crate::spec::{self, Shape};

/// Longer than a node may usually be silent before its jobs restart elsewhere.
const A_WHILE: Duration = Duration::from_secs(8);

pub(super) async fn run(ground: &Ground) -> anyhow::Result<Measured> {
    let plan = Plan {
        agents: 2,
        dir: ground.dir.clone(),
        short_detectors: true,
        ..Plan::default()
    };
    let mut cluster = Cluster::start(plan).await?;
    let outcome = moved(&mut cluster).await;
    cluster.explain(outcome)
}

async fn moved(cluster: &mut Cluster) -> anyhow::Result<Measured> {
    let mut measured = Measured::default();
    let ledger = Ledger::new(cluster.dir(), "ledger");
    let mut running = Vec::new();
    // Each takes a node of its own.
    for _ in 0..2 {
        running.push(endless(cluster, &cluster.client()?, &ledger, |job| job.gpus(2)).await?);
    }
    let file = cluster.dir().join("backup").display().to_string();
    cluster.berth(&["backup", &file]).await?.ok()?;

    let began = Instant::now();
    restored(cluster, &file).await?;
    let client = cluster.client()?;
    client.leader().await?;
    // Somebody has to write into the configuration of every agent.
    tokio::time::sleep(A_WHILE).await;
    for number in 0..2 {
        cluster.tell_agent_of_masters(number)?;
    }
    everybody_is_back(&client).await?;
    measured.time("both agents are back after", began.elapsed());
    for (job, task) in &running {
        client.wait_state(*job, JobState::Running, SOON).await?;
        let now = only_copy(cluster, *job)?;
        ensure!(now == *task, "job {job} is another process: {now:?}");
    }

    // An agent that starts again finds them, too, and takes work.
    cluster.kill_agent(0);
    cluster.start_agent(0)?;
    everybody_is_back(&client).await?;
    for (job, task) in &running {
        ensure!(
            only_copy(cluster, *job)? == *task,
            "job {job} was disturbed"
        );
        client.cancel(*job).await?;
        client.wait_state(*job, JobState::Cancelled, SOON).await?;
    }
    let both = client
        .submit(&spec::shell("gang", "true").workers(2).gpus(2))
        .await?;
    client.wait_state(both, JobState::Completed, SOON).await?;
    Ok(measured)
}

/// Three new masters, each made from the same backup with the same list of masters.
pub(super) async fn restored(cluster: &mut Cluster, file: &str) -> anyhow::Result<()> {
    cluster.move_masters().await?;
    let masters: Vec<(u64, String)> = (cluster.masters.values())
        .map(|master| (master.id, format!("{}={}", master.id, master.address)))
        .collect();
    for (id, _) in &masters {
        let data = cluster.master(*id)?.data_dir.display().to_string();
        let id = id.to_string();
        let mut restore = vec!["restore", file, "--data-dir", &data, "--id", &id];
        for (_, master) in &masters {
            restore.extend(["--master", master]);
        }
        cluster.berth(&restore).await?.ok()?;
    }
    masters
        .iter()
        .try_for_each(|(id, _)| cluster.start_master(*id))
}

async fn everybody_is_back(client: &Client) -> anyhow::Result<()> {
    for node in ["n1", "n2"] {
        client.wait_node(node, NodeState::Ready, true, SOON).await?;
    }
    Ok(())
}

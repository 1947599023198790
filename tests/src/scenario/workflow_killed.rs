//! The client or the leader is killed while a workflow is submitted. Elsewhere the first jobs of such a graph run, and the rest never
//! comes.

use std::collections::BTreeMap;
use std::os::unix::process::CommandExt;
use std::process::Stdio;
use std::time::Instant;

use anyhow::ensure;

use super::{Ground, Measured};
use crate::client::{Client, key};
use crate::cluster::{Cluster, Plan};

const JOBS: usize = 150;
/// When the kill comes, in eighths of the time that a submission takes.
const EIGHTHS: [u32; 5] = [2, 4, 5, 6, 7];

pub(super) async fn run(ground: &Ground) -> anyhow::Result<Measured> {
    let plan = Plan {
        agents: 1,
        dir: ground.dir.clone(),
        short_detectors: true,
        ..Plan::default()
    };
    let mut cluster = Cluster::start(plan).await?;
    let outcome = killed(&mut cluster).await;
    cluster.explain(outcome)
}

async fn killed(cluster: &mut Cluster) -> anyhow::Result<Measured> {
    let client = cluster.client()?;
    let link = |n: usize| format!("[jobs.j{n}]\nafter = 'j{}'\n", n - 1);
    let chain = String::from_iter((1..JOBS).map(link));
    let text = format!("command = 'true'\n[jobs.j0]\nhold = true\n{chain}");
    std::fs::write(cluster.dir().join("chain.toml"), text)?;
    cluster.berth(&["submit", "chain.toml"]).await?.ok()?;
    let began = Instant::now();
    cluster.berth(&["submit", "chain.toml"]).await?.ok()?;
    let (takes, mut submitted, mut came_through) = (began.elapsed(), 2, 0);
    for (eighths, kills_leader) in EIGHTHS.into_iter().flat_map(|at| [(at, false), (at, true)]) {
        let (key, leader) = (key(), client.leader().await?);
        let args = ["submit", "chain.toml", "--key", &key];
        let mut command = cluster.berth_command(&cluster.addresses().join(","), &args);
        command.stdout(Stdio::null()).stderr(Stdio::null());
        let mut submitter = command.process_group(0).spawn()?;
        tokio::time::sleep(takes * eighths / 8).await;
        if kills_leader {
            cluster.kill_master(leader);
        }
        submitter.kill()?;
        submitter.wait()?;
        if kills_leader {
            cluster.start_master(leader)?;
        }
        came_through += workflows(&client).await? - submitted;
        // Whatever became of it, the same key makes it whole, and once.
        cluster.berth(&args).await?.ok()?;
        submitted += 1;
        let count = workflows(&client).await?;
        ensure!(count == submitted, "{count} workflows of {submitted}");
    }
    let mut measured = Measured::default();
    measured.time("a submission takes", takes);
    let kills = 2 * EIGHTHS.len();
    measured.say(
        "accepted in spite of the kill",
        format!("{came_through} of {kills}"),
    );
    Ok(measured)
}

/// How many there are; each must be whole.
async fn workflows(client: &Client) -> anyhow::Result<usize> {
    let mut counts: BTreeMap<String, usize> = BTreeMap::new();
    for job in client.jobs(true).await? {
        let starts = job.spec.and_then(|spec| spec.starts).unwrap_or_default();
        *counts.entry(starts.workflow).or_default() += 1;
    }
    ensure!(counts.values().all(|jobs| *jobs == JOBS), "{counts:?}");
    Ok(counts.len())
}

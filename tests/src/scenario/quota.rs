//! Two queues share two nodes. One borrows what the other leaves idle; once the owner asks, it gets its quota back, and the
//! borrower goes on when there is room again.

use anyhow::ensure;
use berth_proto::v1::JobState;

use super::{Ground, Measured, SOON, end, endless};
use crate::cluster::{Cluster, Plan};
use crate::ledger::Ledger;
use crate::spec::{self, Shape};

/// What a job may take to stop when it is asked to: the grace of the jobs here, and the way there.
const TAKEN_BACK: std::time::Duration = std::time::Duration::from_secs(4);

pub(super) async fn run(ground: &Ground) -> anyhow::Result<Measured> {
    let plan = Plan {
        masters: 1,
        agents: 2,
        gpus: 2,
        dir: ground.dir.clone(),
        ..Plan::default()
    };
    let mut cluster = Cluster::start(plan).await?;
    let outcome = share(&cluster, ground).await;
    cluster.explain(outcome)
}

async fn share(cluster: &Cluster, ground: &Ground) -> anyhow::Result<Measured> {
    let mut measured = Measured::default();
    let client = cluster.client()?;
    let ledger = Ledger::new(cluster.dir(), "ledger");
    for queue in ["owner", "guest"] {
        let rules = ["queue", "set", queue, "--quota", "2", "--limit", "4"];
        cluster.berth(&rules).await?.ok()?;
    }
    let mut guests = Vec::new();
    for _ in 0..2 {
        let (job, _) = endless(cluster, &client, &ledger, |spec| {
            spec.in_queue("guest").gpus(2)
        })
        .await?;
        guests.push(job);
    }
    let queues = cluster.berth(&["queues", "-o", "json"]).await?.ok()?;
    let queues: serde_json::Value = serde_json::from_str(&queues)?;
    let guest = &queues["queues"][1];
    ensure!(
        guest["name"] == "guest" && guest["gpus_borrowed"] == 2.0,
        "the guest should borrow 2 GPUs: {guest}"
    );

    let asked = std::time::Instant::now();
    let owner = spec::shell("owner", &ledger.endless());
    let owner = client.submit(&owner.in_queue("owner").gpus(2)).await?;
    client.wait_state(owner, JobState::Running, SOON).await?;
    let took = asked.elapsed();
    ground.measure(
        &mut measured,
        "the owner's job runs after",
        took,
        TAKEN_BACK,
    )?;
    let states = [client.job(guests[0]).await?, client.job(guests[1]).await?];
    let running = states.iter().filter(|job| job.state() == JobState::Running);
    ensure!(running.count() == 1, "one guest stays, one makes room");

    // It is the guest's own quota that the other guest holds: nothing is taken back for the one that waits.
    let waits = (states.iter()).find(|job| job.state() != JobState::Running);
    let waits = waits.map_or(0, |job| job.id);
    let why = cluster.berth(&["why", &waits.to_string()]).await?.ok()?;
    ensure!(
        why.contains("queue guest"),
        "why says nothing of queues: {why}"
    );
    end(cluster, &client, owner).await?;
    client.wait_state(waits, JobState::Running, SOON).await?;

    let above = spec::shell("above", "true").in_queue("guest").gpus(1);
    let above = client.submit(&above).await?;
    let why = cluster.berth(&["why", &above.to_string()]).await?.ok()?;
    ensure!(
        why.contains("QOSGrpGRES") && why.contains("at its limit of 4 GPUs"),
        "why does not name the limit: {why}"
    );
    Ok(measured)
}

//! One queue borrows the idle quota of another. The owner must get its quota back when it submits a job, and the
//! preempted job must resume once capacity is free.

use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use berth_proto::v1::JobState;

use super::support::{berth_json, cancel_job, run_berth, start_endless, wait_running};
use super::{ScenarioMetrics, ScenarioOptions, ScenarioResult};
use crate::cluster::{ClusterOptions, TestCluster};
use crate::ledger::TaskLedger;
use crate::spec::{self, JobSpecExt};

/// The jobs' grace period, plus the time to deliver the stop request.
const RECLAIM_BOUND: Duration = Duration::from_secs(4);

pub(super) fn cluster_options() -> ClusterOptions {
    ClusterOptions {
        masters: 1,
        agents: 2,
        gpus: 2,
        ..ClusterOptions::default()
    }
}

pub(super) async fn run(cluster: &TestCluster, options: &ScenarioOptions) -> ScenarioResult {
    let mut metrics = ScenarioMetrics::default();
    let client = cluster.client()?;
    let ledger = TaskLedger::new(cluster.dir(), "ledger");
    for queue in ["owner", "guest"] {
        let args = ["queue", "set", queue, "--quota", "2", "--limit", "4"];
        run_berth(cluster, &args).await?;
    }
    // The guest takes all four GPUs: its own two, and the owner's.
    let mut guests = Vec::new();
    for _ in 0..2 {
        let (job, _) = start_endless(cluster, &client, &ledger, |spec| {
            spec.in_queue("guest").gpus(2)
        })
        .await?;
        guests.push(job);
    }
    let queues = berth_json(cluster, &["queues"]).await?;
    let guest = &queues["queues"][1];
    ensure!(
        guest["name"] == "guest" && guest["gpus_borrowed"] == 2.0,
        "the guest should borrow 2 GPUs: {guest}"
    );

    let started = Instant::now();
    let owner = spec::shell("owner", &ledger.endless_script());
    let owner = client.submit(&owner.in_queue("owner").gpus(2)).await?;
    wait_running(&client, owner).await?;
    let label = "time until the owner's job runs";
    options.record_bounded(&mut metrics, label, started.elapsed(), RECLAIM_BOUND)?;
    let states = [client.job(guests[0]).await?, client.job(guests[1]).await?];
    let running = states.iter().filter(|job| job.state() == JobState::Running);
    ensure!(running.count() == 1, "exactly one guest must be preempted");

    // The other guest job fills the guest queue's quota, so nothing is reclaimed for the preempted one.
    let preempted = states.iter().find(|job| job.state() != JobState::Running);
    let preempted = preempted.context("no guest was preempted")?.id;
    let explanation = run_berth(cluster, &["why", &preempted.to_string()]).await?;
    ensure!(
        explanation.contains("queue guest"),
        "`berth why` does not name the queue: {explanation}"
    );
    cancel_job(cluster, &client, owner).await?;
    wait_running(&client, preempted).await?;

    // The guest is back at its limit, which `berth why` reports under Slurm's reason code, `QOSGrpGRES`.
    let over_limit = spec::shell("above", "true").in_queue("guest").gpus(1);
    let over_limit = client.submit(&over_limit).await?;
    let explanation = run_berth(cluster, &["why", &over_limit.to_string()]).await?;
    ensure!(
        explanation.contains("QOSGrpGRES") && explanation.contains("at its limit of 4 GPUs"),
        "`berth why` does not name the limit: {explanation}"
    );
    Ok(metrics)
}

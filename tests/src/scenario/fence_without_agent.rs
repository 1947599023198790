//! The `fence` lost-node rule without a working agent: the agent is frozen while a task exits, or killed while the
//! keeper is also frozen or killed.

use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use berth_proto::v1::{JobState, LostNodeRule, NodeState};

use super::{
    HEAL_BOUND, ScenarioMetrics, ScenarioOptions, ScenarioResult, TIMEOUT, cancel_job,
    latest_epoch, wait_for,
};
use crate::client::{TestClient, job_summary};
use crate::cluster::{ClusterOptions, TestCluster};
use crate::config::MasterSettings;
use crate::ledger::TaskLedger;
use crate::process::{self, DaemonProcess};
use crate::spec::{self, JobSpecExt};
use crate::{procfs, wait};

/// Longer than the lease, but shorter than the time until the node is fenced.
const FREEZE_TIME: Duration = Duration::from_secs(5);

pub(super) fn cluster_options() -> ClusterOptions {
    ClusterOptions {
        masters: 1,
        agents: 2,
        settings: MasterSettings {
            timeouts: vec![("node", "2s"), ("lease", "4s"), ("fence_margin", "8s")],
            ..MasterSettings::default()
        },
        short_detectors: true,
        ..ClusterOptions::default()
    }
}

pub(super) async fn run(cluster: &mut TestCluster, options: &ScenarioOptions) -> ScenarioResult {
    let mut metrics = ScenarioMetrics::default();
    let client = cluster.client()?;
    exit_while_frozen(cluster, &client, options, &mut metrics).await?;
    for fault in [KeeperFault::Frozen, KeeperFault::Killed] {
        lose_agent_and_keeper(cluster, &client, fault, &mut metrics).await?;
    }
    Ok(metrics)
}

/// A task that exits while its agent is frozen must not run again.
async fn exit_while_frozen(
    cluster: &mut TestCluster,
    client: &TestClient,
    options: &ScenarioOptions,
    metrics: &mut ScenarioMetrics,
) -> anyhow::Result<()> {
    let ledger = TaskLedger::new(cluster.dir(), "frozen");
    let gate = cluster.dir().join("gate");
    let work = format!("until [ -e '{}' ]; do sleep 0.1; done", gate.display());
    let job = spec::shell("ends", &ledger.script(&work)).on_lost_node(LostNodeRule::Fence);
    let job = client.submit(&job).await?;
    client.wait_state(job, JobState::Running, TIMEOUT).await?;
    let agent = cluster.tasks_of(job).first().context("it runs")?.agent;
    let agent_pid = cluster.agents[agent]
        .daemon
        .as_ref()
        .map(DaemonProcess::pid);
    let agent_pid = agent_pid.context("the agent runs")?;

    process::freeze(agent_pid);
    let started = Instant::now();
    std::fs::write(&gate, "")?;
    let has_exited = || !ledger.entries_for(job, "end").is_empty();
    let exited = wait_for("the task ends", TIMEOUT, has_exited).await;
    client.wait_state(job, JobState::Fencing, TIMEOUT).await?;
    tokio::time::sleep(FREEZE_TIME.saturating_sub(started.elapsed())).await;
    process::thaw(agent_pid);
    exited?;
    let (status, report_time) = client
        .wait_state(job, JobState::Completed, options.deadline(HEAL_BOUND))
        .await?;
    metrics.record_time("an end is known after the agent woke up", report_time);
    ensure!(
        latest_epoch(&status) == 1 && ledger.entries_for(job, "start").len() == 1,
        "a task that was done ran again: {}",
        job_summary(&status)
    );
    Ok(())
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum KeeperFault {
    Frozen,
    Killed,
}

/// Without agent and keeper, the node's guard must kill the task and its children, so that two copies never run
/// together.
async fn lose_agent_and_keeper(
    cluster: &mut TestCluster,
    client: &TestClient,
    fault: KeeperFault,
    metrics: &mut ScenarioMetrics,
) -> anyhow::Result<()> {
    let name = format!("{fault:?}").to_lowercase();
    let ledger = TaskLedger::new(cluster.dir(), &format!("keeper-{name}"));
    let script = format!("setsid sleep 3600 & {}", ledger.endless_script());
    let job = spec::shell("stays", &script).on_lost_node(LostNodeRule::Fence);
    let job = client.submit(&job).await?;
    client.wait_state(job, JobState::Running, TIMEOUT).await?;
    let has_child = || cluster.tasks_of(job).len() >= 2;
    wait_for("the task has started another process", TIMEOUT, has_child).await?;
    let agent = cluster.tasks_of(job).first().context("it runs")?.agent;
    let old = cluster.tasks_of(job);

    let pid = cluster.agents[agent].data_dir.join("keeper/pid");
    let pid: i32 = std::fs::read_to_string(pid)?.trim().parse()?;
    cluster.kill_agent(agent);
    match fault {
        KeeperFault::Frozen => process::freeze(pid),
        KeeperFault::Killed => process::kill(pid),
    }
    let started = Instant::now();
    let all_exited = || !old.iter().any(|task| procfs::is_alive(task.pid));
    let exit_time = wait_for("nothing of the task is left", TIMEOUT, all_exited).await;
    let moved = wait::until("the job runs elsewhere", TIMEOUT, async || {
        match ledger.entries_for(job, "start").len() {
            2 => Ok(()),
            n => Err(format!("{n} starts")),
        }
    })
    .await;
    if fault == KeeperFault::Frozen {
        process::thaw(pid);
    }
    metrics.record_time(&format!("the task is gone, keeper {name}"), exit_time?);
    moved?;
    metrics.record_time("it runs elsewhere after that", started.elapsed());
    cancel_job(cluster, client, job).await?;
    cluster.start_agent(agent)?;
    let name = cluster.agents[agent].name.clone();
    client
        .wait_node(&name, NodeState::Ready, true, TIMEOUT)
        .await?;
    Ok(())
}

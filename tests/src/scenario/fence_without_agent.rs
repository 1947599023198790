//! The `fence` lost-node rule without a working agent: the agent is frozen while a task exits, or killed while the
//! keeper (the process that supervises the node's tasks) is also frozen or killed.

use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use berth_proto::v1::{JobState, LostNodeRule};

use super::support::{
    cancel_job, ensure_attempt, first_task, gate_script, wait_for, wait_node_ready, wait_running,
};
use super::{HEAL_BOUND, ScenarioMetrics, ScenarioOptions, ScenarioResult, TIMEOUT};
use crate::client::TestClient;
use crate::cluster::{ClusterOptions, TestCluster};
use crate::config::MasterSettings;
use crate::ledger::TaskLedger;
use crate::process;
use crate::procfs;
use crate::spec::{self, JobSpecExt};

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
        production_timeouts: true,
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
    let work = gate_script(&gate);
    let job = spec::shell("ends", &ledger.script(&work)).on_lost_node(LostNodeRule::Fence);
    let job = client.submit(&job).await?;
    wait_running(client, job).await?;
    let agent = first_task(cluster, job)?.agent;
    let daemon = cluster.agents[agent].daemon.as_ref();
    let agent_pid = daemon.context("the agent is not running")?.pid();

    process::freeze(agent_pid);
    let started = Instant::now();
    std::fs::write(&gate, "")?;
    let has_exited = || !ledger.entries_for(job, "end").is_empty();
    let exited = wait_for("the task ends", TIMEOUT, has_exited).await;
    client.wait_state(job, JobState::Fencing, TIMEOUT).await?;
    tokio::time::sleep(FREEZE_TIME.saturating_sub(started.elapsed())).await;
    // Thaw the agent before returning an error from the wait for the task.
    process::thaw(agent_pid);
    exited?;

    let (status, report_time) = client
        .wait_state(job, JobState::Completed, options.deadline(HEAL_BOUND))
        .await?;
    metrics.record_time(
        "time from waking the agent until the end is known",
        report_time,
    );
    ensure_attempt(&status, 1)?;
    let starts = ledger.entries_for(job, "start").len();
    ensure!(starts == 1, "the finished task started {starts} times");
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
    // `setsid` puts the child beyond the reach of a signal to the task's process group.
    let script = format!("setsid sleep 3600 & {}", ledger.endless_script());
    let job = spec::shell("stays", &script).on_lost_node(LostNodeRule::Fence);
    let job = client.submit(&job).await?;
    wait_running(client, job).await?;
    let has_child = || cluster.tasks_of(job).len() >= 2;
    wait_for("the task has started another process", TIMEOUT, has_child).await?;
    let agent = first_task(cluster, job)?.agent;
    let old = cluster.tasks_of(job);

    let pid_file = cluster.agents[agent].data_dir.join("keeper/pid");
    let keeper: i32 = std::fs::read_to_string(pid_file)?.trim().parse()?;
    cluster.kill_agent(agent);
    match fault {
        KeeperFault::Frozen => process::freeze(keeper),
        KeeperFault::Killed => process::kill(keeper),
    }
    let started = Instant::now();
    let all_exited = || !old.iter().any(|task| procfs::is_alive(task.pid));
    let exit_time = wait_for("nothing of the task is left", TIMEOUT, all_exited).await;
    let has_restarted = || ledger.entries_for(job, "start").len() == 2;
    let moved = wait_for("the job runs elsewhere", TIMEOUT, has_restarted).await;
    // Thaw the keeper before returning an error from either wait.
    if fault == KeeperFault::Frozen {
        process::thaw(keeper);
    }
    metrics.record_time(
        &format!("time until the task is gone (keeper {name})"),
        exit_time?,
    );
    moved?;
    metrics.record_time("time until the job runs elsewhere", started.elapsed());

    cancel_job(cluster, client, job).await?;
    cluster.start_agent(agent)?;
    wait_node_ready(client, &cluster.agents[agent].name, TIMEOUT).await?;
    Ok(())
}

//! Steps, waits and checks that several scenarios share.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, ensure};
use berth_proto::v1::{self, JobState, NodeState};
use serde_json::Value;

use super::TIMEOUT;
use crate::client::{TestClient, job_summary};
use crate::cluster::{LiveTask, TestCluster};
use crate::ledger::TaskLedger;
use crate::{spec, wait};

/// Retries `check` until it succeeds, and returns its value and the time waited.
pub(crate) async fn poll<T>(
    label: &str,
    deadline: Duration,
    mut check: impl AsyncFnMut() -> anyhow::Result<T>,
) -> anyhow::Result<(T, Duration)> {
    wait::until(label, deadline, async || {
        check().await.map_err(|error| format!("{error:#}"))
    })
    .await
}

/// Waits for `condition`, and returns the time waited.
pub(super) async fn wait_for(
    label: &str,
    deadline: Duration,
    mut condition: impl FnMut() -> bool,
) -> anyhow::Result<Duration> {
    let (_, elapsed) = poll(label, deadline, async || {
        ensure!(condition(), "not yet");
        Ok(())
    })
    .await?;
    Ok(elapsed)
}

/// Runs a `berth` command that must succeed, and returns its standard output.
pub(crate) async fn run_berth(cluster: &TestCluster, args: &[&str]) -> anyhow::Result<String> {
    cluster.berth(args).await?.ok()
}

pub(super) async fn berth_json(cluster: &TestCluster, args: &[&str]) -> anyhow::Result<Value> {
    let output = run_berth(cluster, &[args, &["-o", "json"]].concat()).await?;
    Ok(serde_json::from_str(&output)?)
}

// --- jobs ---

/// Returns a shell script that runs until the file `gate` exists.
pub(super) fn gate_script(gate: &Path) -> String {
    format!("until [ -e '{}' ]; do sleep 0.1; done", gate.display())
}

/// Starts a single-worker job that runs until cancelled, and returns its id and task.
pub(super) async fn start_endless(
    cluster: &TestCluster,
    client: &TestClient,
    ledger: &TaskLedger,
    customise: impl FnOnce(v1::JobSpec) -> v1::JobSpec,
) -> anyhow::Result<(u64, LiveTask)> {
    let endless = customise(spec::shell("endless", &ledger.endless_script()));
    let job = client.submit(&endless).await?;
    wait_running(client, job).await?;
    let has_started = || !ledger.entries_for(job, "start").is_empty();
    wait_for(&format!("job {job} logs its start"), TIMEOUT, has_started).await?;
    Ok((job, sole_task(cluster, job)?))
}

/// Cancels a job and waits until its processes are gone.
pub(super) async fn cancel_job(
    cluster: &TestCluster,
    client: &TestClient,
    job: u64,
) -> anyhow::Result<()> {
    client.cancel(job).await?;
    client.wait_state(job, JobState::Cancelled, TIMEOUT).await?;
    let label = format!("job {job}'s processes are gone");
    wait_for(&label, TIMEOUT, || cluster.tasks_of(job).is_empty()).await?;
    Ok(())
}

pub(crate) async fn wait_running(client: &TestClient, job: u64) -> anyhow::Result<v1::Job> {
    let (status, _) = client.wait_state(job, JobState::Running, TIMEOUT).await?;
    Ok(status)
}

pub(super) async fn wait_completed(client: &TestClient, job: u64) -> anyhow::Result<v1::Job> {
    let (status, _) = client.wait_state(job, JobState::Completed, TIMEOUT).await?;
    Ok(status)
}

/// Waits until attempt `epoch` runs, and returns the job and the time waited.
pub(super) async fn wait_attempt(
    client: &TestClient,
    job: u64,
    epoch: u32,
    deadline: Duration,
) -> anyhow::Result<(v1::Job, Duration)> {
    let label = format!("runs as attempt {epoch}");
    let is_running =
        |status: &v1::Job| latest_epoch(status) == epoch && status.state() == JobState::Running;
    client.wait(job, &label, deadline, is_running).await
}

/// Returns the number of the current or last attempt, or 0 if the job never started.
pub(super) fn latest_epoch(job: &v1::Job) -> u32 {
    match &job.attempt {
        Some(attempt) => attempt.epoch,
        None => job.past.last().map_or(0, |past| past.epoch),
    }
}

pub(super) fn ensure_attempt(job: &v1::Job, epoch: u32) -> anyhow::Result<()> {
    ensure!(
        latest_epoch(job) == epoch,
        "expected attempt {epoch} of job {}: {}",
        job.id,
        job_summary(job)
    );
    Ok(())
}

/// Returns the GPU indices of the job's current attempt, sorted.
pub(crate) fn allocated_gpus(job: &v1::Job) -> Vec<u32> {
    let tasks = job.attempt.iter().flat_map(|attempt| &attempt.tasks);
    let mut gpus: Vec<u32> = tasks
        .filter_map(|task| task.placement.as_ref())
        .flat_map(|placement| &placement.gpus)
        .map(|share| share.gpu)
        .collect();
    gpus.sort_unstable();
    gpus
}

pub(super) fn first_gpu(job: &v1::Job) -> anyhow::Result<u32> {
    let gpus = allocated_gpus(job);
    gpus.first().copied().context("the job has no GPU")
}

pub(super) fn first_task(cluster: &TestCluster, job: u64) -> anyhow::Result<LiveTask> {
    let tasks = cluster.tasks_of(job);
    tasks.first().copied().context("the job has no live task")
}

/// Returns a job's running task, and fails unless there is exactly one.
pub(super) fn sole_task(cluster: &TestCluster, job: u64) -> anyhow::Result<LiveTask> {
    let tasks = cluster.tasks_of(job);
    ensure!(tasks.len() == 1, "job {job} must have one task: {tasks:?}");
    Ok(tasks[0])
}

/// Checks that `task` is still the only process of its job.
pub(super) fn ensure_same_task(cluster: &TestCluster, task: LiveTask) -> anyhow::Result<()> {
    let current = sole_task(cluster, task.job)?;
    ensure!(current == task, "{task:?} was replaced by {current:?}");
    Ok(())
}

// --- nodes ---

/// Waits until a node is ready and connected, and returns the time waited.
pub(super) async fn wait_node_ready(
    client: &TestClient,
    name: &str,
    deadline: Duration,
) -> anyhow::Result<Duration> {
    let connected = true;
    let (_, elapsed) = client
        .wait_node(name, NodeState::Ready, connected, deadline)
        .await?;
    Ok(elapsed)
}

pub(super) async fn wait_node_lost(
    client: &TestClient,
    name: &str,
    deadline: Duration,
) -> anyhow::Result<()> {
    let connected = false;
    client
        .wait_node(name, NodeState::Lost, connected, deadline)
        .await?;
    Ok(())
}

/// Waits until no node has any resources allocated, and returns the time waited.
pub(super) async fn wait_idle(client: &TestClient, deadline: Duration) -> anyhow::Result<Duration> {
    let (_, elapsed) = poll("every slot is free", deadline, async || {
        let mut leaks: Vec<String> = Vec::new();
        for node in client.nodes().await? {
            let uses_gpus = node.used_milligpu.iter().any(|used| *used > 0);
            if node.used_millicpu > 0 || node.used_mem_bytes > 0 || uses_gpus {
                let name = node.spec.as_ref().map_or("?", |spec| spec.name.as_str());
                leaks.push(format!(
                    "{name}: {} mCPU, GPUs {:?}, jobs {:?}",
                    node.used_millicpu, node.used_milligpu, node.jobs
                ));
            }
        }
        ensure!(leaks.is_empty(), "{}", leaks.join("; "));
        Ok(())
    })
    .await?;
    Ok(elapsed)
}

// --- masters ---

/// Returns a client that knows only master `id`.
pub(super) fn master_client(cluster: &TestCluster, id: u64) -> anyhow::Result<TestClient> {
    TestClient::new(std::slice::from_ref(&cluster.master(id)?.address))
}

/// Returns a client that knows every master except `id`.
pub(super) fn client_without(cluster: &TestCluster, id: u64) -> anyhow::Result<TestClient> {
    let others = cluster.masters.values().filter(|master| master.id != id);
    let addresses: Vec<String> = others.map(|master| master.address.clone()).collect();
    TestClient::new(&addresses)
}

pub(super) fn master_pid(cluster: &TestCluster, id: u64) -> anyhow::Result<i32> {
    let daemon = cluster.master(id)?.daemon.as_ref();
    Ok(daemon.context("the master is not running")?.pid())
}

/// Runs `berth masters replace` for a new master that listens at `address`.
pub(super) async fn run_replace_command(
    cluster: &TestCluster,
    old: u64,
    new: u64,
    address: &str,
) -> anyhow::Result<()> {
    let command = format!("masters replace {old} --with {new} --address {address}");
    let args: Vec<&str> = command.split(' ').collect();
    run_berth(cluster, &args).await?;
    Ok(())
}

/// Waits until the members are exactly `ids`, which must be sorted, and all of them vote. Returns the time waited.
pub(super) async fn wait_for_voters(client: &TestClient, ids: &[u64]) -> anyhow::Result<Duration> {
    let (_, elapsed) = poll(&format!("the voters are {ids:?}"), TIMEOUT, async || {
        let masters = client.status().await?.masters;
        let mut members: Vec<u64> = masters.iter().map(|master| master.id).collect();
        members.sort_unstable();
        let all_vote = masters.iter().all(|master| master.voter);
        ensure!(all_vote && members == ids, "{masters:?}");
        Ok(())
    })
    .await?;
    Ok(elapsed)
}

/// Waits until master `id` has replicated as much of the log as any other.
pub(super) async fn wait_caught_up(client: &TestClient, id: u64) -> anyhow::Result<()> {
    poll(&format!("master {id} has caught up"), TIMEOUT, async || {
        let masters = client.status().await?.masters;
        let last = masters.iter().map(|master| master.matched).max();
        let master = masters.iter().find(|master| master.id == id);
        let matched = master.map(|master| master.matched);
        ensure!(matched == last, "at {matched:?} of {last:?}");
        Ok(())
    })
    .await?;
    Ok(())
}

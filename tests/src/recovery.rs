//! Measures recovery times by repeatedly killing leaders, nodes and tasks.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use berth_proto::v1::{self, JobState, NodeState};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tonic::transport::Channel;

use crate::client::{self, TestClient};
use crate::cluster::{ClusterOptions, TestCluster};
use crate::ledger::TaskLedger;
use crate::process;
use crate::spec::{self, JobSpecExt};
use crate::stats::LatencySamples;
use crate::wait;

/// Short enough that a writer measures when the cluster recovers, rather than its own timeout.
const SHORT_TIMEOUT: Duration = Duration::from_millis(250);
/// Long enough that a writer measures what happens to calls in flight.
const LONG_TIMEOUT: Duration = Duration::from_secs(10);
/// No election is this fast, so an acknowledgement this soon after the kill came from the old leader.
const MIN_ELECTION_TIME: Duration = Duration::from_millis(100);
const RETRY_DELAY: Duration = Duration::from_millis(5);
/// Pause after an accepted write, which keeps the load light.
const WRITE_INTERVAL: Duration = Duration::from_millis(20);
/// How long writers run before the kill.
const WARM_UP: Duration = Duration::from_millis(300);
/// A cluster without a leader for this long has failed.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(30);
/// Generous limit for all other waits.
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
const GANG_SIZE: u32 = 4;

/// Rank 0 checkpoints once per attempt, because a job with a checkpoint does not wait for a lost node.
const CHECKPOINT_SCRIPT: &str = r#"
import berth
task = berth.init()
task.save_checkpoint(task.attempt, lambda directory: (directory / "step").write_text("1"))
"#;

/// Called after each kill with the number done, the total and the recovery time.
pub type ProgressCallback<'a> = &'a mut (dyn FnMut(usize, usize, Duration) + Send);

#[derive(Clone, Debug, Default)]
pub struct FailoverTimes {
    /// Time from the kill until any master acknowledged a write that was sent after it.
    pub next_write: LatencySamples,
    /// Time from the kill until each surviving master answered its call in flight.
    pub in_flight: LatencySamples,
}

/// Kills the leader `kills` times, while clients write at every master.
///
/// # Errors
/// If nothing is accepted for half a minute, or the killed master does not come back.
pub async fn measure_leader_kills(
    dir: Option<PathBuf>,
    kills: usize,
    on_progress: ProgressCallback<'_>,
) -> anyhow::Result<FailoverTimes> {
    let options = ClusterOptions {
        agents: 1,
        gpus: 1,
        dir,
        production_timeouts: true,
        ..ClusterOptions::default()
    };
    let mut cluster = TestCluster::start(options).await?;
    let outcome = kill_leaders(&mut cluster, kills, on_progress).await;
    cluster.keep_on_error(outcome)
}

async fn kill_leaders(
    cluster: &mut TestCluster,
    kills: usize,
    on_progress: ProgressCallback<'_>,
) -> anyhow::Result<FailoverTimes> {
    let client = cluster.client()?;
    // Occupy the only GPU, so that submitted jobs stay pending and only writes are measured.
    let blocker = client
        .submit(&spec::shell("holder", "sleep 36000").gpus(1))
        .await?;
    client
        .wait_state(blocker, JobState::Running, WAIT_TIMEOUT)
        .await?;

    let mut times = FailoverTimes::default();
    for done in 0..kills {
        let leader = client.leader().await?;
        let write = spec::shell("write", "true").gpus(1);
        let kill = kill_leader(cluster, leader, &write).await?;
        times.next_write.add(kill.next_write);
        for time in kill.in_flight {
            times.in_flight.add(time);
        }
        on_progress(done + 1, kills, kill.next_write);

        for job in kill.jobs {
            client.cancel(job).await?;
        }
        cluster.start_master(leader)?;
        wait_caught_up(&client, leader).await?;
    }
    Ok(times)
}

/// Measurements from one kill of the leader.
#[derive(Clone, Debug)]
pub struct FailoverSample {
    /// Time until the next accepted write.
    pub next_write: Duration,
    /// Time until each surviving master answered its call in flight.
    pub in_flight: Vec<Duration>,
    /// All jobs submitted during the measurement.
    pub jobs: Vec<u64>,
}

/// Kills the leader while two writers per master, with a short and a long timeout, keep submitting `spec`.
///
/// # Errors
/// If nothing is accepted for half a minute.
pub async fn kill_leader(
    cluster: &mut TestCluster,
    leader: u64,
    spec: &v1::JobSpec,
) -> anyhow::Result<FailoverSample> {
    let client = cluster.client()?;
    let (stop, stopped) = watch::channel(false);
    let (accepted, mut writes) = mpsc::unbounded_channel();
    let mut writers = JoinSet::new();
    for (index, master) in cluster.masters.keys().copied().enumerate() {
        for timeout in [SHORT_TIMEOUT, LONG_TIMEOUT] {
            let writer = LoadWriter {
                channel: client.channel(index),
                master,
                timeout,
                spec: spec.clone(),
                accepted: accepted.clone(),
            };
            writers.spawn(writer.run(stopped.clone()));
        }
    }
    drop(accepted);
    tokio::time::sleep(WARM_UP).await;

    let daemon = cluster.master(leader)?.daemon.as_ref();
    let pid = daemon.context("the leader is not running")?.pid();
    // Only send the signal here. `kill_master` cleans up after the measurement.
    let killed_at = Instant::now();
    process::kill(pid);

    let mut jobs = Vec::new();
    let survivors = cluster.masters.len() - 1;
    let mut next_write = None;
    let mut in_flight = BTreeMap::new();
    // A timeout is reported below, once the writers have stopped.
    let _ = tokio::time::timeout(FAILOVER_TIMEOUT, async {
        while next_write.is_none() || in_flight.len() < survivors {
            let Some(write) = writes.recv().await else {
                return;
            };
            jobs.push(write.job);
            let time = write.acknowledged.saturating_duration_since(killed_at);
            if write.sent >= killed_at {
                next_write.get_or_insert(time);
            }
            let is_from_survivor = write.master != leader && time > MIN_ELECTION_TIME;
            if is_from_survivor && write.timeout == LONG_TIMEOUT {
                in_flight.entry(write.master).or_insert(time);
            }
        }
    })
    .await;

    let _ = stop.send(true);
    cluster.kill_master(leader);
    while writers.join_next().await.is_some() {}
    while let Some(write) = writes.recv().await {
        jobs.push(write.job);
    }
    ensure!(
        in_flight.len() == survivors,
        "no answer from every surviving master within {FAILOVER_TIMEOUT:?}"
    );
    Ok(FailoverSample {
        next_write: next_write.context("no write was accepted")?,
        in_flight: in_flight.into_values().collect(),
        jobs,
    })
}

struct AcceptedWrite {
    job: u64,
    master: u64,
    timeout: Duration,
    sent: Instant,
    acknowledged: Instant,
}

/// A client that submits jobs to one master.
struct LoadWriter {
    channel: Channel,
    master: u64,
    timeout: Duration,
    spec: v1::JobSpec,
    accepted: mpsc::UnboundedSender<AcceptedWrite>,
}

impl LoadWriter {
    /// Submits until stopped, retrying a failed submission with the same key.
    async fn run(self, stopped: watch::Receiver<bool>) {
        let mut key = client::new_key();
        while !*stopped.borrow() {
            let sent = Instant::now();
            let channel = self.channel.clone();
            match client::submit_once(channel, &key, &self.spec, self.timeout).await {
                Ok(response) => {
                    let _ = self.accepted.send(AcceptedWrite {
                        job: response.job,
                        master: self.master,
                        timeout: self.timeout,
                        sent,
                        acknowledged: Instant::now(),
                    });
                    key = client::new_key();
                    tokio::time::sleep(WRITE_INTERVAL).await;
                }
                Err(_) => tokio::time::sleep(RETRY_DELAY).await,
            }
        }
    }
}

/// Waits until every follower is reachable and up to date, so that the next kill hits a healthy cluster.
async fn wait_caught_up(client: &TestClient, restarted: u64) -> anyhow::Result<()> {
    let label = format!("master {restarted} has caught up");
    wait::until(&label, WAIT_TIMEOUT, async || {
        let status = client.status().await.map_err(|e| format!("{e:#}"))?;
        let behind = status
            .masters
            .iter()
            .find(|m| !m.leader && (!m.reachable || m.matched < status.applied));
        match behind {
            None => Ok(()),
            Some(master) => Err(format!("{master:?}, applied {}", status.applied)),
        }
    })
    .await?;
    Ok(())
}

#[derive(Clone, Debug, Default)]
pub struct NodeLossTimes {
    /// Time from the kill until the node is marked as lost.
    pub detected: LatencySamples,
    /// Time from the kill until every rank of the gang runs elsewhere.
    pub restarted: LatencySamples,
}

/// Kills a node (agent, keeper and tasks) under a gang of four, `kills` times.
///
/// # Errors
/// If the loss is not noticed or the gang does not start elsewhere.
pub async fn measure_node_kills(
    dir: Option<PathBuf>,
    kills: usize,
    on_progress: ProgressCallback<'_>,
) -> anyhow::Result<NodeLossTimes> {
    let options = ClusterOptions {
        dir,
        production_timeouts: true,
        ..ClusterOptions::default()
    };
    let mut cluster = TestCluster::start(options).await?;
    let outcome = kill_nodes(&mut cluster, kills, on_progress).await;
    cluster.keep_on_error(outcome)
}

async fn kill_nodes(
    cluster: &mut TestCluster,
    kills: usize,
    on_progress: ProgressCallback<'_>,
) -> anyhow::Result<NodeLossTimes> {
    let mut times = NodeLossTimes::default();
    let client = cluster.client()?;
    let ledger = TaskLedger::new(cluster.dir(), "ledger");
    let job = client.submit(&checkpointing_gang(cluster, &ledger)).await?;
    for done in 0..kills {
        client
            .wait_state(job, JobState::Running, WAIT_TIMEOUT)
            .await?;
        let status = client.job(job).await?;
        let epoch = status.attempt.context("the gang has no attempt")?.epoch;
        let has_checkpoint =
            |status: &v1::Job| status.checkpoints.first().is_some_and(|c| c.epoch == epoch);
        client
            .wait(job, "has saved", WAIT_TIMEOUT, has_checkpoint)
            .await?;

        let victim = cluster.tasks_of(job).first().context("no live task")?.agent;
        let name = cluster.agents[victim].name.clone();
        let killed_at = Instant::now();
        cluster.kill_node(victim);
        let connected = false;
        client
            .wait_node(&name, NodeState::Lost, connected, WAIT_TIMEOUT)
            .await?;
        times.detected.add(killed_at.elapsed());
        wait_for_restart(&ledger, job, epoch).await?;
        times.restarted.add(killed_at.elapsed());
        on_progress(done + 1, kills, killed_at.elapsed());

        let (status, _) = client
            .wait_state(job, JobState::Running, WAIT_TIMEOUT)
            .await?;
        ensure!(
            !placed_nodes(&status).contains(&name),
            "the gang was placed on a node that is dead"
        );
        cluster.start_agent(victim)?;
        let connected = true;
        client
            .wait_node(&name, NodeState::Ready, connected, WAIT_TIMEOUT)
            .await?;
    }
    Ok(times)
}

fn checkpointing_gang(cluster: &TestCluster, ledger: &TaskLedger) -> v1::JobSpec {
    let script = format!(
        "{} && {{ [ $RANK != 0 ] || python3 -c '{CHECKPOINT_SCRIPT}'; }} && exec sleep 3600",
        ledger.append_command("start")
    );
    let mut gang = spec::shell("gang", &script)
        .gpus(1)
        .workers(GANG_SIZE)
        .with_sdk();
    gang.checkpoint = Some(v1::CheckpointSpec {
        dir: cluster.dir().join("checkpoints").display().to_string(),
        ..Default::default()
    });
    gang
}

/// Kills one rank of a gang of four, `kills` times, and measures the time until all ranks run again.
pub async fn measure_task_kills(
    dir: Option<PathBuf>,
    kills: usize,
    on_progress: ProgressCallback<'_>,
) -> anyhow::Result<LatencySamples> {
    let options = ClusterOptions {
        dir,
        production_timeouts: true,
        ..ClusterOptions::default()
    };
    let mut cluster = TestCluster::start(options).await?;
    let outcome = kill_tasks(&cluster, kills, on_progress).await;
    cluster.keep_on_error(outcome)
}

async fn kill_tasks(
    cluster: &TestCluster,
    kills: usize,
    on_progress: ProgressCallback<'_>,
) -> anyhow::Result<LatencySamples> {
    let mut times = LatencySamples::default();
    let client = cluster.client()?;
    let ledger = TaskLedger::new(cluster.dir(), "ledger");
    let gang = spec::shell("gang", &ledger.endless_script())
        .gpus(1)
        .workers(GANG_SIZE);
    // Six workers fill the default cluster: three nodes with two GPUs each.
    let all_nodes_job = spec::shell("well", "true").gpus(1).workers(6);
    for done in 0..kills {
        // Use a new job each time, because restarts after the first are subject to the job's backoff.
        let job = client.submit(&gang).await?;
        client
            .wait_state(job, JobState::Running, WAIT_TIMEOUT)
            .await?;
        let victim = *cluster.tasks_of(job).first().context("no live task")?;
        let killed_at = Instant::now();
        process::kill(victim.pid);
        wait_for_restart(&ledger, job, victim.epoch).await?;
        times.add(killed_at.elapsed());
        on_progress(done + 1, kills, killed_at.elapsed());

        client.cancel(job).await?;
        client
            .wait_state(job, JobState::Cancelled, WAIT_TIMEOUT)
            .await?;
        // Consecutive job failures would mark a node as unhealthy. A successful job resets the count.
        let job = client.submit(&all_nodes_job).await?;
        client
            .wait_state(job, JobState::Completed, WAIT_TIMEOUT)
            .await?;
    }
    Ok(times)
}

/// Waits until the ledger shows that all four ranks of a later attempt have started.
async fn wait_for_restart(ledger: &TaskLedger, job: u64, epoch: u32) -> anyhow::Result<()> {
    wait::until("the gang runs again", WAIT_TIMEOUT, async || {
        let lines = ledger.entries_for(job, "start");
        let started = lines.iter().filter(|line| line.task.epoch > epoch).count();
        if started >= GANG_SIZE as usize {
            Ok(())
        } else {
            Err(format!("{started} of {GANG_SIZE} ranks"))
        }
    })
    .await?;
    Ok(())
}

/// Names of the nodes of a job's current attempt.
fn placed_nodes(job: &v1::Job) -> Vec<String> {
    let tasks = job.attempt.iter().flat_map(|attempt| &attempt.tasks);
    tasks
        .filter_map(|task| job.node_names.get(&task.placement.as_ref()?.node).cloned())
        .collect()
}

//! Rounds of SIGKILL under submission load: no acknowledged job may be lost or counted twice.
//!
//! Compares three sources: the responses to clients, the cluster's jobs and events, and the ledger that the tasks
//! write.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use berth_proto::v1::{self, JobState, attempt_end};
use serde::Serialize;
use tokio::task::JoinSet;

use crate::client::{TestClient, job_summary};
use crate::cluster::{ClusterOptions, TestCluster};
use crate::ledger::{LedgerEntry, TaskInstance, TaskLedger};
use crate::rng::SeededRng;
use crate::spec::{self, JobSpecExt};
use crate::{lock, wait};

/// Clients that submit at the same time.
const CLIENTS: usize = 4;
const ARRAY_SIZE: u32 = 3;
/// Pause between one client's submissions.
const SUBMIT_INTERVAL: Duration = Duration::from_millis(150);
const EVENT_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// A round's kill comes after a random delay below this.
const MAX_KILL_DELAY_MS: u64 = 1_000;
/// The range of the time for which a victim stays down.
const MIN_DOWNTIME_MS: u64 = 300;
const MAX_DOWNTIME_MS: u64 = 1_500;
/// Time within which the cluster must be ready after the victim restarts.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);
/// A job that has not ended this long after the last round counts as lost.
const COMPLETION_TIMEOUT: Duration = Duration::from_secs(120);

#[derive(Clone, Debug)]
pub struct KillRoundOptions {
    pub rounds: usize,
    /// Determines the victims and the timing.
    pub seed: u64,
    /// Parent of the cluster's directory; the system's temporary directory if `None`.
    pub dir: Option<PathBuf>,
}

/// Measurements from one round.
#[derive(Clone, Debug, Serialize)]
pub struct KillRound {
    /// Round number, starting at 1.
    pub number: usize,
    /// Description of the victim.
    pub killed: String,
    /// Submissions acknowledged during the round.
    pub accepted: usize,
    /// Longest time in which no submission was acknowledged.
    pub longest_gap_ms: u128,
    /// Time from the victim's restart until the whole cluster was ready.
    pub healed_ms: u128,
}

/// Results of the consistency checks after the last round.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct KillRoundsReport {
    /// Number of acknowledged jobs.
    pub acknowledged: usize,
    /// Number of acknowledged jobs that completed.
    pub completed: usize,
    /// Acknowledged jobs that are unknown to the cluster or never ended.
    pub lost: Vec<u64>,
    /// Jobs that ended without completing, although their scripts always succeed.
    pub failed: Vec<u64>,
    /// Jobs whose completion was counted more than once.
    pub twice: Vec<u64>,
    /// Jobs counted as completed although the ledger lacks the end of that attempt.
    pub unfounded: Vec<u64>,
    /// Number of acknowledgements that repeated an earlier job id.
    pub repeated: usize,
    /// Jobs that started before their dependency had completed.
    pub early: Vec<u64>,
    /// Number of attempts that finished but were rerun, because their node died before reporting it.
    pub ran_again: usize,
}

impl KillRoundsReport {
    /// Whether all invariants held.
    pub fn passed(&self) -> bool {
        let violations = [
            &self.lost,
            &self.failed,
            &self.twice,
            &self.unfounded,
            &self.early,
        ];
        violations.iter().all(|jobs| jobs.is_empty())
            && self.repeated == 0
            && self.completed == self.acknowledged
    }
}

/// Runs all rounds on a new cluster, calling `on_round` after each.
///
/// # Errors
/// If the cluster does not recover. Violated invariants are listed in the report instead.
pub async fn run(
    options: &KillRoundOptions,
    on_round: &mut (dyn FnMut(&KillRound) + Send),
) -> anyhow::Result<KillRoundsReport> {
    let cluster_options = ClusterOptions {
        dir: options.dir.clone(),
        production_timeouts: true,
        ..ClusterOptions::default()
    };
    let mut cluster = TestCluster::start(cluster_options).await?;
    let outcome = run_rounds(&mut cluster, options, on_round).await;
    if outcome.as_ref().is_ok_and(|report| !report.passed()) {
        // The caller acts on the report. Keep the files for diagnosis.
        cluster.keep_files();
    }
    cluster.keep_on_error(outcome)
}

/// Job id and time of each acknowledgement.
type Acknowledgements = Arc<Mutex<Vec<(u64, Instant)>>>;

async fn run_rounds(
    cluster: &mut TestCluster,
    options: &KillRoundOptions,
    on_round: &mut (dyn FnMut(&KillRound) + Send),
) -> anyhow::Result<KillRoundsReport> {
    let ledger = TaskLedger::new(cluster.dir(), "ledger");
    let stop = Arc::new(AtomicBool::new(false));
    let acknowledged = Acknowledgements::default();
    let mut load = JoinSet::new();
    for number in 0..CLIENTS {
        let client = cluster.client()?;
        let client_load = generate_load(
            client,
            number,
            ledger.clone(),
            acknowledged.clone(),
            stop.clone(),
        );
        load.spawn(client_load);
    }
    let watcher = tokio::spawn(follow_events(cluster.client()?, stop.clone()));

    let mut rng = SeededRng::new(options.seed);
    for number in 1..=options.rounds {
        let round = run_round(cluster, number, &mut rng, &acknowledged).await?;
        on_round(&round);
    }

    stop.store(true, Ordering::Relaxed);
    while let Some(result) = load.join_next().await {
        result??;
    }
    let finishes = watcher.await??;
    let jobs: Vec<u64> = lock(&acknowledged).iter().map(|(job, _)| *job).collect();
    build_report(&cluster.client()?, &jobs, &ledger, finishes).await
}

/// Submits jobs of under a second. Of every five, one is an array, and one depends on its predecessor.
async fn generate_load(
    client: TestClient,
    number: usize,
    ledger: TaskLedger,
    acknowledged: Acknowledgements,
    stop: Arc<AtomicBool>,
) -> anyhow::Result<()> {
    let mut count = 0_usize;
    let mut previous = None;
    while !stop.load(Ordering::Relaxed) {
        // Cycles through all tenths of a second, out of order and at a different phase for each client.
        let work = format!("sleep 0.{}", (count * 7 + number) % 10);
        // Allow many restarts, since a job's node may be killed repeatedly.
        let spec = spec::shell(&format!("load-{number}-{count}"), &ledger.script(&work));
        let mut spec = spec.max_restarts(20);
        let is_array = count % 5 == 3;
        if is_array {
            spec = spec.array(ARRAY_SIZE);
        } else if let Some(previous) = previous
            && count % 5 == 1
        {
            spec = spec.after(previous);
        }
        let job = client.submit(&spec).await?;
        // Only an array's elements run. Their ids follow the array's own.
        let running_ids = if is_array {
            job + 1..=job + u64::from(ARRAY_SIZE)
        } else {
            job..=job
        };
        lock(&acknowledged).extend(running_ids.map(|id| (id, Instant::now())));
        previous = Some(job);
        count += 1;
        tokio::time::sleep(SUBMIT_INTERVAL).await;
    }
    Ok(())
}

/// Counts the `job.finished` events of each job.
struct FinishCounter {
    client: TestClient,
    next_seq: u64,
    counts: BTreeMap<u64, u32>,
}

impl FinishCounter {
    /// Reads all new events.
    async fn catch_up(&mut self) -> anyhow::Result<()> {
        loop {
            let (events, next_seq) = self.client.events_from(self.next_seq).await?;
            let Some(first) = events.first() else {
                return Ok(());
            };
            ensure!(
                first.seq == self.next_seq,
                "events {} to {} were gone before they were read",
                self.next_seq,
                first.seq
            );
            for event in &events {
                if event.kind == "job.finished"
                    && let Some(job) = event.job
                {
                    *self.counts.entry(job).or_insert(0) += 1;
                }
            }
            self.next_seq = next_seq;
        }
    }
}

/// Counts events until `stop` is set and none remain. This runs during the rounds, since masters drop old events.
async fn follow_events(client: TestClient, stop: Arc<AtomicBool>) -> anyhow::Result<FinishCounter> {
    let mut finishes = FinishCounter {
        client,
        next_seq: 1,
        counts: BTreeMap::new(),
    };
    loop {
        let stopping = stop.load(Ordering::Relaxed);
        finishes.catch_up().await?;
        if stopping {
            return Ok(finishes);
        }
        tokio::time::sleep(EVENT_POLL_INTERVAL).await;
    }
}

enum KillTarget {
    Master(u64),
    /// Only the agent's process. Its tasks keep running.
    Agent(usize),
    /// The agent and all its tasks.
    Node(usize),
}

async fn run_round(
    cluster: &mut TestCluster,
    number: usize,
    rng: &mut SeededRng,
    acknowledged: &Acknowledgements,
) -> anyhow::Result<KillRound> {
    let started = Instant::now();
    tokio::time::sleep(Duration::from_millis(rng.below(MAX_KILL_DELAY_MS))).await;
    let (victim, killed) = choose_victim(cluster, rng).await?;
    match victim {
        KillTarget::Master(id) => cluster.kill_master(id),
        KillTarget::Agent(agent) => cluster.kill_agent(agent),
        KillTarget::Node(agent) => cluster.kill_node(agent),
    }

    let downtime_ms = MIN_DOWNTIME_MS + rng.below(MAX_DOWNTIME_MS - MIN_DOWNTIME_MS);
    tokio::time::sleep(Duration::from_millis(downtime_ms)).await;
    match victim {
        KillTarget::Master(id) => cluster.start_master(id)?,
        KillTarget::Agent(agent) | KillTarget::Node(agent) => cluster.start_agent(agent)?,
    }
    let restarted = Instant::now();
    tokio::time::timeout(RECOVERY_TIMEOUT, cluster.wait_ready())
        .await
        .with_context(|| format!("round {number}: not healed within {RECOVERY_TIMEOUT:?}"))??;
    let healed = restarted.elapsed();

    // Wait for the gap in acknowledgements that this kill caused to end.
    tokio::time::sleep(Duration::from_millis(500)).await;
    let (accepted, longest_gap) = ack_stats_since(acknowledged, started);
    Ok(KillRound {
        number,
        killed,
        accepted,
        longest_gap_ms: longest_gap.as_millis(),
        healed_ms: healed.as_millis(),
    })
}

/// Picks an agent, a node, the leader or a follower with equal probability, and describes it.
async fn choose_victim(
    cluster: &TestCluster,
    rng: &mut SeededRng,
) -> anyhow::Result<(KillTarget, String)> {
    let agents: Vec<usize> = (0..cluster.agents.len()).collect();
    let agent = *rng.choose(&agents).context("the cluster has no agents")?;
    let name = &cluster.agents[agent].name;
    Ok(match rng.below(4) {
        0 => (KillTarget::Agent(agent), format!("agent {name}")),
        1 => (
            KillTarget::Node(agent),
            format!("agent {name}, keeper and tasks"),
        ),
        2 => {
            let id = cluster.client()?.leader().await?;
            (KillTarget::Master(id), format!("master {id}, the leader"))
        }
        _ => {
            let leader = cluster.client()?.leader().await?;
            let mut followers: Vec<u64> = cluster.masters.keys().copied().collect();
            followers.retain(|id| *id != leader);
            let id = *rng.choose(&followers).context("there are no followers")?;
            (KillTarget::Master(id), format!("master {id}"))
        }
    })
}

/// Returns the number of acknowledgements since `started`, and the longest time without one.
fn ack_stats_since(acknowledged: &Acknowledgements, started: Instant) -> (usize, Duration) {
    let mut times: Vec<Instant> = lock(acknowledged)
        .iter()
        .map(|(_, time)| *time)
        .filter(|time| *time >= started)
        .collect();
    let accepted = times.len();
    times.insert(0, started);
    times.push(Instant::now());
    let gaps = times.windows(2).map(|pair| pair[1] - pair[0]);
    (accepted, gaps.max().unwrap_or_default())
}

async fn build_report(
    client: &TestClient,
    jobs: &[u64],
    ledger: &TaskLedger,
    mut finishes: FinishCounter,
) -> anyhow::Result<KillRoundsReport> {
    let ended = wait_for_jobs(client, jobs).await;
    finishes.catch_up().await?;
    let ends = ledger.counts("end");
    let entries = ledger.entries();

    let distinct: BTreeSet<u64> = jobs.iter().copied().collect();
    let mut report = KillRoundsReport {
        acknowledged: distinct.len(),
        repeated: jobs.len() - distinct.len(),
        ..KillRoundsReport::default()
    };
    for job in &distinct {
        let Some(status) = ended.get(job) else {
            report.lost.push(*job);
            continue;
        };
        if status.state() != JobState::Completed {
            report.failed.push(*job);
            continue;
        }
        report.completed += 1;
        let completed = completed_epochs(status);
        if completed.len() != 1 || finishes.counts.get(job) != Some(&1) {
            report.twice.push(*job);
        }
        let task = |epoch| TaskInstance {
            job: *job,
            epoch,
            rank: 0,
        };
        if completed
            .iter()
            .any(|epoch| ends.get(&task(*epoch)) != Some(&1))
        {
            report.unfounded.push(*job);
        }
        if !respects_dependency(status, &ended, &entries) {
            report.early.push(*job);
        }
        let uncounted = ends
            .keys()
            .filter(|end| end.job == *job && !completed.contains(&end.epoch));
        report.ran_again += uncounted.count();
    }
    Ok(report)
}

/// Whether the ledger shows that a job started only after its dependency completed. For an array, checks every element.
fn respects_dependency(
    status: &v1::Job,
    ended: &BTreeMap<u64, v1::Job>,
    entries: &[LedgerEntry],
) -> bool {
    let starts = status.spec.as_ref().and_then(|spec| spec.starts.as_ref());
    let upstream = starts.and_then(|starts| starts.after.first());
    let Some(upstream) = upstream.map(|dependency| dependency.job) else {
        return true;
    };
    let is_start = |entry: &LedgerEntry| entry.task.job == status.id && entry.kind == "start";
    let Some(start) = entries.iter().position(is_start) else {
        return false;
    };

    let completed_earlier = |job: &v1::Job| {
        let epochs = completed_epochs(job);
        entries[..start].iter().any(|entry| {
            entry.task.job == job.id && entry.kind == "end" && epochs.contains(&entry.task.epoch)
        })
    };
    if let Some(job) = ended.get(&upstream) {
        return completed_earlier(job);
    }
    // An array is not in `ended`, but its elements are.
    let elements: Vec<&v1::Job> = (1..=u64::from(ARRAY_SIZE))
        .filter_map(|offset| ended.get(&(upstream + offset)))
        .filter(|job| job.element.as_ref().is_some_and(|e| e.array == upstream))
        .collect();
    !elements.is_empty() && elements.into_iter().all(completed_earlier)
}

/// Waits until all jobs have ended or the timeout expires, and returns those that ended.
async fn wait_for_jobs(client: &TestClient, jobs: &[u64]) -> BTreeMap<u64, v1::Job> {
    let mut ended = BTreeMap::new();
    let _ = wait::until("every job has ended", COMPLETION_TIMEOUT, async || {
        for job in jobs {
            if ended.contains_key(job) {
                continue;
            }
            let status = client.job(*job).await.map_err(|e| format!("{e:#}"))?;
            if status.ended_ms.is_none() {
                return Err(job_summary(&status));
            }
            ended.insert(*job, status);
        }
        Ok(())
    })
    .await;
    ended
}

/// Returns the epochs of a job's completed attempts. There should be exactly one.
fn completed_epochs(job: &v1::Job) -> Vec<u32> {
    let completed = |past: &&v1::PastAttempt| {
        let kind = past.end.as_ref().and_then(|end| end.kind.as_ref());
        matches!(kind, Some(attempt_end::Kind::Completed(_)))
    };
    job.past
        .iter()
        .filter(completed)
        .map(|past| past.epoch)
        .collect()
}

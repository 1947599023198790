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

use crate::client::TestClient;
use crate::cluster::{ClusterOptions, TestCluster};
use crate::ledger::{LedgerEntry, TaskInstance, TaskLedger};
use crate::rng::SeededRng;
use crate::spec::{self, JobSpecExt};
use crate::wait;

/// Clients that submit at the same time.
const CLIENTS: usize = 4;
const ARRAY_SIZE: u32 = 3;
/// Pause between one client's submissions.
const SUBMIT_INTERVAL: Duration = Duration::from_millis(150);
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
        short_detectors: true,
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
    let counted = watcher.await??;
    let jobs = acknowledged.lock().map_or_else(
        |poisoned| poisoned.into_inner().clone(),
        |jobs| jobs.clone(),
    );
    let jobs: Vec<u64> = jobs.into_iter().map(|(job, _)| job).collect();
    build_report(&cluster.client()?, &jobs, &ledger, counted).await
}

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
        let work = format!("sleep 0.{}", (count * 7 + number) % 10);
        // Allow many restarts, since a job's node may be killed repeatedly.
        let spec = spec::shell(&format!("load-{number}-{count}"), &ledger.script(&work));
        let mut spec = spec.max_restarts(20);
        let elements = if count % 5 == 3 { ARRAY_SIZE } else { 0 };
        if elements > 0 {
            spec = spec.array(elements);
        } else if let Some(previous) = previous
            && count % 5 == 1
        {
            spec = spec.after(previous);
        }
        let job = client.submit(&spec).await?;
        // Only an array's elements run. Their ids follow the array's own.
        for job in job + u64::from(elements.min(1))..=job + u64::from(elements) {
            record_ack(&acknowledged, job);
        }
        previous = Some(job);
        count += 1;
        tokio::time::sleep(SUBMIT_INTERVAL).await;
    }
    Ok(())
}

fn record_ack(acknowledged: &Acknowledgements, job: u64) {
    let mut list = acknowledged
        .lock()
        .unwrap_or_else(|poisoned| poisoned.into_inner());
    list.push((job, Instant::now()));
}

/// Counts `job.finished` events per job, until `stop` is set and no events remain.
async fn follow_events(
    client: TestClient,
    stop: Arc<AtomicBool>,
) -> anyhow::Result<(BTreeMap<u64, u32>, TestClient, u64)> {
    let mut counted = BTreeMap::new();
    let mut next = 1;
    loop {
        let stopping = stop.load(Ordering::Relaxed);
        next = count_finish_events(&client, next, &mut counted).await?;
        if stopping {
            return Ok((counted, client, next));
        }
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
}

/// Counts the `job.finished` events from `next` on, and returns the sequence number to continue from.
async fn count_finish_events(
    client: &TestClient,
    mut next: u64,
    counted: &mut BTreeMap<u64, u32>,
) -> anyhow::Result<u64> {
    loop {
        let (events, after) = client.events_from(next).await?;
        if let Some(first) = events.first() {
            ensure!(
                first.seq == next,
                "events {next} to {} are gone before they were read",
                first.seq
            );
        }
        for event in &events {
            if let (Some(job), "job.finished") = (event.job, event.kind.as_str()) {
                *counted.entry(job).or_insert(0) += 1;
            }
        }
        if events.is_empty() {
            return Ok(next);
        }
        next = after;
    }
}

enum KillTarget {
    Master(u64),
    Agent(usize),
    Node(usize),
}

async fn run_round(
    cluster: &mut TestCluster,
    number: usize,
    rng: &mut SeededRng,
    acknowledged: &Acknowledgements,
) -> anyhow::Result<KillRound> {
    let started = Instant::now();
    tokio::time::sleep(Duration::from_millis(rng.below(1_000))).await;
    let (victim, killed) = choose_victim(cluster, rng).await?;
    match victim {
        KillTarget::Master(id) => cluster.kill_master(id),
        KillTarget::Agent(agent) => cluster.kill_agent(agent),
        KillTarget::Node(agent) => cluster.kill_node(agent),
    }
    tokio::time::sleep(Duration::from_millis(300 + rng.below(1_200))).await;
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

async fn choose_victim(
    cluster: &TestCluster,
    rng: &mut SeededRng,
) -> anyhow::Result<(KillTarget, String)> {
    let agents: Vec<usize> = (0..cluster.agents.len()).collect();
    let agent = *rng.choose(&agents).context("there are agents")?;
    let name = &cluster.agents[agent].name;
    Ok(match rng.below(4) {
        0 => (KillTarget::Agent(agent), format!("agent {name}")),
        1 => (
            KillTarget::Node(agent),
            format!("agent {name}, keeper and tasks"),
        ),
        draw => {
            let leader = cluster.client()?.leader().await?;
            let followers: Vec<u64> = cluster
                .masters
                .keys()
                .copied()
                .filter(|id| *id != leader)
                .collect();
            if draw == 2 {
                (
                    KillTarget::Master(leader),
                    format!("master {leader}, the leader"),
                )
            } else {
                let id = *rng.choose(&followers).context("there are followers")?;
                (KillTarget::Master(id), format!("master {id}"))
            }
        }
    })
}

fn ack_stats_since(acknowledged: &Acknowledgements, started: Instant) -> (usize, Duration) {
    let list = acknowledged
        .lock()
        .unwrap_or_else(|poisoned| poisoned.into_inner());
    let mut times: Vec<Instant> = list
        .iter()
        .map(|(_, time)| *time)
        .filter(|time| *time >= started)
        .collect();
    drop(list);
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
    counted: (BTreeMap<u64, u32>, TestClient, u64),
) -> anyhow::Result<KillRoundsReport> {
    let ended = wait_for_jobs(client, jobs).await;
    let (mut counts, watcher, next) = counted;
    count_finish_events(&watcher, next, &mut counts).await?;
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
        if completed.len() != 1 || counts.get(job) != Some(&1) {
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
            .filter(|c| c.job == *job && !completed.contains(&c.epoch));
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
    let elements = (upstream + 1..=upstream + u64::from(ARRAY_SIZE)).filter(|id| {
        let element = ended.get(id).and_then(|job| job.element.as_ref());
        element.is_some_and(|element| element.array == upstream)
    });
    let dependencies: Vec<u64> = if ended.contains_key(&upstream) {
        vec![upstream]
    } else {
        elements.collect()
    };
    !dependencies.is_empty()
        && dependencies.iter().all(|dependency| {
            let epochs = ended
                .get(dependency)
                .map(completed_epochs)
                .unwrap_or_default();
            let is_counted_end = |entry: &LedgerEntry| {
                entry.task.job == *dependency
                    && entry.kind == "end"
                    && epochs.contains(&entry.task.epoch)
            };
            entries
                .iter()
                .position(is_counted_end)
                .is_some_and(|end| end < start)
        })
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
                return Err(crate::client::job_summary(&status));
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

//! The demo's steps: train without interruption, train again while the leader and a node are killed, then compare the
//! weights. It also shows the learned job order and, on a second cluster, a throttling GPU.

use std::collections::BTreeSet;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use berth_proto::v1::{JobState, NodeState};
use berth_tests::{
    ClusterOptions, MasterSettings, TestClient, TestCluster, learned_order, procfs, recovery, spec,
    throttling, wait,
};

use crate::training::TrainingResult;
use crate::{Args, DemoTimeline, TrainingRun};

/// Required accuracy on held-out images.
const MIN_ACCURACY: f64 = 0.95;
const RANKS: usize = 4;
/// The fractions of the training steps after which the leader and the node are killed.
const LEADER_KILL_PROGRESS: f64 = 0.3;
const NODE_KILL_PROGRESS: f64 = 0.6;
/// The jobs from which the policy learns. One in five is long.
const SAMPLE_JOBS: usize = 20;
/// GPUs that remain after a node is killed: two on each of the other two.
const SURVIVING_GPUS: u32 = 4;
/// Generous limit for waits that the demo measures but does not bound.
const TIMEOUT: Duration = Duration::from_secs(60);

pub(crate) async fn run_demo(args: &Args) -> anyhow::Result<()> {
    ensure!(
        args.job.is_file(),
        "{} is missing. hint: run this in the repository, or name the file with --job",
        args.job.display()
    );
    check_python_packages()?;
    let mut timeline = DemoTimeline::new();
    let mut cluster = TestCluster::start(ClusterOptions {
        dir: args.dir.clone(),
        settings: MasterSettings {
            policy: Some("learned"),
            ..MasterSettings::default()
        },
        production_timeouts: true,
        ..ClusterOptions::default()
    })
    .await?;
    timeline.log(&format!(
        "3 masters and 3 agents with 2 simulated GPUs each are up in {}",
        cluster.dir().display()
    ));
    if args.keep {
        cluster.keep_files();
    }
    let outcome = train_with_failures(&mut cluster, args, &mut timeline).await;
    cluster.keep_on_error(outcome)?;
    drop(cluster);

    timeline.log(
        "a second cluster: 3 masters, and a node whose 2 GPUs are read through a stand-in for NVML",
    );
    let mut cluster = TestCluster::start(throttling::cluster_options(args.dir.clone())).await?;
    let outcome = throttling::run(&mut cluster, &|text| timeline.log(text)).await;
    cluster.keep_on_error(outcome)?;
    drop(cluster);

    timeline.record_duration("total", timeline.elapsed());
    println!(
        "\n{}\n\nPASS: the same weights, to the bit",
        timeline.table()
    );
    Ok(())
}

fn check_python_packages() -> anyhow::Result<()> {
    let check = Command::new("python3")
        .args(["-c", "import numpy, sklearn"])
        .stderr(Stdio::null())
        .status();
    if !check.is_ok_and(|status| status.success()) {
        bail!(
            "python3 has no numpy or scikit-learn. hint: `make demo` installs them into .deps/venv"
        );
    }
    Ok(())
}

async fn train_with_failures(
    cluster: &mut TestCluster,
    args: &Args,
    timeline: &mut DemoTimeline,
) -> anyhow::Result<()> {
    let client = cluster.client()?;
    let reference = run_reference(cluster, &client, args, timeline).await?;
    let training = TrainingRun::submit(cluster, &args.job, "digits", args.steps).await?;
    timeline.log(&format!(
        "job {} submitted: the same file again",
        training.job
    ));
    let submitted = Instant::now();
    let step = training
        .wait_for_progress(cluster, &client, LEADER_KILL_PROGRESS)
        .await?;
    timeline.log(&format!("step {step} of {}", args.steps));

    kill_leader(cluster, &training, timeline).await?;
    let client = live_masters_client(cluster)?;
    training
        .wait_for_progress(cluster, &client, NODE_KILL_PROGRESS)
        .await?;
    kill_node(cluster, &client, &training, timeline).await?;

    let (status, outcome) = training.wait_for_completion(&client).await?;
    timeline.log(&format!(
        "job {} is done after {} attempts: accuracy {:.4}",
        training.job,
        status.past.len(),
        outcome.accuracy
    ));
    timeline.record_duration("uninterrupted run", reference.elapsed);
    timeline.record_duration("run with two deaths", submitted.elapsed());
    timeline.record(
        "accuracy on unseen images",
        format!("{:.4}", outcome.accuracy),
    );
    let id = training.job.to_string();
    let output = cluster.berth(&["job", &id]).await?.ok()?;
    println!("\n$ berth job {id}\n{output}");
    show_learned_order(cluster, timeline).await?;
    compare_results(&reference.outcome, &outcome, timeline)
}

/// Shows that what the policy has learned about jobs survives a failover.
async fn show_learned_order(
    cluster: &mut TestCluster,
    timeline: &DemoTimeline,
) -> anyhow::Result<()> {
    // Restart the old leader, so that a majority survives the next kill.
    let mut dead: Vec<u64> = cluster.masters.keys().copied().collect();
    dead.retain(|id| cluster.masters[id].daemon.is_none());
    for id in dead {
        cluster.start_master(id)?;
    }
    let client = cluster.client()?;
    learned_order::run_sample_jobs(&client, SAMPLE_JOBS).await?;
    timeline
        .log("4 jobs `pretrain` and 16 jobs `evaluate` have run; nobody said how long they take");
    learned_order::wait_for_state_export().await;
    let leader = client.leader().await?;
    cluster.kill_master(leader);
    timeline.log(&format!("kill -9 of master {leader}, which has seen them"));
    let explanation =
        learned_order::verify_short_job_first(cluster, &client, SURVIVING_GPUS).await?;
    timeline.log(
        "under the next leader, a new `evaluate` passes an earlier `pretrain`, which is told why",
    );
    println!("$ berth why\n{explanation}");
    Ok(())
}

/// The uninterrupted run with which the other is compared.
struct ReferenceRun {
    outcome: TrainingResult,
    /// Zero if the result was read from a file.
    elapsed: Duration,
}

async fn run_reference(
    cluster: &TestCluster,
    client: &TestClient,
    args: &Args,
    timeline: &DemoTimeline,
) -> anyhow::Result<ReferenceRun> {
    if let Some(path) = &args.reference {
        let outcome = TrainingResult::read(path)?;
        timeline.log(&format!("uninterrupted run taken from {}", path.display()));
        return Ok(ReferenceRun {
            outcome,
            elapsed: Duration::ZERO,
        });
    }
    let started = Instant::now();
    let training = TrainingRun::submit(cluster, &args.job, "reference", args.steps).await?;
    timeline.log(&format!(
        "job {} submitted: {} steps on 4 ranks, uninterrupted, to compare with",
        training.job, args.steps
    ));
    let (status, outcome) = training.wait_for_completion(client).await?;
    ensure!(
        status.past.len() == 1,
        "the reference was interrupted: {} attempts",
        status.past.len()
    );
    timeline.log(&format!(
        "uninterrupted run is done: accuracy {:.4}",
        outcome.accuracy
    ));
    Ok(ReferenceRun {
        outcome,
        elapsed: started.elapsed(),
    })
}

async fn kill_leader(
    cluster: &mut TestCluster,
    training: &TrainingRun,
    timeline: &mut DemoTimeline,
) -> anyhow::Result<()> {
    let leader = cluster.client()?.leader().await?;
    let tasks = cluster.tasks_of(training.job);
    let running = tasks.len();
    ensure!(running == RANKS, "{running} ranks run instead of {RANKS}");

    timeline.log(&format!("kill -9 of master {leader}, the leader"));
    let write = spec::shell("write", "true");
    let kill = recovery::kill_leader(cluster, leader, &write).await?;
    let leaderless = kill.next_write;
    let writes = kill.jobs;
    timeline.log(&format!(
        "the next write is accepted after {:.2} s; {} writes around it, all by clients that never stopped",
        leaderless.as_secs_f64(),
        writes.len()
    ));
    timeline.record_duration("without a leader, as a writing client sees it", leaderless);

    let client = live_masters_client(cluster)?;
    for job in &writes {
        client
            .wait_state(*job, JobState::Completed, TIMEOUT)
            .await?;
    }
    ensure!(
        tasks.iter().all(|task| procfs::is_alive(task.pid)),
        "a rank died with the leader"
    );
    timeline.log("all 4 ranks keep training, in the same processes");
    Ok(())
}

async fn kill_node(
    cluster: &mut TestCluster,
    client: &TestClient,
    training: &TrainingRun,
    timeline: &mut DemoTimeline,
) -> anyhow::Result<()> {
    let status = client.job(training.job).await?;
    let epoch = status.attempt.context("the job is not running")?.epoch;
    let tasks = cluster.tasks_of(training.job);
    // Rank 0's node is the worst case: it writes the checkpoints, and all ranks connect to it.
    let first_task = tasks.iter().find(|task| task.rank == 0);
    let victim = first_task.context("rank 0 is not running")?.agent;
    let name = cluster.agents[victim].name.clone();
    let on_victim = tasks.iter().filter(|task| task.agent == victim);
    let ranks: BTreeSet<u32> = on_victim.map(|task| task.rank).collect();
    let ranks = Vec::from_iter(ranks);

    let killed = Instant::now();
    cluster.kill_node(victim);
    let reached = training.last_step(cluster, epoch);
    timeline.log(&format!(
        "kill -9 of agent {name} with its keeper and its tasks (ranks {ranks:?}), at step {reached}"
    ));
    let connected = false;
    client
        .wait_node(&name, NodeState::Lost, connected, TIMEOUT)
        .await?;
    let detected = killed.elapsed();
    timeline.log(&format!("{name} is known to be lost"));

    let has_new_step = async || match training.last_step(cluster, epoch + 1) {
        0 => Err("no step yet".to_owned()),
        _ => Ok(()),
    };
    wait::until("the job trains again", TIMEOUT, has_new_step).await?;
    let recovery_time = killed.elapsed();
    let status = client.job(training.job).await?;
    let attempt = status.attempt.context("the job has stopped again")?;
    let resumed = attempt.resumed_step.unwrap_or(0);
    let nodes = node_names(cluster, training.job);
    timeline.log(&format!(
        "it trains again on {nodes}, from the checkpoint of step {resumed}"
    ));

    timeline.record_duration("death of a node until it is known to be lost", detected);
    timeline.record_duration("death of a node until the first new step", recovery_time);
    let redone = reached.saturating_sub(resumed);
    let steps = format!("{redone} ({reached} reached, {resumed} saved)");
    timeline.record("steps done again", steps);
    Ok(())
}

fn node_names(cluster: &TestCluster, job: u64) -> String {
    let mut names: Vec<&str> = cluster
        .tasks_of(job)
        .iter()
        .map(|task| cluster.agents[task.agent].name.as_str())
        .collect();
    names.sort_unstable();
    names.dedup();
    names.join(" and ")
}

fn compare_results(
    reference: &TrainingResult,
    outcome: &TrainingResult,
    timeline: &mut DemoTimeline,
) -> anyhow::Result<()> {
    let short = |hash: &str| hash.chars().take(16).collect::<String>();
    timeline.record(
        "weights of the uninterrupted run",
        short(&reference.weights_sha256),
    );
    timeline.record("weights after two deaths", short(&outcome.weights_sha256));
    if reference.weights_sha256 != outcome.weights_sha256 {
        println!("{}", timeline.table());
        bail!("the weights differ from those of the uninterrupted run");
    }
    ensure!(
        outcome.accuracy >= MIN_ACCURACY,
        "accuracy {} is below {MIN_ACCURACY}",
        outcome.accuracy
    );
    Ok(())
}

fn live_masters_client(cluster: &TestCluster) -> anyhow::Result<TestClient> {
    let running = cluster.masters.values().filter(|m| m.daemon.is_some());
    let addresses: Vec<String> = running.map(|m| m.address.clone()).collect();
    TestClient::new(&addresses)
}

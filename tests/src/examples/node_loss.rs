//! Checks how each framework recovers from a lost node or a requeue.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};

use super::discard_outputs;
use super::job::{ExampleJob, ObservedJob};
use crate::cluster::TestCluster;

/// A job is requeued only after this many steps, so that it has progress to lose.
const STEPS_BEFORE_REQUEUE: u64 = 5;

/// What a framework does when a node is lost.
#[derive(Clone, Copy, Debug)]
pub(super) enum ExpectedRecovery {
    /// A new attempt resumes from a watched checkpoint, and prints its step after this text. The test kills the node
    /// that registered the checkpoint, and also removes the script's own files.
    Resumes(&'static str),
    /// The example has no checkpoints, so a new attempt starts from scratch.
    Restarts,
    /// A new worker joins the same attempt, which prints this text after each round that involved all workers.
    ReplacesWorker(&'static str),
    /// The framework rolls back to its own checkpoint within the attempt, and prints the step after `restored`.
    RollsBack {
        /// Printed once the framework has a checkpoint.
        saved: &'static str,
        restored: &'static str,
    },
    /// Only the lost task runs again.
    RerunsTask,
}

/// Returns the last rank that is not on rank 0's node, and the node to kill: the one that wrote a checkpoint if there
/// is one, and otherwise that rank's.
fn choose_victim(before: &ObservedJob) -> anyhow::Result<(usize, &String)> {
    let ObservedJob { job, nodes, .. } = before;
    let remote_rank = nodes
        .iter()
        .rposition(|node| *node != nodes[0])
        .context("the job runs on only one node")?;
    let checkpoint = job.places.first();
    let writer = checkpoint.and_then(|location| job.node_names.get(&location.written_on?));
    Ok((remote_rank, writer.unwrap_or(&nodes[remote_rank])))
}

impl ExpectedRecovery {
    /// Waits until the job has made progress that it could lose.
    pub(super) async fn wait_for_progress(
        self,
        cluster: &TestCluster,
        job: ExampleJob,
        final_output: &str,
    ) -> anyhow::Result<ObservedJob> {
        match self {
            Self::Resumes(_) => {
                let copied = |observed: &ObservedJob| {
                    let mut locations = observed.job.places.iter();
                    locations.any(|location| !location.copied_to.is_empty())
                };
                job.wait_until(cluster, "has a copy of a checkpoint", copied)
                    .await
            }
            Self::Restarts | Self::RerunsTask => job.wait_for_output(cluster, final_output).await,
            Self::ReplacesWorker(text) | Self::RollsBack { saved: text, .. } => {
                job.wait_for_output(cluster, text).await
            }
        }
    }

    /// Kills a node, and returns the time until the job works again and a summary of how it recovered.
    pub(super) async fn kill_node_and_verify(
        self,
        cluster: &mut TestCluster,
        before: &ObservedJob,
        dir: &Path,
        final_output: &str,
    ) -> anyhow::Result<(Duration, String)> {
        let job = ExampleJob { id: before.job.id };
        let (remote_rank, lost) = choose_victim(before)?;
        let started = Instant::now();
        let agent = cluster.agent_index(lost)?;
        cluster.kill_node(agent);
        if matches!(self, Self::Resumes(_)) {
            // Leave only Berth's copy of the checkpoint to resume from.
            discard_outputs(dir)?;
        }
        // All nodes share this machine, so the others could otherwise read the lost node's disk.
        std::fs::remove_dir_all(&cluster.agents[agent].data_dir)?;

        let is_placed =
            |observed: &ObservedJob| observed.epoch() > 0 && !observed.nodes.contains(lost);
        let placed = job
            .wait_until(cluster, "leaves the lost node", is_placed)
            .await?;
        let (after, summary) = match self {
            Self::Resumes(text) => {
                let (after, step) = wait_for_resume(cluster, job, before, text).await?;
                let from = before.node_count();
                let to = after.node_count();
                let summary =
                    format!("continues from step {step}, on {to} nodes (previously {from})");
                (after, summary)
            }
            Self::Restarts => {
                let after = job.wait_for_output(cluster, final_output).await?;
                (after, "starts again".to_owned())
            }
            Self::ReplacesWorker(text) => {
                let after = wait_for_full_round(cluster, job, &placed, text).await?;
                (after, "continues with a new worker".to_owned())
            }
            Self::RollsBack { restored, .. } => {
                let step =
                    |observed: &ObservedJob| observed.max_number_after(restored).unwrap_or(0);
                let after = job
                    .wait_until(cluster, "restores", |observed| step(observed) > 0)
                    .await?;
                let summary = format!("continues from step {} with a new worker", step(&after));
                (after, summary)
            }
            Self::RerunsTask => {
                let text = format!("{}: {final_output}", placed.nodes[remote_rank]);
                let after = job.wait_for_output(cluster, &text).await?;
                (after, "runs the lost task again".to_owned())
            }
        };

        let expects_new_attempt = matches!(self, Self::Resumes(_) | Self::Restarts);
        ensure!(
            (after.epoch() > before.epoch()) == expects_new_attempt,
            "{summary}, but in attempt {}",
            after.epoch()
        );
        Ok((started.elapsed(), summary))
    }
}

/// Requeues a job that checkpoints only on request, and returns the step from which it resumes.
pub(super) async fn verify_requeue(
    cluster: &TestCluster,
    job: ExampleJob,
    text: &str,
) -> anyhow::Result<u64> {
    let before = job
        .wait_until(cluster, "reports steps", |observed| {
            observed.step() > STEPS_BEFORE_REQUEUE
        })
        .await?;
    ensure!(
        before.job.checkpoints.is_empty(),
        "the job saved a checkpoint without a request"
    );
    let id = job.id.to_string();
    cluster.berth(&["requeue", &id]).await?.ok()?;
    let (_, step) = wait_for_resume(cluster, job, &before, text).await?;
    ensure!(
        step >= before.step(),
        "the job went back from step {} to {step}",
        before.step()
    );
    Ok(step)
}

/// Waits until a later attempt has resumed from a registered checkpoint and has overtaken all earlier attempts. Also
/// returns the step from which it resumed.
async fn wait_for_resume(
    cluster: &TestCluster,
    job: ExampleJob,
    before: &ObservedJob,
    text: &str,
) -> anyhow::Result<(ObservedJob, u64)> {
    let has_started =
        |observed: &ObservedJob| observed.epoch() > before.epoch() && observed.has_logged(text);
    let description = format!("prints `{text}` in a new attempt");
    let started = job.wait_until(cluster, &description, has_started).await?;
    let step = started.max_number_after(text).unwrap_or(0);
    let attempt = started.job.attempt.as_ref();
    let registered = attempt.and_then(|attempt| attempt.resumed_step);
    ensure!(
        step > 0 && registered == Some(step),
        "the job starts at step {step}, but Berth registered {registered:?}\n{}",
        started.logs.concat()
    );
    let is_further = |observed: &ObservedJob| observed.step() > started.step();
    let after = job.wait_until(cluster, "gets further", is_further).await?;
    Ok((after, step))
}

/// Waits for a round that began after `placed`. The job prints `text` after each round that involved all workers.
async fn wait_for_full_round(
    cluster: &TestCluster,
    job: ExampleJob,
    placed: &ObservedJob,
    text: &str,
) -> anyhow::Result<ObservedJob> {
    let count = |observed: &ObservedJob| {
        let first_log = observed.logs.first();
        first_log.map_or(0, |log| log.matches(text).count())
    };
    // The next round may have begun before the loss.
    let has_recovered = |observed: &ObservedJob| count(observed) > count(placed) + 1;
    job.wait_until(cluster, "works with a new worker", has_recovered)
        .await
}

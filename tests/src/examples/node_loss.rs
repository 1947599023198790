//! What becomes of a job that loses a node, or has to leave its nodes.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};

use super::forget;
use super::job::{Job, Seen};
use crate::cluster::Cluster;

/// What a framework does when a node is lost.
#[derive(Clone, Copy, Debug)]
pub(super) enum Loss {
    /// A new attempt goes on from a watched checkpoint, and prints its step behind this text. The node that registered the
    /// checkpoint is the lost one, and the script's own files are lost too.
    Resumes(&'static str),
    /// The example saves nothing: a new attempt does all of it again.
    StartsAgain,
    /// A new worker joins the same attempt, which prints this text whenever all workers have done something.
    Heals(&'static str),
    /// Within the attempt, the framework goes back to a checkpoint of its own. It prints the step behind `restored`.
    Restores {
        saved: &'static str,
        restored: &'static str,
    },
    /// Only the lost task runs again.
    RunsElsewhere,
}

/// The last rank that is not with rank 0, and the node to lose.
fn choose(before: &Seen) -> anyhow::Result<(usize, &String)> {
    let other = before
        .nodes
        .iter()
        .rposition(|node| *node != before.nodes[0]);
    let other = other.context("it is on one node")?;
    let writer = before
        .job
        .places
        .first()
        .and_then(|at| before.job.node_names.get(&at.written_on?));
    let lost = writer.unwrap_or(&before.nodes[other]);
    Ok((other, lost))
}

impl Loss {
    /// Waits until the job has something to lose. Its work ends with `says`.
    pub(super) async fn under_way(
        self,
        cluster: &Cluster,
        job: Job,
        says: &str,
    ) -> anyhow::Result<Seen> {
        match self {
            Self::Resumes(_) => {
                let copied =
                    |seen: &Seen| seen.job.places.iter().any(|at| !at.copied_to.is_empty());
                job.until(cluster, "has a copy of a checkpoint", copied)
                    .await
            }
            Self::StartsAgain | Self::RunsElsewhere => job.prints(cluster, says).await,
            Self::Heals(text) | Self::Restores { saved: text, .. } => {
                job.prints(cluster, text).await
            }
        }
    }

    /// Kills a node. Returns the time until the job works again, and what it did.
    pub(super) async fn suffer(
        self,
        cluster: &mut Cluster,
        before: &Seen,
        folder: &Path,
        says: &str,
    ) -> anyhow::Result<(Duration, String)> {
        let job = Job(before.job.id);
        let (other, lost) = choose(before)?;
        let (began, agent) = (Instant::now(), cluster.agent_named(lost)?);
        cluster.kill_node(agent);
        if matches!(self, Self::Resumes(_)) {
            forget(folder)?;
        }
        // All nodes are on this machine, and could read the lost one's disk.
        std::fs::remove_dir_all(&cluster.agents[agent].data_dir)?;
        let is_placed = |seen: &Seen| seen.epoch() > 0 && !seen.nodes.contains(lost);
        let placed = job
            .until(cluster, "leaves the lost node", is_placed)
            .await?;
        let (after, did) = match self {
            Self::Resumes(text) => {
                let (after, step) = resumes(cluster, job, before, text).await?;
                let (from, to) = (before.node_count(), after.node_count());
                (
                    after,
                    format!("goes on from step {step}, on {to} nodes after {from}"),
                )
            }
            Self::StartsAgain => (job.prints(cluster, says).await?, "starts again".to_owned()),
            Self::Heals(text) => {
                let count =
                    |seen: &Seen| seen.logs.first().map_or(0, |log| log.matches(text).count());
                // The next round may have begun before the loss.
                let works = |seen: &Seen| count(seen) > count(&placed) + 1;
                let after = job.until(cluster, "works with a new worker", works).await?;
                (after, "goes on with a new worker".to_owned())
            }
            Self::Restores { restored, .. } => {
                let step = |seen: &Seen| seen.number_behind(restored).unwrap_or(0);
                let after = job
                    .until(cluster, "restores", |seen| step(seen) > 0)
                    .await?;
                let did = format!("goes on from step {} with a new worker", step(&after));
                (after, did)
            }
            Self::RunsElsewhere => {
                let text = format!("{}: {says}", placed.nodes[other]);
                (
                    job.prints(cluster, &text).await?,
                    "runs the lost task again".to_owned(),
                )
            }
        };
        let is_new = matches!(self, Self::Resumes(_) | Self::StartsAgain);
        ensure!(
            (after.epoch() > before.epoch()) == is_new,
            "{did}, but in attempt {}",
            after.epoch()
        );
        Ok((began.elapsed(), did))
    }
}

/// Requeues a job that never saves by itself. Returns the step that it saves on request and goes on from.
pub(super) async fn moves(cluster: &Cluster, job: Job, text: &str) -> anyhow::Result<u64> {
    let before = job
        .until(cluster, "reports steps", |seen| seen.step() > 5)
        .await?;
    ensure!(before.job.checkpoints.is_empty(), "it saved by itself");
    cluster
        .berth(&["requeue", &job.0.to_string()])
        .await?
        .ok()?;
    let (_, step) = resumes(cluster, job, &before, text).await?;
    ensure!(
        step >= before.step(),
        "it went back from step {} to {step}",
        before.step()
    );
    Ok(step)
}

/// Waits until a later attempt has started from a registered checkpoint, and has got further than any before it.
async fn resumes(
    cluster: &Cluster,
    job: Job,
    before: &Seen,
    text: &str,
) -> anyhow::Result<(Seen, u64)> {
    let starts = |seen: &Seen| seen.epoch() > before.epoch() && seen.says(text);
    let started = job
        .until(
            cluster,
            &format!("prints `{text}` in a new attempt"),
            starts,
        )
        .await?;
    let step = started.number_behind(text).unwrap_or(0);
    let registered = started
        .job
        .attempt
        .as_ref()
        .and_then(|attempt| attempt.resumed_step);
    ensure!(
        step > 0 && registered == Some(step),
        "it starts at step {step}, and Berth has {registered:?}\n{}",
        started.logs.concat()
    );
    let after = job
        .until(cluster, "gets further", |seen| seen.step() > started.step())
        .await?;
    Ok((after, step))
}

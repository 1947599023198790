//! A gang saves on its node's own disk, and that machine dies with it: the gang goes on elsewhere from a copy.

use std::path::Path;
use std::time::Instant;

use anyhow::{Context, ensure};
use berth_proto::v1::{self, JobState};

use super::{Ground, HEAL, Measured, SOON, end, nothing_held};
use crate::client::summary;
use crate::cluster::{Cluster, Plan};
use crate::spec::{self, Shape};

/// Steps between two checkpoints.
const SAVES_EVERY: u64 = 20;
/// Size of a checkpoint: enough for many messages.
const BYTES: usize = 8 << 20;

/// Every rank says where it starts and which steps it does; rank 0 saves.
const TRAINING: &str = r#"
import os, sys, time, berth
out, every, size = sys.argv[1], int(sys.argv[2]), int(sys.argv[3])
task = berth.init()
def say(word, step):
    with open(out, "a") as lines:
        lines.write(f"{word} {task.rank} {task.attempt} {step}\n")
def save(directory):
    (directory / "step").write_text(str(step + 1))
    (directory / "weights").write_bytes(os.urandom(size))
start = int((task.resume_from / "step").read_text()) if task.resume_from else 0
say("start", start)
for step in range(start, 1_000_000):
    time.sleep(0.1)
    say("step", step)
    task.progress(step + 1)
    if task.rank == 0 and (step + 1) % every == 0:
        task.save_checkpoint(step + 1, save)
"#;

pub(super) async fn run(ground: &Ground) -> anyhow::Result<Measured> {
    let plan = Plan {
        masters: 1,
        agents: 4,
        gpus: 1,
        dir: ground.dir.clone(),
        short_detectors: true,
        ..Plan::default()
    };
    let mut cluster = Cluster::start(plan).await?;
    let outcome = lose(&mut cluster, ground).await;
    cluster.explain(outcome)
}

async fn lose(cluster: &mut Cluster, ground: &Ground) -> anyhow::Result<Measured> {
    let mut measured = Measured::default();
    let client = cluster.client()?;
    let out = cluster.dir().join("steps");
    let job = client.submit(&training(&out)).await?;
    let is_copied = |view: &v1::Job| copied(view).is_some_and(|step| step >= 2 * SAVES_EVERY);
    let (view, _) = client.wait(job, "has a copy", SOON, is_copied).await?;
    let safe = copied(&view).context("it was there a moment ago")?;
    let shown = cluster.berth(&["job", &job.to_string()]).await?.ok()?;
    ensure!(shown.contains("COPIED TO"), "no word of copies: {shown}");

    let tasks = cluster.tasks_of(job);
    let saver = tasks.iter().find(|task| task.rank == 0);
    let dying = saver.context("rank 0 runs")?.agent;
    cluster.kill_node(dying);
    std::fs::remove_dir_all(&cluster.agents[dying].data_dir)?;
    let (died, done) = (Instant::now(), lines(&out, "step", 0, 1)?.len() as u64);

    let runs = |view: &v1::Job| {
        let attempt = view.attempt.as_ref();
        view.state() == JobState::Running && attempt.is_some_and(|a| a.epoch == 2)
    };
    // It has saved, so a new start costs little: the node is not waited for.
    let within = ground.within(HEAL);
    let (view, _) = client.wait(job, "runs elsewhere", within, runs).await?;
    measured.time("runs elsewhere after its machine died", died.elapsed());
    let both =
        |_: &v1::Job| (0..2).all(|rank| lines(&out, "step", rank, 2).is_ok_and(|l| !l.is_empty()));
    client.wait(job, "makes steps", SOON, both).await?;
    let starts = [lines(&out, "start", 0, 2)?, lines(&out, "start", 1, 2)?].concat();
    ensure!(
        starts.len() == 2 && starts[0] == starts[1],
        "ranks start from different steps: {starts:?}"
    );
    ensure!(
        starts[0] >= safe,
        "step {safe} had a copy, but it goes on from {}: {}",
        starts[0],
        summary(&view)
    );
    let again = done.saturating_sub(starts[0]);
    ensure!(
        again <= SAVES_EVERY + 1,
        "{again} of {done} steps were lost, with a copy every {SAVES_EVERY}"
    );
    measured.say("steps done when it died", done);
    measured.say("steps done again", again);
    // What it saves from now on has a copy, too.
    let goes_on = |view: &v1::Job| copied(view).is_some_and(|step| step > starts[0]);
    client.wait(job, "has a new copy", SOON, goes_on).await?;
    end(cluster, &client, job).await?;
    nothing_held(&client, SOON).await?;
    let left = || -> usize {
        let stores = cluster
            .agents
            .iter()
            .map(|agent| agent.data_dir.join("copies"));
        stores
            .filter_map(|dir| Some(std::fs::read_dir(dir).ok()?.count()))
            .sum()
    };
    let gone = super::wait_for("no copy is left", SOON, || left() == 0).await?;
    measured.time("copies deleted after the job's end", gone);
    Ok(measured)
}

/// The newest step of which another node has a copy.
fn copied(view: &v1::Job) -> Option<u64> {
    let places = view.places.iter();
    let copied = places.filter(|place| !place.copied_to.is_empty());
    copied.map(|place| place.step).max()
}

/// Two ranks on nodes of their own, which save where their node does.
fn training(out: &Path) -> v1::JobSpec {
    let mut job = spec::shell("training", "")
        .workers(2)
        .gpus(1)
        .max_restarts(0);
    let python = ["python3", "-c", TRAINING].map(str::to_owned);
    let arguments = [
        out.display().to_string(),
        SAVES_EVERY.to_string(),
        BYTES.to_string(),
    ];
    job.groups[0].command = python.into_iter().chain(arguments).collect();
    let sdk = concat!(env!("CARGO_MANIFEST_DIR"), "/../sdk/python");
    job.env.insert("PYTHONPATH".to_owned(), sdk.to_owned());
    job.checkpoint.get_or_insert_default().copies = Some(1);
    job
}

/// Steps that a rank of an attempt wrote with this word.
fn lines(out: &Path, word: &str, rank: u32, attempt: u32) -> anyhow::Result<Vec<u64>> {
    let start = format!("{word} {rank} {attempt} ");
    let text = std::fs::read_to_string(out).context("the job wrote nothing")?;
    let steps = text.lines().filter_map(|line| line.strip_prefix(&start));
    steps.map(|step| Ok(step.parse()?)).collect()
}

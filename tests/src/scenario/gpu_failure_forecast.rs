//! A GPU shows that it will fail, and the operator lets forecasts count: its job is left alone until it has saved, goes on elsewhere from there, and does not notice
//! when the GPU dies.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::{Context, ensure};
use berth_fake_nvml::scenario::{Curve, Event, Scenario};
use berth_proto::v1;
use v1::JobState;

use super::fatal_xid::gpus_of;
use super::{Ground, Measured, SOON, nothing_held};
use crate::cluster::{Cluster, Plan};
use crate::spec::{self, Shape};

/// What the node offers.
const GPUS: u32 = 4;
/// Steps of the job, and how many lie between two checkpoints.
const STEPS: u32 = 200;
const SAVES_EVERY: u32 = 20;
/// Fell off the bus.
const XID: u64 = 79;

/// Counts steps, one line for each, and saves now and then.
const TRAINING: &str = r#"
import os, sys, time, berth
out, steps, every = sys.argv[1], int(sys.argv[2]), int(sys.argv[3])
task = berth.init()
start = int(open(os.path.join(task.resume_from, "step")).read()) if task.resume_from else 0
for step in range(start, steps):
    time.sleep(0.25)
    with open(out, "a") as lines:
        lines.write(f"{step}\n")
    task.progress(step + 1)
    if (step + 1) % every == 0:
        task.save_checkpoint(step + 1, lambda d: (d / "step").write_text(str(step + 1)))
"#;

pub(super) async fn run(ground: &Ground) -> anyhow::Result<Measured> {
    let mut plan = Plan {
        masters: 1,
        agents: 1,
        driver_gpus: Some(GPUS),
        dir: ground.dir.clone(),
        ..Plan::default()
    };
    plan.settings.tables = "[health]\nquarantine_on = [\"forecast\"]\n".into();
    let mut cluster = Cluster::start(plan).await?;
    let result = play(&mut cluster).await;
    cluster.explain(result)
}

async fn play(cluster: &mut Cluster) -> anyhow::Result<Measured> {
    let mut measured = Measured::default();
    let client = cluster.client()?;
    let steps = cluster.dir().join("steps");
    let job = client.submit(&training(cluster.dir(), &steps)).await?;
    let (view, _) = client.wait_state(job, JobState::Running, SOON).await?;
    let sick = gpus_of(&view).first().copied().context("it holds a GPU")?;

    // Row after row of its memory is replaced, and ever more errors are corrected.
    cluster.play(0, &ailing(sick))?;
    let moved = |view: &v1::Job| view.attempt.as_ref().is_some_and(|a| a.epoch == 2);
    let (view, took) = client.wait(job, "has moved", SOON, moved).await?;
    measured.time("first symptom to the move at a checkpoint", took);
    let nodes = client.nodes().await?;
    let health = nodes.iter().flat_map(|node| &node.health);
    let mut said = health
        .flat_map(|health| &health.evidence)
        .map(|note| note.text.as_str());
    let forecast = said.find(|text| text.starts_with("will probably fail soon"));
    measured.say("evidence", forecast.context("nobody foresaw it")?);
    ensure!(view.restarts == 0, "the move was charged to the job");

    let mut dying = ailing(sick);
    dying.event.push(Event {
        at: 0.0,
        gpu: sick,
        xid: XID,
    });
    cluster.play(0, &dying)?;
    let over = |view: &v1::Job| view.ended_ms.is_some();
    let (view, _) = client.wait(job, "is over", 3 * SOON, over).await?;
    ensure!(
        view.state() == JobState::Completed,
        "it is {:?}",
        view.state()
    );
    let attempts = view.past.len();
    ensure!(
        attempts == 2,
        "it needed {attempts} attempts: {:?}",
        view.past
    );
    let again = done_again(&steps)?;
    // One may be under way while the log learns of the checkpoint.
    ensure!(again <= 1, "{again} steps were done again");
    measured.say("steps done again", again);
    nothing_held(&client, SOON).await?;
    Ok(measured)
}

fn training(dir: &Path, steps: &Path) -> v1::JobSpec {
    let mut job = spec::shell("training", "").gpus(1).max_restarts(0);
    let numbers = [STEPS, SAVES_EVERY].map(|number| number.to_string());
    let python = ["python3", "-c", TRAINING].map(str::to_owned);
    let command = python.into_iter().chain([steps.display().to_string()]);
    job.groups[0].command = command.chain(numbers).collect();
    let sdk = concat!(env!("CARGO_MANIFEST_DIR"), "/../sdk/python");
    job.env.insert("PYTHONPATH".to_owned(), sdk.to_owned());
    let checkpoint = job.checkpoint.get_or_insert_default();
    checkpoint.dir = dir.join("checkpoints").display().to_string();
    job
}

fn ailing(sick: u32) -> Scenario {
    let mut scenario = Scenario::healthy(GPUS);
    let one = scenario.gpu[0].clone();
    scenario.gpu = (0..GPUS)
        .map(|index| {
            let mut gpu = one.clone();
            gpu.count = 1;
            if index == sick {
                let rising = |start, per_second| Curve::Ramp { start, per_second };
                let values = [
                    ("rows_corrected", rising(1.0, 2.0)),
                    ("ecc_corrected_volatile", rising(2.0, 150.0)),
                ];
                gpu.values
                    .extend(values.map(|(name, curve)| (name.to_owned(), curve)));
            }
            gpu
        })
        .collect();
    scenario
}

/// Steps beyond the first time that each was done; none may be missing.
fn done_again(steps: &Path) -> anyhow::Result<u32> {
    let text = std::fs::read_to_string(steps).context("the job wrote no steps")?;
    let mut times: BTreeMap<u32, u32> = BTreeMap::new();
    for line in text.lines() {
        *times.entry(line.parse()?).or_default() += 1;
    }
    let missing = (0..STEPS).find(|step| !times.contains_key(step));
    ensure!(missing.is_none(), "step {missing:?} was never done");
    Ok(times.values().map(|times| times - 1).sum())
}

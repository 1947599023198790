//! Power cuts under submission load: every acknowledged job is there afterwards, and every master starts by itself.
//!
//! Masters write to [disks](berth_fake_host::disk) that keep only what was synced for sure. All of a cluster lose power at once,
//! or one of them does.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use berth_proto::v1::{self, JobState};
use serde::Serialize;
use tokio::task::JoinSet;

use crate::client::Client;
use crate::cluster::{Cluster, Plan};
use crate::config::Settings;
use crate::rng::Dice;
use crate::{spec, wait};

/// Clients that submit at the same time.
const CLIENTS: usize = 4;
/// Pause of each between two jobs.
const BETWEEN: Duration = Duration::from_millis(20);
/// A cluster accepts jobs again this long after the power is back, or something is wrong.
const BACK: Duration = Duration::from_secs(60);
/// So that snapshots are taken, and logs cut, between two cuts.
const SNAPSHOT_ENTRIES: u64 = 150;
/// Text of a job: from little to nearly all that it may hold.
const SPEC_BYTES: (u64, u64) = (1_000, 24_000);

/// What to cut.
#[derive(Clone, Debug)]
pub struct Cuts {
    /// How many times.
    pub cuts: usize,
    /// The storage engine.
    pub storage: &'static str,
    /// Masters of the cluster.
    pub masters: u64,
    /// Chooses moments, victims and what disks have kept.
    pub seed: u64,
    /// Where to make the cluster; the system's temporary directory if `None`.
    pub dir: Option<PathBuf>,
}

/// What held in the end.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Outcome {
    /// Power cuts.
    pub cuts: usize,
    /// Files and directories that were not as their masters had left them.
    pub changed: usize,
    /// Jobs that were acknowledged.
    pub acknowledged: usize,
    /// Acknowledged jobs that nobody knows, or that run although their end was acknowledged.
    pub lost: Vec<u64>,
}

/// Whether the end of an acknowledged job was acknowledged, too.
type Acknowledged = Arc<Mutex<BTreeMap<u64, bool>>>;

/// Cuts the power again and again.
///
/// # Errors
/// If a master does not start by itself or the cluster takes no jobs. Lost jobs are in the verdict.
pub async fn run(cuts: &Cuts, tell: &mut (dyn FnMut(usize) + Send)) -> anyhow::Result<Outcome> {
    let plan = Plan {
        masters: cuts.masters,
        agents: 0,
        disks_lose_power: true,
        settings: Settings {
            storage: cuts.storage,
            snapshot_entries: Some(SNAPSHOT_ENTRIES),
            ..Settings::default()
        },
        dir: cuts.dir.clone(),
        short_detectors: true,
        ..Plan::default()
    };
    let mut cluster = Cluster::start(plan).await?;
    let outcome = all_cuts(&mut cluster, cuts, tell).await;
    if outcome.as_ref().is_ok_and(|v| !v.lost.is_empty()) {
        cluster.keep();
    }
    cluster.explain(outcome)
}

async fn all_cuts(
    cluster: &mut Cluster,
    cuts: &Cuts,
    tell: &mut (dyn FnMut(usize) + Send),
) -> anyhow::Result<Outcome> {
    let (acknowledged, stop) = (Acknowledged::default(), Arc::new(AtomicBool::new(false)));
    let mut load = JoinSet::new();
    for number in 0..CLIENTS as u64 {
        let (client, dice) = (cluster.client()?, Dice::new(cuts.seed ^ number));
        load.spawn(submit_all(client, dice, acknowledged.clone(), stop.clone()));
    }
    let mut dice = Dice::new(cuts.seed);
    let mut verdict = Outcome::default();
    for number in 1..=cuts.cuts {
        tokio::time::sleep(Duration::from_millis(dice.below(1_200))).await;
        let all: Vec<u64> = cluster.masters.keys().copied().collect();
        let victims = match dice.choose(&all) {
            Some(one) if dice.below(3) == 0 => vec![*one],
            _ => all,
        };
        verdict.changed += cluster.cut_power(&victims, cuts.seed ^ number as u64)?;
        let before = count(&acknowledged);
        for id in victims {
            cluster.start_master(id)?;
        }
        accepts_again(cluster, &mut load, &acknowledged, before)
            .await
            .with_context(|| format!("after cut {number}"))?;
        verdict.cuts = number;
        tell(number);
    }
    stop.store(true, Ordering::Relaxed);
    while let Some(ended) = load.join_next().await {
        ended??;
    }
    let known: BTreeMap<u64, v1::Job> = (cluster.client()?.jobs(true).await?.into_iter())
        .map(|job| (job.id, job))
        .collect();
    let acknowledged = acknowledged.lock().unwrap_or_else(|held| held.into_inner());
    verdict.acknowledged = acknowledged.len();
    for (job, is_cancelled) in &*acknowledged {
        let state = known.get(job).map(v1::Job::state);
        if state.is_none() || (*is_cancelled && state != Some(JobState::Cancelled)) {
            verdict.lost.push(*job);
        }
    }
    Ok(verdict)
}

fn count(acknowledged: &Acknowledged) -> usize {
    let jobs = acknowledged.lock().unwrap_or_else(|held| held.into_inner());
    jobs.len()
}

/// Every master runs, and jobs are acknowledged again.
async fn accepts_again(
    cluster: &mut Cluster,
    load: &mut JoinSet<anyhow::Result<()>>,
    acknowledged: &Acknowledged,
    before: usize,
) -> anyhow::Result<()> {
    let began = Instant::now();
    cluster.ready().await?;
    wait::until("jobs are accepted again", BACK, async || {
        let now = count(acknowledged);
        (now > before + CLIENTS)
            .then_some(())
            .ok_or_else(|| format!("{now} jobs after {:?}", began.elapsed()))
    })
    .await?;
    match load.try_join_next() {
        Some(ended) => bail!("a client gave up: {:?}", ended?),
        None => Ok(()),
    }
}

/// Submits jobs of all sizes, and ends each a little later, so that the history grows and not the queue.
async fn submit_all(
    client: Client,
    mut dice: Dice,
    acknowledged: Acknowledged,
    stop: Arc<AtomicBool>,
) -> anyhow::Result<()> {
    let note = |job: u64, is_cancelled: bool| {
        let mut jobs = acknowledged.lock().unwrap_or_else(|held| held.into_inner());
        jobs.insert(job, is_cancelled);
    };
    let mut last = None;
    while !stop.load(Ordering::Relaxed) {
        let (least, most) = SPEC_BYTES;
        let length = least + dice.below(most - least);
        let padding = "x".repeat(usize::try_from(length)?);
        let spec = spec::shell("load", &format!("true # {padding}"));
        let job = client.submit(&spec).await?;
        note(job, false);
        if let Some(before) = last.replace(job) {
            client.cancel(before).await?;
            note(before, true);
        }
        tokio::time::sleep(BETWEEN).await;
    }
    Ok(())
}

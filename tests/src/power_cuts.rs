//! Cuts power under submission load, and checks that every acknowledged job survives and every master restarts unaided.
//!
//! Masters write to [disks](berth_fake_host::disk) on which only synced data is sure to survive. Each cut hits one
//! master or all of them.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use berth_proto::v1::JobState;
use serde::Serialize;
use tokio::task::JoinSet;

use crate::client::TestClient;
use crate::cluster::{ClusterOptions, TestCluster};
use crate::config::MasterSettings;
use crate::rng::SeededRng;
use crate::{lock, spec, wait};

/// Clients that submit at the same time.
const CLIENTS: usize = 4;
/// Pause between one client's submissions.
const SUBMIT_INTERVAL: Duration = Duration::from_millis(20);
/// Each cut comes after a random delay below this.
const MAX_CUT_DELAY_MS: u64 = 1_200;
/// Time within which the cluster must accept jobs after power returns.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);
/// Small enough that snapshots and log compaction happen between power cuts.
const SNAPSHOT_ENTRIES: u64 = 150;
const MIN_SPEC_BYTES: u64 = 1_000;
/// Near the limit of a job spec's size.
const MAX_SPEC_BYTES: u64 = 24_000;

#[derive(Clone, Debug)]
pub struct PowerCutOptions {
    pub cuts: usize,
    /// The storage engine.
    pub storage: &'static str,
    pub masters: u64,
    /// Determines the timing, the victims and which unsynced data survives.
    pub seed: u64,
    /// Parent of the cluster's directory; the system's temporary directory if `None`.
    pub dir: Option<PathBuf>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct PowerCutReport {
    pub cuts: usize,
    /// Number of files and directories that lost unsynced changes.
    pub changed: usize,
    /// Number of acknowledged jobs.
    pub acknowledged: usize,
    /// Jobs whose acknowledged submission or cancellation was lost.
    pub lost: Vec<u64>,
}

/// The last acknowledged request for a job.
enum LastRequest {
    Submit,
    Cancel,
}

type AcknowledgedJobs = Arc<Mutex<BTreeMap<u64, LastRequest>>>;

/// Runs the power cuts on a new cluster. `on_progress` receives the number of cuts so far.
///
/// # Errors
/// If a master does not restart or the cluster accepts no jobs. Lost jobs are listed in the report instead.
pub async fn run(
    options: &PowerCutOptions,
    on_progress: &mut (dyn FnMut(usize) + Send),
) -> anyhow::Result<PowerCutReport> {
    let cluster_options = ClusterOptions {
        masters: options.masters,
        agents: 0,
        faulty_disks: true,
        settings: MasterSettings {
            storage: options.storage,
            snapshot_entries: Some(SNAPSHOT_ENTRIES),
            ..MasterSettings::default()
        },
        dir: options.dir.clone(),
        production_timeouts: true,
        ..ClusterOptions::default()
    };
    let mut cluster = TestCluster::start(cluster_options).await?;
    let outcome = run_cuts(&mut cluster, options, on_progress).await;
    if outcome.as_ref().is_ok_and(|report| !report.lost.is_empty()) {
        cluster.keep_files();
    }
    cluster.keep_on_error(outcome)
}

async fn run_cuts(
    cluster: &mut TestCluster,
    options: &PowerCutOptions,
    on_progress: &mut (dyn FnMut(usize) + Send),
) -> anyhow::Result<PowerCutReport> {
    let acknowledged = AcknowledgedJobs::default();
    let stop = Arc::new(AtomicBool::new(false));
    let mut load = JoinSet::new();
    for number in 0..CLIENTS as u64 {
        let client = cluster.client()?;
        let rng = SeededRng::new(options.seed ^ number);
        let client_load = generate_load(client, rng, acknowledged.clone(), stop.clone());
        load.spawn(client_load);
    }

    let mut rng = SeededRng::new(options.seed);
    let mut report = PowerCutReport::default();
    for number in 1..=options.cuts {
        tokio::time::sleep(Duration::from_millis(rng.below(MAX_CUT_DELAY_MS))).await;
        let masters: Vec<u64> = cluster.masters.keys().copied().collect();
        // One cut in three hits a single master.
        let victims = match rng.choose(&masters) {
            Some(master) if rng.below(3) == 0 => vec![*master],
            _ => masters,
        };
        report.changed += cluster.cut_power(&victims, options.seed ^ number as u64)?;
        let jobs_at_cut = lock(&acknowledged).len();
        for id in victims {
            cluster.start_master(id)?;
        }
        wait_for_recovery(cluster, &mut load, &acknowledged, jobs_at_cut)
            .await
            .with_context(|| format!("after cut {number}"))?;
        report.cuts = number;
        on_progress(number);
    }
    stop.store(true, Ordering::Relaxed);
    while let Some(result) = load.join_next().await {
        result??;
    }

    let include_finished = true;
    let jobs = cluster.client()?.jobs(include_finished).await?;
    let states: BTreeMap<u64, JobState> = jobs.iter().map(|job| (job.id, job.state())).collect();
    let acknowledged = lock(&acknowledged);
    report.acknowledged = acknowledged.len();
    for (job, request) in &*acknowledged {
        let has_survived = match request {
            LastRequest::Submit => states.contains_key(job),
            LastRequest::Cancel => states.get(job) == Some(&JobState::Cancelled),
        };
        if !has_survived {
            report.lost.push(*job);
        }
    }
    Ok(report)
}

/// Waits until every master runs and jobs are acknowledged again.
async fn wait_for_recovery(
    cluster: &mut TestCluster,
    load: &mut JoinSet<anyhow::Result<()>>,
    acknowledged: &AcknowledgedJobs,
    jobs_at_cut: usize,
) -> anyhow::Result<()> {
    let started = Instant::now();
    cluster.wait_ready().await?;
    wait::until("jobs are accepted again", RECOVERY_TIMEOUT, async || {
        let count = lock(acknowledged).len();
        // Each client may still record one acknowledgement from before the cut.
        if count > jobs_at_cut + CLIENTS {
            Ok(())
        } else {
            Err(format!("{count} jobs after {:?}", started.elapsed()))
        }
    })
    .await?;
    match load.try_join_next() {
        Some(result) => bail!("a client gave up: {:?}", result?),
        None => Ok(()),
    }
}

/// Submits jobs of varying size and soon cancels each, so that the history grows but the queue does not.
async fn generate_load(
    client: TestClient,
    mut rng: SeededRng,
    acknowledged: AcknowledgedJobs,
    stop: Arc<AtomicBool>,
) -> anyhow::Result<()> {
    let mut last = None;
    while !stop.load(Ordering::Relaxed) {
        let length = MIN_SPEC_BYTES + rng.below(MAX_SPEC_BYTES - MIN_SPEC_BYTES);
        let padding = "x".repeat(usize::try_from(length)?);
        let spec = spec::shell("load", &format!("true # {padding}"));
        let job = client.submit(&spec).await?;
        lock(&acknowledged).insert(job, LastRequest::Submit);
        if let Some(previous) = last.replace(job) {
            client.cancel(previous).await?;
            lock(&acknowledged).insert(previous, LastRequest::Cancel);
        }
        tokio::time::sleep(SUBMIT_INTERVAL).await;
    }
    Ok(())
}

//! Fixtures: small clusters, small traces and minimal policies.

use std::sync::Arc;

use berth_planner::policy::{
    BackfillMode, ClusterSnapshot, Policy, PolicyAction, Proposal, ProposedBundle,
};
use berth_types::{GroupSpec, JobId, JobSpec, NodeSpec};
use berth_world::workload_sim::{
    JobTruth, RecordedEnd, RecordedRun, SimCluster, SimOutcome, SimSettings, TraceJob,
    WorkloadSimError, WorkloadTrace, ignore_progress, run,
};
use rand_chacha::ChaCha8Rng;

/// A cluster with one node for each GPU count in `gpus`.
pub(crate) fn cluster(gpus: &[usize]) -> SimCluster {
    let node = |(index, &gpus): (usize, &usize)| NodeSpec {
        name: format!("n{index}"),
        millicpu: 64_000,
        mem_bytes: 256 << 30,
        gpus: berth_fixtures::linked_gpus("GPU", gpus as u16, "a100", 40 << 30),
        ..NodeSpec::default()
    };
    SimCluster {
        name: "tiny".into(),
        nodes: gpus.iter().enumerate().map(node).collect(),
        ..SimCluster::default()
    }
}

/// A rigid job with one worker.
pub(crate) fn job(key: &str, submit_ms: u64, milligpu: u32, run_ms: u64) -> TraceJob {
    let group = GroupSpec {
        name: "w".into(),
        ..berth_fixtures::group(1, milligpu)
    };
    TraceJob {
        key: key.into(),
        submit_ms,
        spec: Arc::new(JobSpec {
            name: key.into(),
            user: "u".into(),
            groups: vec![group].into(),
            ..JobSpec::default()
        }),
        truth: JobTruth::Rigid(RecordedRun {
            run_ms,
            end: RecordedEnd::Completed,
        }),
    }
}

pub(crate) fn with_spec(mut job: TraceJob, change: impl FnOnce(&mut JobSpec)) -> TraceJob {
    change(Arc::make_mut(&mut job.spec));
    job
}

/// Gives the job exactly `workers` workers.
pub(crate) fn with_workers(job: TraceJob, workers: u32) -> TraceJob {
    with_spec(job, |spec| {
        spec.groups[0].min_workers = workers;
        spec.groups[0].max_workers = workers;
    })
}

pub(crate) fn with_end(mut job: TraceJob, end: RecordedEnd) -> TraceJob {
    if let JobTruth::Rigid(rigid) = &mut job.truth {
        rigid.end = end;
    }
    job
}

/// A configuration with all invariant checks enabled.
pub(crate) fn sim_config(cluster: SimCluster, jobs: Vec<TraceJob>) -> SimSettings {
    let trace = WorkloadTrace {
        name: "small".into(),
        jobs,
    };
    let mut config = SimSettings::new(Arc::new(cluster), Arc::new(trace));
    config.checks = true;
    config
}

pub(crate) fn run_sim(
    config: &SimSettings,
    policy: &mut dyn Policy,
) -> Result<SimOutcome, WorkloadSimError> {
    run(config, policy, &mut ignore_progress)
}

pub(crate) fn run_fifo(config: &SimSettings) -> SimOutcome {
    run_sim(config, &mut StrictFifo).expect("the simulation should succeed")
}

/// First start and end of each job.
pub(crate) fn times(outcome: &SimOutcome) -> Vec<(Option<u64>, Option<u64>)> {
    outcome
        .jobs
        .iter()
        .map(|job| (job.first_start_ms, job.end_ms))
        .collect()
}

/// A bundle that stops `victim` and starts `job`.
fn preemption(victim: JobId, job: JobId, reason: &str) -> ProposedBundle {
    let mut bundle = ProposedBundle::start(job);
    bundle.actions.insert(0, PolicyAction::Stop(victim));
    bundle.reason = reason.into();
    bundle
}

/// First come, first served, without backfill.
pub(crate) struct StrictFifo;

impl Policy for StrictFifo {
    fn name(&self) -> &str {
        "queue"
    }

    fn propose(&mut self, view: &ClusterSnapshot, _rng: &mut ChaCha8Rng) -> Proposal {
        let pending = view.state.pending.iter();
        Proposal {
            bundles: pending.map(|key| ProposedBundle::start(key.job)).collect(),
            backfill: BackfillMode::Strict,
            ..Proposal::default()
        }
    }
}

/// The newest job evicts the running one if they do not fit together.
pub(crate) struct NewestFirst;

impl Policy for NewestFirst {
    fn name(&self) -> &str {
        "newest-first"
    }

    fn propose(&mut self, view: &ClusterSnapshot, _rng: &mut ChaCha8Rng) -> Proposal {
        let mut proposal = Proposal {
            backfill: BackfillMode::Greedy,
            ..Proposal::default()
        };
        let pending = view.state.pending.iter().map(|key| key.job);
        let waiting = pending.filter(|job| !view.state.nominations.contains_key(job));
        let Some(newest) = waiting.max() else {
            return proposal;
        };
        let bundle = match view.state.active.iter().copied().next() {
            Some(oldest) if oldest < newest => preemption(oldest, newest, "newest first"),
            _ => ProposedBundle::start(newest),
        };
        proposal.bundles.push(bundle);
        proposal
    }
}

/// Starts jobs by priority. A job that does not fit preempts a lower-priority job of the same size.
pub(crate) struct PriorityPreemption;

impl Policy for PriorityPreemption {
    fn name(&self) -> &str {
        "urgent"
    }

    fn propose(&mut self, view: &ClusterSnapshot, _rng: &mut ChaCha8Rng) -> Proposal {
        let state = &view.state;
        let size = |job: &JobId| state.jobs[job].spec.groups[0].resources.milligpu;
        let mut victims: Vec<JobId> = state.active.iter().copied().collect();
        let mut bundles = Vec::new();
        for job in state.pending.iter().map(|key| key.job) {
            if state.nominations.contains_key(&job) {
                continue;
            }
            bundles.push(ProposedBundle::start(job));
            let is_preemptible = |victim: &JobId| {
                state.jobs[victim].spec.priority < state.jobs[&job].spec.priority
                    && size(victim) == size(&job)
            };
            if let Some(index) = victims.iter().position(is_preemptible) {
                bundles.push(preemption(victims.remove(index), job, "more urgent"));
            }
        }
        Proposal {
            bundles,
            backfill: BackfillMode::Greedy,
            ..Proposal::default()
        }
    }
}

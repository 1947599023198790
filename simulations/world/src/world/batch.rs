//! Slurm-style batch jobs: scripts whose layout the leader chooses, with steps, signals and short-lived node
//! reservations.

use std::sync::Arc;

use berth_api::Request;
use berth_state::script_payload;
use berth_types::{
    AnytimeSettings, BatchSpec, DependencyKind, DependencyUpdate, Epoch, GroupSpec, JobAccounting,
    JobChange, JobDependency, JobId, JobSpec, JobUpdate, NodeReservation, NodeSpec,
    PreStartSettings, SecretValue, SignalTarget, SlurmLayout, StepExit, StepRecord,
};

use super::{ChaosSim, EPOCH_MS};
use crate::rng::SimRng;
use crate::workload::{ChaosWorkload, QUEUES};

const RNG_STREAM: u64 = 33;
const SIGUSR1: u8 = 10;
const MAINTENANCE_MS: u64 = 2_000;

/// For a fifth of the seeds, turns some jobs into batch scripts and gives others several queues.
pub(super) fn add_batch_jobs(workload: &mut ChaosWorkload, nodes: &mut [NodeSpec], seed: u64) {
    // The layouts and reservations below use up to two nodes.
    if seed % 5 != 2 || nodes.len() < 2 {
        return;
    }
    for node in nodes {
        node.admission.capabilities.scripts = true;
    }
    for job in workload.jobs.iter_mut().step_by(2) {
        let other_queues = QUEUES[1..3].iter().map(ToString::to_string).collect();
        Arc::make_mut(&mut job.spec).accounting = Some(Arc::new(JobAccounting {
            other_queues,
            ..JobAccounting::default()
        }));
    }

    let mut rng = SimRng::new(seed, RNG_STREAM);
    for (number, job) in workload.jobs.iter_mut().enumerate().skip(3).step_by(4) {
        let layout = SlurmLayout {
            // 0 leaves the number of nodes to the leader.
            nodes: rng.pick(&[0, 1, 2]).unwrap_or(0),
            tasks: rng.pick(&[2, 3]).unwrap_or(2),
            ..SlurmLayout::default()
        };
        let group = GroupSpec {
            command: vec!["simulated".into(), number.to_string()],
            layout: Some(Arc::new(layout)),
            ..GroupSpec::default()
        };
        // To exercise deduplication, all scripts share their first piece, and some their second.
        let piece = |id: usize| SecretValue(format!("\0piece {id}").into());
        let mut spec = JobSpec {
            name: job.spec.name.clone(),
            user: job.spec.user.clone(),
            groups: vec![group].into(),
            restart: job.spec.restart.clone(),
            grace_ms: job.spec.grace_ms,
            batch: Some(Arc::new(BatchSpec {
                payload: script_payload::join([piece(3), piece(number % 3)].into()),
                ..BatchSpec::default()
            })),
            ..JobSpec::default()
        };
        spec.tasks.allocation = true;
        job.spec = Arc::new(spec);
        // The job that this replaces may have been elastic.
        job.behaviour.has_imports = false;
        job.behaviour.regroups = None;
        job.fits = true;
    }
}

fn draw_maintenance(name: String, now_ms: u64, rng: &mut SimRng) -> Request {
    let from_ms = now_ms + rng.between(0, 2_000);
    let nodes = vec![format!("node-{}", rng.between(0, 1))];
    Request::SetWindow(Arc::new(NodeReservation {
        name,
        from_ms,
        until_ms: from_ms + MAINTENANCE_MS,
        nodes,
        maintenance: true,
        ..NodeReservation::default()
    }))
}

/// Draws an update that makes a pending job depend on the last two of the `earlier` ones.
fn draw_revision(earlier: &[JobId], now_ms: u64, rng: &mut SimRng) -> Option<PreStartSettings> {
    let dependencies = earlier.iter().rev().take(2).map(|&job| JobDependency {
        job,
        when: DependencyKind::Any,
    });
    Some(PreStartSettings {
        after: Some(DependencyUpdate {
            jobs: dependencies.collect(),
            one_of: rng.pick(&[false, true])?,
            delay_ms: 0,
        }),
        begin_ms: rng.pick(&[0, now_ms + 1_000]),
        account: rng.pick(&[None, Some("vision")])?.map(str::to_owned),
        ..PreStartSettings::default()
    })
}

impl ChaosSim<'_> {
    /// Draws a request that a Slurm command would make about the client's latest script, which may have ended or
    /// restarted.
    pub(super) fn draw_batch_request(&mut self, client: usize) -> Option<Request> {
        let mut scripts = Vec::new();
        for job in &self.clients[client].jobs {
            if let Some(submitted) = self.checkers.submissions.jobs.get(job)
                && self.workload.jobs[submitted.planned].spec.batch.is_some()
            {
                scripts.push(*job);
            }
        }
        let (&job, earlier) = scripts.split_last()?;

        let now_ms = EPOCH_MS + self.now();
        let rng = &mut self.rng.client;
        // There are only a few names, so that requests often refer to an existing step or reservation.
        let key = format!("step{}", rng.between(0, 3));
        let reservation = format!("window{}", rng.between(0, 1));
        let change = match rng.between(0, 11) {
            0..=2 => JobChange::BeginStep(Box::new(StepRecord {
                key,
                epoch: Epoch(rng.pick(&[1, 1, 2])?),
                workers: vec![0],
                ..StepRecord::default()
            })),
            3 => JobChange::EndStep(key, StepExit::default()),
            4 | 5 => JobChange::Signal(
                SIGUSR1,
                rng.pick(&[SignalTarget::Steps, SignalTarget::Script])?,
            ),
            6 => JobChange::Update(Box::new(JobUpdate::new(
                AnytimeSettings {
                    comment: Some(key),
                    ..AnytimeSettings::default()
                },
                PreStartSettings {
                    queue: rng.pick(&[None, Some(QUEUES[1])])?.map(str::to_owned),
                    ..PreStartSettings::default()
                },
            ))),
            7 => return Some(Request::DeleteWindow(reservation)),
            8 | 9 => return Some(draw_maintenance(reservation, now_ms, rng)),
            _ => JobChange::Revise(Box::new(draw_revision(earlier, now_ms, rng)?)),
        };
        Some(Request::ChangeJob {
            job,
            change,
            user: "tester".to_owned(),
        })
    }
}

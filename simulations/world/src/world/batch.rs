//! Slurm-style batch jobs: scripts whose layout the leader chooses, with steps, signals and short-lived node
//! reservations.

use std::sync::Arc;

use berth_api::Request;
use berth_types::{
    BatchSpec, DependencyKind, DependencyUpdate, Epoch, GroupSpec, JobAccounting, JobAmendment,
    JobChange, JobDependency, JobSpec, JobUpdate, NodeReservation, NodeSpec, PendingJobUpdate,
    SecretValue, SignalTarget, SlurmLayout, StepExit, StepRecord,
};

use super::ChaosSim;
use crate::rng::SimRng;
use crate::workload::{ChaosWorkload, ProcessBehaviour, QUEUES};

/// For a fifth of the seeds, turns some jobs into batch scripts and gives others several queues.
pub(super) fn add_batch_jobs(workload: &mut ChaosWorkload, nodes: &mut [NodeSpec], seed: u64) {
    if seed % 5 != 2 || nodes.len() < 2 {
        return;
    }
    let mut rng = SimRng::new(seed, 33);
    nodes
        .iter_mut()
        .for_each(|node| node.admission.abilities.scripts = true);
    for job in workload.jobs.iter_mut().step_by(2) {
        let other_queues = QUEUES[1..3].iter().map(ToString::to_string).collect();
        Arc::make_mut(&mut job.spec).accounting = Some(Arc::new(JobAccounting {
            other_queues,
            ..JobAccounting::default()
        }));
    }
    for (number, job) in workload
        .jobs
        .iter_mut()
        .enumerate()
        .filter(|(number, _)| number % 4 == 3)
    {
        let layout = SlurmLayout {
            nodes: rng.pick(&[0, 1, 2]).unwrap_or(0),
            tasks: rng.pick(&[2, 3]).unwrap_or(2),
            ..SlurmLayout::default()
        };
        let group = GroupSpec {
            command: vec!["simulated".into(), number.to_string()],
            layout: Some(Arc::new(layout)),
            ..GroupSpec::default()
        };
        let mut spec = JobSpec {
            name: job.spec.name.clone(),
            user: job.spec.user.clone(),
            groups: vec![group],
            restart: job.spec.restart.clone(),
            grace_ms: job.spec.grace_ms,
            batch: Some(Arc::new(BatchSpec {
                payload: berth_state::script_payload::join(
                    [3, number % 3]
                        .map(|piece| SecretValue(format!("\0piece {piece}").into()))
                        .into(),
                ),
                ..BatchSpec::default()
            })),
            ..JobSpec::default()
        };
        spec.tasks.allocation = true;
        job.spec = Arc::new(spec);
        job.behaviour = ProcessBehaviour {
            has_imports: false,
            regroups: None,
            ..job.behaviour
        };
        job.fits = true;
    }
}

fn draw_maintenance(name: String, now_ms: u64, rng: &mut SimRng) -> Request {
    let from_ms = now_ms + rng.between(0, 2_000);
    let nodes = vec![format!("node-{}", rng.between(0, 1))];
    Request::SetWindow(Arc::new(NodeReservation {
        name,
        from_ms,
        until_ms: from_ms + 2_000,
        nodes,
        maintenance: true,
        ..NodeReservation::default()
    }))
}

impl ChaosSim<'_> {
    /// Draws a request that a Slurm command would make about the client's latest script, which may have ended or
    /// restarted.
    pub(super) fn draw_batch_request(&mut self, client: usize) -> Option<Request> {
        let is_script = |job: &_| {
            self.checkers
                .submissions
                .jobs
                .get(job)
                .is_some_and(|submitted| self.workload.jobs[submitted.planned].spec.batch.is_some())
        };
        let scripts: Vec<_> = self.clients[client]
            .jobs
            .iter()
            .copied()
            .filter(is_script)
            .collect();
        let job = *scripts.last()?;
        let now_ms = super::EPOCH_MS + self.now();
        let rng = &mut self.rng.client;
        let key = format!("step{}", rng.between(0, 3));
        let name = format!("window{}", rng.between(0, 1));
        let change = match rng.between(0, 11) {
            0..=2 => {
                let epoch = Epoch(rng.pick(&[1, 1, 2])?);
                JobChange::BeginStep(Box::new(StepRecord {
                    key,
                    epoch,
                    workers: vec![0],
                    ..StepRecord::default()
                }))
            }
            3 => JobChange::EndStep(key, StepExit::default()),
            4 | 5 => JobChange::Signal(10, rng.pick(&[SignalTarget::Steps, SignalTarget::Script])?),
            6 => JobChange::Update(Box::new(JobUpdate::new(
                JobAmendment {
                    comment: Some(key),
                    ..JobAmendment::default()
                },
                PendingJobUpdate {
                    queue: rng.pick(&[None, Some(QUEUES[1])])?.map(str::to_owned),
                    ..PendingJobUpdate::default()
                },
            ))),
            10 | 11 => JobChange::Revise(Box::new(PendingJobUpdate {
                after: Some(DependencyUpdate {
                    jobs: scripts
                        .iter()
                        .rev()
                        .skip(1)
                        .take(2)
                        .map(|job| JobDependency {
                            job: *job,
                            when: DependencyKind::Any,
                        })
                        .collect(),
                    one_of: rng.pick(&[false, true])?,
                    delay_ms: 0,
                }),
                begin_ms: rng.pick(&[0, now_ms + 1_000]),
                account: rng.pick(&[None, Some("vision")])?.map(str::to_owned),
                ..PendingJobUpdate::default()
            })),
            7 => return Some(Request::DeleteWindow(name)),
            _ => {
                return Some(draw_maintenance(name, now_ms, rng));
            }
        };
        Some(Request::ChangeJob {
            job,
            change,
            user: "tester".to_owned(),
        })
    }
}

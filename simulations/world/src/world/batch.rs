//! Jobs of Slurm's kind: scripts on nodes that the leader lays out, with steps, signals, and reservations that come and go.

use std::sync::Arc;

use berth_api::Request;
use berth_types::{
    Amendment, Batch, Booking, Conditions, Dependency, Epoch, GroupSpec, JobChange, JobSpec,
    JobUpdate, Layout, NodeSpec, Recipients, Revision, SecretValue, StepExit, StepRecord, When,
    Window,
};

use super::World;
use crate::rng::Dice;
use crate::workload::{Behaviour, QUEUES, Workload};

/// Some jobs of a fifth of the seeds become scripts, and others name several queues.
pub(super) fn vary(load: &mut Workload, nodes: &mut [NodeSpec], seed: u64) {
    if seed % 5 != 2 || nodes.len() < 2 {
        return;
    }
    let mut dice = Dice::new(seed, 33);
    nodes
        .iter_mut()
        .for_each(|node| node.admission.abilities.scripts = true);
    for job in load.jobs.iter_mut().step_by(2) {
        let other_queues = QUEUES[1..3].iter().map(ToString::to_string).collect();
        Arc::make_mut(&mut job.spec).booking = Some(Arc::new(Booking {
            other_queues,
            ..Booking::default()
        }));
    }
    for (number, job) in load
        .jobs
        .iter_mut()
        .enumerate()
        .filter(|(number, _)| number % 4 == 3)
    {
        let layout = Layout {
            nodes: dice.pick(&[0, 1, 2]).unwrap_or(0),
            tasks: dice.pick(&[2, 3]).unwrap_or(2),
            ..Layout::default()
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
            batch: Some(Arc::new(Batch {
                parcel: berth_state::script_payload::join(
                    [3, number % 3]
                        .map(|piece| SecretValue(format!("\0piece {piece}").into()))
                        .into(),
                ),
                ..Batch::default()
            })),
            ..JobSpec::default()
        };
        spec.tasks.allocation = true;
        job.spec = Arc::new(spec);
        job.behaviour = Behaviour {
            has_imports: false,
            regroups: None,
            ..job.behaviour
        };
        job.fits = true;
    }
}

fn maintenance(name: String, now_ms: u64, dice: &mut Dice) -> Request {
    let from_ms = now_ms + dice.between(0, 2_000);
    let nodes = vec![format!("node-{}", dice.between(0, 1))];
    Request::SetWindow(Arc::new(Window {
        name,
        from_ms,
        until_ms: from_ms + 2_000,
        nodes,
        maintenance: true,
        ..Window::default()
    }))
}

impl World<'_> {
    /// What Slurm's commands ask about one of a client's scripts. It may be over, or in another attempt.
    pub(super) fn about_scripts(&mut self, client: usize) -> Option<Request> {
        let is_script = |job: &_| {
            self.checkers
                .submissions
                .jobs
                .get(job)
                .is_some_and(|known| self.load.jobs[known.planned].spec.batch.is_some())
        };
        let scripts = Vec::from_iter(self.clients[client].jobs.iter().copied().filter(is_script));
        let job = *scripts.last()?;
        let now_ms = super::EPOCH_MS + self.now();
        let dice = &mut self.fates.client;
        let (key, name) = (
            format!("step{}", dice.between(0, 3)),
            format!("window{}", dice.between(0, 1)),
        );
        let change = match dice.between(0, 11) {
            0..=2 => {
                let epoch = Epoch(dice.pick(&[1, 1, 2])?);
                JobChange::BeginStep(Box::new(StepRecord {
                    key,
                    epoch,
                    workers: vec![0],
                    ..StepRecord::default()
                }))
            }
            3 => JobChange::EndStep(key, StepExit::default()),
            4 | 5 => JobChange::Signal(10, dice.pick(&[Recipients::Steps, Recipients::Script])?),
            6 => JobChange::Update(Box::new(JobUpdate::of(
                Amendment {
                    comment: Some(key),
                    ..Amendment::default()
                },
                Revision {
                    queue: dice.pick(&[None, Some(QUEUES[1])])?.map(str::to_owned),
                    ..Revision::default()
                },
            ))),
            10 | 11 => JobChange::Revise(Box::new(Revision {
                after: Some(Conditions {
                    jobs: Vec::from_iter(scripts.iter().rev().skip(1).take(2).map(|job| {
                        Dependency {
                            job: *job,
                            when: When::Any,
                        }
                    })),
                    one_of: dice.pick(&[false, true])?,
                    delay_ms: 0,
                }),
                begin_ms: dice.pick(&[0, now_ms + 1_000]),
                account: dice.pick(&[None, Some("vision")])?.map(str::to_owned),
                ..Revision::default()
            })),
            7 => return Some(Request::DeleteWindow(name)),
            _ => {
                return Some(maintenance(name, now_ms, dice));
            }
        };
        Some(Request::ChangeJob {
            job,
            change,
            user: "tester".to_owned(),
        })
    }
}

//! `berth run` in a job, as a front end of the step engine. Each rank has a host of its own, so its image needs no `berth`.

use std::collections::BTreeSet;

use berth_client::Client;
use berth_proto::v1::{Begin, Cast, Place, StepOf};
use berth_slurm::step::{Output, Task};
use berth_step::engine::{Input, Notice, OnFailure, Spec};
use berth_types::{Epoch, JobId, MILLI, StepRecord};
use rustix::process::Signal;

use super::driver::{self, FrontEnd, Launch, Order, Placed, Unfinished};
use super::enclosing::Holds;
use super::streams::{Streams, input};
use crate::console::note;
use crate::context::Context;
use crate::failure::Failure;

/// What to run where.
#[derive(Clone, Debug)]
pub struct Step {
    /// The job's id.
    pub job: u64,
    /// The job's attempt.
    pub attempt: u32,
    /// Workers of the job.
    pub workers: u32,
    /// Programs to start.
    pub ranks: u32,
    /// What each has for itself; `None`: whatever others have.
    pub share: Option<Share>,
    /// The program to run.
    pub begin: Begin,
    /// None if 0.
    pub time_limit_ms: u64,
    /// What the steps around its caller hold.
    pub holds: Holds,
    /// Puts the rank before each line.
    pub label: bool,
}

/// Part of a worker's resources.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Share {
    /// GPUs that the step takes.
    pub gpus: u32,
    /// Thousandths of CPUs that the step takes.
    pub millicpu: u32,
    /// What the worker has.
    pub of_gpus: u32,
    /// Thousandths of CPUs that the worker has.
    pub of_millicpu: u32,
}

impl Share {
    /// How many fit on a worker of which so many GPUs and thousandths of CPUs are held.
    fn per_worker(self, (gpus, millicpu): (u32, u32)) -> u32 {
        let by = |all: u32, held: u32, each: u32| {
            all.saturating_sub(held)
                .checked_div(each)
                .unwrap_or(u32::MAX)
        };
        by(self.of_gpus, gpus, self.gpus).min(by(self.of_millicpu, millicpu, self.millicpu))
    }

    /// Its part of the worker's CPUs, in thousandths. Those that are not counted go with the GPUs.
    fn of_cpus(self) -> u32 {
        let part = |own: u32, all: u32| (u64::from(own) * 1_000).checked_div(all.into());
        let part = part(self.millicpu, self.of_millicpu).or(part(self.gpus, self.of_gpus));
        part.map_or(0, |part| u32::try_from(part).unwrap_or(0))
    }
}

impl Step {
    /// The workers on which its ranks go, in order, without those that are busy. `None` if there is no room for now.
    fn seats(&self, busy: &BTreeSet<u32>) -> Option<Vec<u32>> {
        let free = (0..self.workers).filter(|worker| !busy.contains(worker));
        let room = Vec::from_iter(free.map(|worker| {
            let held = self.holds.0.get(&worker).copied().unwrap_or_default();
            (
                worker,
                self.share.map_or(u32::MAX, |share| share.per_worker(held)),
            )
        }));
        let fit = |each: u32| {
            room.iter()
                .map(|(_, most)| u64::from(each.min(*most)))
                .sum::<u64>()
                >= self.ranks.into()
        };
        if !fit(self.ranks) {
            return None;
        }
        let each = (1..=self.ranks).find(|each| fit(*each))?;
        let seats = room
            .iter()
            .flat_map(|(worker, most)| std::iter::repeat_n(*worker, each.min(*most) as usize));
        Some(seats.take(self.ranks as usize).collect())
    }

    /// Its ranks would not fit if no other step ran than those around it.
    fn too_many(&self) -> Failure {
        let each = self.share.map_or(0, |share| share.per_worker((0, 0)));
        if each.saturating_mul(self.workers) >= self.ranks {
            let what = "this step needs CPUs or GPUs that the step around it holds, and would wait for ever";
            return Failure::usage(
                what,
                "add --overlap to one of them, or ask for less with -n, --gpus and --cpus",
            );
        }
        let what = format!(
            "{} processes, but the job's {} workers have room for {each} each",
            self.ranks, self.workers
        );
        Failure::usage(
            what,
            "start fewer, ask for less with --gpus and --cpus, or add --overlap",
        )
    }

    fn order(&self) -> Order {
        let wanted = StepOf {
            gpus: self.share.map(|share| share.gpus),
            millicpu: self.share.map(|share| share.millicpu),
            task_millicpu: self.share.map_or(0, |share| share.of_millicpu),
            ..StepOf::default()
        };
        let program = self
            .begin
            .command
            .first()
            .and_then(|path| path.rsplit('/').next());
        let step = self.clone();
        Order {
            job: JobId(self.job),
            spec: Spec {
                hosts_by_rank: (0..self.ranks as usize).collect(),
                on_failure: OnFailure::StopWithIt,
                time_limit_ms: self.time_limit_ms,
                ..Spec::default()
            },
            placer: Box::new(move |busy| step.seats(busy)),
            gpus_on: None,
            record: StepRecord {
                epoch: Epoch(self.attempt),
                name: program.unwrap_or_default().to_owned(),
                tasks: self.ranks,
                cpus: wanted.millicpu().saturating_mul(self.ranks).div_ceil(MILLI),
                gpus: wanted.gpus().saturating_mul(self.ranks),
                ..StepRecord::default()
            },
            wanted: vec![wanted; self.ranks as usize],
            // Older masters record no steps, and none are recorded in a job's grace, when a script may still save its work.
            unrecorded: Some(std::process::id()),
        }
    }

    /// Runs it to its end. Returns the code of the first rank that fails.
    pub async fn run(mut self, context: &Context, client: &Client) -> Result<u8, Failure> {
        self.seats(&BTreeSet::new())
            .ok_or_else(|| self.too_many())?;
        match driver::run(context, client, self.order(), &mut self).await {
            Ok(exit) => Ok(exit_code(exit.shell_code())),
            Err(Unfinished::Busy) => Err(self.too_many()),
            Err(Unfinished::NotBegun(failure) | Unfinished::Interrupted(failure)) => Err(failure),
        }
    }
}

impl FrontEnd for Step {
    fn launch(&mut self, placed: Placed) -> Result<Launch, String> {
        let places: Vec<Place> = placed
            .readies
            .iter()
            .filter_map(|ready| ready.place.clone())
            .collect();
        self.begin.env.extend(placed.variables);
        let programs = (0..self.ranks).map(|rank| {
            let cast = Cast {
                rank,
                places: places.clone(),
                master_port: placed.readies.first().map_or(0, |ready| ready.port),
                step: placed.number,
                cpu_share: self.share.map_or(0, Share::of_cpus),
            };
            (
                Begin {
                    cast: Some(cast),
                    ..self.begin.clone()
                },
                None,
            )
        });
        let tasks = vec![Task::default(); self.ranks as usize];
        Ok(Launch {
            programs: programs.collect(),
            streams: Streams::open(&tasks, self.label.then_some(0), false, false)?,
            input: input(Some(&Output::Caller))?,
            readers: vec![0],
        })
    }

    async fn tell(&mut self, notice: Notice) {
        match notice {
            Notice::Waiting => note(
                "other steps hold the job's CPUs or GPUs: this one waits. Divide them with --cpus and --gpus, or share them with --overlap",
            ),
            Notice::Failed(failures) => {
                for (rank, exit, reason) in failures {
                    let reason = Some(reason).filter(|reason| !reason.is_empty());
                    if self.ranks > 1 {
                        let reason = reason.unwrap_or_else(|| format!("exited {}", exit.code));
                        note(&format!(
                            "rank {rank} has failed: {reason}; the others are stopped"
                        ));
                    } else if let Some(reason) = reason {
                        note(&reason);
                    }
                }
            }
            Notice::Lost(rank, why) => note(&format!("rank {rank} is lost: {why}")),
            Notice::TimedOut => note("the step has reached its time limit"),
            Notice::Terminating | Notice::Killing => {}
        }
    }

    async fn on_signal(&mut self, signal: Signal) -> Option<Input> {
        Some(Input::Signal(signal.as_raw().unsigned_abs(), None))
    }

    fn on_output_lost(&self, error: &std::io::Error) -> bool {
        if error.kind() != std::io::ErrorKind::BrokenPipe {
            note(&format!("output is lost: {error}"));
        }
        false
    }
}

/// As a shell tells it.
pub fn exit_code(code: i32) -> u8 {
    u8::try_from(code).unwrap_or(crate::failure::exit::NOT_STARTED)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn step(workers: u32, ranks: u32, share: Option<Share>) -> Step {
        Step {
            job: 1,
            attempt: 1,
            workers,
            ranks,
            share,
            begin: Begin::default(),
            time_limit_ms: 0,
            holds: Holds::default(),
            label: false,
        }
    }

    #[test]
    fn ranks_go_to_workers_in_order_and_leave_the_busy_ones_out() {
        let share = |gpus, of_gpus| {
            Some(Share {
                gpus,
                millicpu: 0,
                of_gpus,
                of_millicpu: 0,
            })
        };
        let busy = BTreeSet::from([0]);
        let none = BTreeSet::new();
        let inner = |ranks| Step {
            holds: Holds([(0, (3, 0))].into()),
            ..step(2, ranks, share(1, 4))
        };
        let cases = [
            (step(2, 2, share(4, 4)), &none, Some(vec![0, 1])),
            (step(2, 4, share(1, 4)), &none, Some(vec![0, 0, 1, 1])),
            (step(3, 2, share(4, 4)), &busy, Some(vec![1, 2])),
            (step(2, 2, share(4, 4)), &busy, None),
            (step(1, 3, None), &none, Some(vec![0, 0, 0])),
            (step(1, 1, None), &busy, None),
            (inner(4), &none, Some(vec![0, 1, 1, 1])),
            (inner(6), &none, None),
        ];
        for (step, busy, seats) in cases {
            assert_eq!(step.seats(busy), seats, "{step:?}");
        }
    }
}

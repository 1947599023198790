//! `berth-tasks`: starts the tasks of a step on one node, as `slurmstepd` does. It speaks `tasks.proto` with `srun`, through the step
//! that it is the program of.
//!
//! Tasks stay in its process group, so that what the node sends the step reaches them even if this is killed.

mod environment;
mod mpi;
mod process;
mod usage;

use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::time::Duration;

use berth_agent_protocol::step::DEADLINE_VARIABLE;
use berth_proto::step::{CHUNK_BYTES, Incoming, encode};
use berth_proto::v1::change_job_request::Change;
use berth_proto::v1::{FromTasks, TaskPlan, ToTasks, from_tasks, to_tasks};
use berth_slurm::Refusal;
use berth_slurm::environment::Env;
use berth_types::{JobId, StepExit, StepRecord};
use bytes::Bytes;
use rustix::process::{Signal, getpgrp, getpid, kill_current_process_group};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};

use super::host::Host;
use super::{Done, refuse};
use mpi::Mpi;
use process::Program;

/// Longest that recording a step's end holds up a job that is being stopped.
const RECORDED_WITHIN: Duration = Duration::from_secs(2);

enum Event {
    Told(Box<to_tasks::Kind>),
    /// A task is over, and all of its output is passed on.
    Exited(u32, StepExit),
    /// From the node, for the whole process group.
    Signal(Signal),
}

/// Sends `srun` a message. Once nobody reads, the node ends the step.
fn tell(rank: u32, kind: from_tasks::Kind) {
    let mut out = std::io::stdout().lock();
    let _ = out
        .write_all(&encode(&FromTasks {
            rank,
            kind: Some(kind),
        }))
        .and_then(|()| out.flush());
}

pub(super) async fn run(host: &Host) -> Done {
    let (events, mut happened) = unbounded_channel();
    for kind in [
        Signal::TERM,
        Signal::HUP,
        Signal::INT,
        Signal::QUIT,
        Signal::USR1,
        Signal::USR2,
    ] {
        let (mut own, events) = (signal(SignalKind::from_raw(kind.as_raw()))?, events.clone());
        tokio::spawn(async move {
            while own.recv().await.is_some() && events.send(Event::Signal(kind)).is_ok() {}
        });
    }
    let told = events.clone();
    std::thread::spawn(move || listen(&told));
    let first = match happened.recv().await {
        Some(Event::Told(kind)) => Some(*kind),
        _ => None,
    };
    let Some(to_tasks::Kind::Plan(plan)) = first else {
        return refuse("`srun` starts this, and tells it what to run");
    };
    let mut mpi = Mpi::start(host, &plan);
    let mut programs = process::start_all(host, &plan, &mut mpi, &events);
    let meter = usage::StepMeter::start(programs.values().map(|task| task.pid).collect());
    let input = pass_input(
        programs
            .values_mut()
            .filter_map(|own| own.input.take())
            .collect(),
    );
    let (mut exits, mut is_stopped) = (Vec::new(), false);
    while exits.len() < plan.tasks.len()
        && let Some(event) = happened.recv().await
    {
        match event {
            Event::Exited(rank, mut exit) => {
                programs.remove(&rank);
                exit.usage = meter
                    .total()
                    .filter(|_| exits.len() + 1 == plan.tasks.len());
                tell(rank, from_tasks::Kind::Exit(exit.into()));
                exits.push(exit);
            }
            Event::Signal(signal) => {
                is_stopped |= signal == Signal::TERM && !is_out_of_time(host);
                programs
                    .values()
                    .for_each(|own| own.pass_to_session(signal));
            }
            Event::Told(kind) => match *kind {
                to_tasks::Kind::Input(data) => _ = input.send(data),
                to_tasks::Kind::Fenced(data) => mpi.release(&data),
                kind => direct(&programs, &kind),
            },
        }
    }
    if is_stopped {
        record(host, &plan, StepExit::of_all(exits.into_iter())).await;
    }
    drop(mpi);
    if getpgrp() == getpid() {
        // What the tasks have left behind ends with the step. `srun` has all that it needs.
        let _ = kill_current_process_group(Signal::KILL);
    }
    Ok(0)
}

/// A timeout is for `srun` to record, which hears of it from the step's host.
fn is_out_of_time(host: &Host) -> bool {
    let deadline_s = host
        .variable(DEADLINE_VARIABLE)
        .and_then(|text| text.parse::<u64>().ok());
    deadline_s.is_some_and(|deadline_s| crate::show::time::now_ms() / 1_000 + 1 >= deadline_s)
}

fn listen(events: &UnboundedSender<Event>) -> Option<()> {
    let (mut incoming, mut chunk) = (Incoming::default(), vec![0; CHUNK_BYTES]);
    while let Ok(bytes @ 1..) = std::io::stdin().read(&mut chunk) {
        incoming.push(&chunk[..bytes]);
        while let Ok(Some(ToTasks { kind })) = incoming.take() {
            events.send(Event::Told(kind?.into())).ok()?;
        }
    }
    events
        .send(Event::Told(to_tasks::Kind::Input(Bytes::new()).into()))
        .ok()
}

fn direct(programs: &BTreeMap<u32, Program>, kind: &to_tasks::Kind) {
    for program in programs.values() {
        match kind {
            to_tasks::Kind::Signal(number) => program.signal(*number),
            to_tasks::Kind::Size(size) => program.resize(*size),
            _ => {}
        }
    }
}

/// Each task that reads gets all of it. An empty piece is the end.
fn pass_input(mut readers: Vec<std::fs::File>) -> std::sync::mpsc::Sender<Bytes> {
    let (input, pieces) = std::sync::mpsc::channel::<Bytes>();
    std::thread::spawn(move || {
        for piece in pieces.iter().take_while(|piece| !piece.is_empty()) {
            readers.retain_mut(|reader| reader.write_all(&piece).is_ok());
            tell(0, from_tasks::Kind::Taken(piece.len() as u64));
        }
    });
    input
}

/// `srun` may be gone: its job is being stopped, or it was killed.
async fn record(host: &Host, plan: &TaskPlan, exit: StepExit) {
    let (job, user) = (JobId(plan.job), host.context.user());
    let record = StepRecord {
        key: plan.key.clone(),
        exit: Some(exit),
        ..StepRecord::default()
    };
    if let Ok(client) = host.client_in(job) {
        let _ = tokio::time::timeout(
            RECORDED_WITHIN,
            client.change(job, Change::EndStep((&record).into()), &user),
        )
        .await;
    }
}

/// The variable of `srun` that limits a `--task-epilog`.
pub(super) const EPILOG_TIMEOUT: &str = "BERTH_TASK_EPILOG_TIMEOUT";

/// `None` if the variable is unset, empty or zero.
pub(super) fn epilog_timeout(env: &Env) -> Result<Option<Duration>, Refusal> {
    let text = env.get(EPILOG_TIMEOUT).filter(|text| !text.is_empty());
    text.map(|text| berth_frontend::values::duration(text))
        .transpose()
        .map(|timeout| timeout.filter(|timeout| !timeout.is_zero()))
        .map_err(|why| Refusal::new(format!("{EPILOG_TIMEOUT}: {why}")))
}

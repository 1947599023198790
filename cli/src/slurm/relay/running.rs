//! A step that runs: output and exits come from its nodes; input, signals and what MPI's ranks tell each other go there.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use berth_client::Error;
use berth_client::attach::Ended;
use berth_proto::step::{Incoming, WINDOW_BYTES};
use berth_proto::v1::{FromTasks, from_tasks, to_tasks};
use berth_slurm::step::{Output, Task};
use berth_slurm::values::signal_text;
use berth_types::{AttemptPhase, Indices, StepExit, StopCause};
use futures_util::StreamExt;
use rustix::process::Signal;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until};

use super::super::streams::{Streams, input};
use super::super::{Done, refuse};
use super::{Links, Step, send};
use crate::console::write_output;
use crate::step::terminal;

/// Slurm's `KillWait`.
const GRACE: Duration = Duration::from_secs(30);
/// A second interrupt within this time ends the step.
const INTERRUPTS_WITHIN: Duration = Duration::from_secs(1);
/// Tasks that fail within this time are told of together.
const TOLD_TOGETHER: Duration = Duration::from_millis(50);
const HEARD: [Signal; 7] = [
    Signal::INT,
    Signal::TERM,
    Signal::HUP,
    Signal::QUIT,
    Signal::USR1,
    Signal::USR2,
    Signal::WINCH,
];

struct Running<'a, 'b> {
    step: &'b Step<'a>,
    links: Links<'a>,
    /// As `7.0`.
    id: String,
    tasks: &'b [Task],
    streams: Streams,
    incoming: Vec<Incoming>,
    /// By rank.
    exits: BTreeMap<u32, StepExit>,
    /// Ranks that have failed and were not told of, by node and how.
    untold: BTreeMap<(usize, String), Vec<u32>>,
    tell_at: Option<Instant>,
    kill_at: Option<Instant>,
    interrupted: Option<Instant>,
    /// What nodes have brought to the fence that MPI's ranks wait at.
    fence: BTreeMap<usize, Vec<u8>>,
    /// The code of `MPI_Abort`.
    aborted: Option<u32>,
    /// Bytes of input that each node which reads has yet to take.
    unread: BTreeMap<usize, u64>,
    raw: Option<terminal::Raw>,
    has_told_stop: bool,
}

pub(super) async fn to_its_end<'a>(
    step: &Step<'a>,
    links: Links<'a>,
    number: u32,
    tasks: &[Task],
) -> Done<StepExit> {
    let readers = tasks
        .iter()
        .filter(|task| !matches!(task.streams[0], Output::Own(_)));
    let mut typed = input(readers.clone().next().map(|task| &task.streams[0]))?;
    let mut signals = signals()?;
    let mut run = Running {
        id: format!("{}.{number}", step.held.job.id),
        streams: Streams::open(tasks, &step.options, step.appends()?)?,
        incoming: links.handles.iter().map(|_| Incoming::default()).collect(),
        unread: readers.map(|task| (task.node, 0)).collect(),
        raw: step.options.has("pty").then(terminal::Raw::begin).flatten(),
        exits: BTreeMap::new(),
        untold: BTreeMap::new(),
        fence: BTreeMap::new(),
        tell_at: None,
        kill_at: None,
        interrupted: None,
        aborted: None,
        has_told_stop: false,
        step,
        links,
        tasks,
    };
    while !run.links.ends.is_empty() {
        let has_room = run.unread.values().all(|bytes| *bytes < WINDOW_BYTES);
        let due = run.kill_at.into_iter().chain(run.tell_at).min();
        tokio::select! {
            biased;
            Some(signal) = signals.recv() => run.on_signal(signal).await,
            () = sleep_until(due.unwrap_or_else(Instant::now)), if due.is_some() => run.on_time(),
            Some(heard) = run.links.heard.recv() => run.on_heard(heard)?,
            Some((node, end)) = run.links.ends.next() => run.on_end(node, end)?,
            Some(data) = typed.recv(), if has_room => run.on_input(data),
        }
    }
    run.raw = None;
    if run.exit().shell_code() != 0 {
        run.is_job_stopping().await;
    }
    run.tell_failures();
    Ok(run.exit())
}

fn signals() -> Done<mpsc::UnboundedReceiver<Signal>> {
    let (tell, heard) = mpsc::unbounded_channel();
    for kind in HEARD {
        let (mut own, tell) = (signal(SignalKind::from_raw(kind.as_raw()))?, tell.clone());
        tokio::spawn(async move { while own.recv().await.is_some() && tell.send(kind).is_ok() {} });
    }
    Ok(heard)
}

impl Running<'_, '_> {
    fn signal(&self, signal: Signal) {
        let number = signal.as_raw().unsigned_abs();
        self.links
            .handles
            .iter()
            .for_each(|handle| send(handle, to_tasks::Kind::Signal(number)));
    }

    /// Asks the tasks to end, unless they were.
    fn terminate(&mut self) {
        if self.kill_at.is_none() {
            self.step
                .host
                .info(&format!("Terminating StepId={}", self.id));
            self.signal(Signal::TERM);
            self.kill_at = Some(Instant::now() + GRACE);
        }
    }

    async fn on_signal(&mut self, signal: Signal) {
        let (host, now) = (self.step.host, Instant::now());
        let is_second = self
            .interrupted
            .is_some_and(|at| now < at + INTERRUPTS_WITHIN);
        match signal {
            Signal::WINCH => send(
                &self.links.handles[0],
                to_tasks::Kind::Size(terminal::size()),
            ),
            Signal::USR1 | Signal::USR2 => self.signal(signal),
            Signal::INT
                if !is_second
                    && !self.step.options.has("quit-on-interrupt")
                    && !self.step.options.has("disable-status") =>
            {
                self.interrupted = Some(now);
                host.info("interrupt (one more within 1 sec to abort)");
            }
            Signal::INT => {
                host.info(&format!("sending Ctrl-C to StepId={}", self.id));
                self.signal(Signal::INT);
                self.kill_at = Some(now + INTERRUPTS_WITHIN);
            }
            // The tasks of a job that is being stopped hear that from their own nodes, and have the job's grace.
            _ => match self.is_job_stopping().await {
                true => host.info("Job step aborted: Waiting for job step to finish."),
                false => self.terminate(),
            },
        }
    }

    /// True if the job is being stopped, or was. Says once why.
    async fn is_job_stopping(&mut self) -> bool {
        let (host, held) = (self.step.host, self.step.held);
        let asked = tokio::time::timeout(INTERRUPTS_WITHIN, self.step.client.job(held.job.id));
        let Ok(Ok(job)) = asked.await else {
            return false;
        };
        let end = match job
            .attempt
            .as_ref()
            .filter(|own| own.epoch == held.epoch)
            .map(|own| &own.phase)
        {
            Some(AttemptPhase::Stopping(end)) => Some(end),
            Some(_) => return false,
            None => job
                .past
                .iter()
                .find(|own| own.epoch == held.epoch)
                .map(|own| &own.end),
        };
        if let Some(cause) = end.and_then(StopCause::of).filter(|_| !self.has_told_stop) {
            self.has_told_stop = true;
            let line = cause.line(&format!("STEP {}", self.id), self.name(0), host.now());
            write_output(line.as_bytes(), true);
        }
        true
    }

    fn on_time(&mut self) {
        self.tell_failures();
        if self.kill_at.take_if(|at| *at <= Instant::now()).is_some() {
            self.step
                .host
                .info(&format!("Force Terminated StepId={}", self.id));
            self.signal(Signal::KILL);
        }
    }

    /// An empty piece is the end.
    fn on_input(&mut self, data: bytes::Bytes) {
        for (node, unread) in &mut self.unread {
            *unread += data.len() as u64;
            send(
                &self.links.handles[*node],
                to_tasks::Kind::Input(data.clone()),
            );
        }
    }

    fn on_heard(&mut self, (node, data, is_error): (usize, Vec<u8>, bool)) -> Done<()> {
        if is_error {
            write_output(&data, true);
            return Ok(());
        }
        self.incoming[node].push(&data);
        loop {
            match self.incoming[node].take::<FromTasks>() {
                Ok(Some(FromTasks {
                    rank,
                    kind: Some(kind),
                })) if (rank as usize) < self.tasks.len() => self.on_message(node, rank, kind),
                Ok(Some(_)) => {}
                Ok(None) => return Ok(()),
                Err(error) => {
                    return refuse(format!(
                        "{}: {error}: is `berth` there of the same version?",
                        self.name(node)
                    ));
                }
            }
        }
    }

    fn on_message(&mut self, node: usize, rank: u32, kind: from_tasks::Kind) {
        match kind {
            from_tasks::Kind::Output(data) => self.streams.print(rank, false, &data),
            from_tasks::Kind::Error(data) => self.streams.print(rank, true, &data),
            from_tasks::Kind::Exit(exit) => self.on_exit(rank, exit.into()),
            from_tasks::Kind::Taken(bytes) => {
                _ = self
                    .unread
                    .entry(node)
                    .and_modify(|unread| *unread = unread.saturating_sub(bytes))
            }
            from_tasks::Kind::Abort(code) => {
                self.aborted.get_or_insert(code);
                self.signal(Signal::KILL);
            }
            from_tasks::Kind::Fence(data) => {
                self.fence.insert(node, data.into());
                if self.fence.len() == self.links.handles.len() {
                    let all = bytes::Bytes::from_iter(
                        std::mem::take(&mut self.fence).into_values().flatten(),
                    );
                    self.links
                        .handles
                        .iter()
                        .for_each(|handle| send(handle, to_tasks::Kind::Fenced(all.clone())));
                }
            }
        }
        if let Some(error) = self.streams.failure() {
            // As a program ends whose output nobody takes.
            if error.kind() != std::io::ErrorKind::BrokenPipe {
                self.step.host.error(&format!("output is lost: {error}"));
            }
            self.aborted.get_or_insert(1);
            self.signal(Signal::KILL);
        }
    }

    fn on_exit(&mut self, rank: u32, exit: StepExit) {
        self.streams.finish(rank);
        self.exits.insert(rank, exit);
        let options = &self.step.options;
        if exit.shell_code() != 0 {
            let how = match exit.signal {
                0 => format!("Exited with exit code {}", exit.code),
                number => signal_text(number),
            };
            self.untold
                .entry((self.tasks[rank as usize].node, how))
                .or_default()
                .push(rank);
            self.tell_at.get_or_insert(Instant::now() + TOLD_TOGETHER);
        }
        if self.exits.len() == self.tasks.len() {
            return;
        }
        if exit.shell_code() != 0
            && options
                .get("kill-on-bad-exit")
                .is_some_and(|value| value != "0")
        {
            self.tell_failures();
            self.terminate();
        } else if let Some(seconds @ 1..) = options
            .get("wait")
            .and_then(|text| text.parse::<u32>().ok())
        {
            self.kill_at
                .get_or_insert(Instant::now() + Duration::from_secs(seconds.into()));
        }
    }

    /// Tasks there of which no end was heard count as killed, and the others would wait for them.
    fn on_end(&mut self, node: usize, end: Result<Ended, Error>) -> Done<()> {
        while let Ok(heard) = self.links.heard.try_recv() {
            self.on_heard(heard)?;
        }
        self.unread.remove(&node);
        let own = (0..)
            .zip(self.tasks)
            .filter(|(rank, task)| task.node == node && !self.exits.contains_key(rank));
        let unheard = BTreeSet::from_iter(own.map(|(rank, _)| rank));
        if unheard.is_empty() {
            return Ok(());
        }
        let why = end.map_or_else(
            |error| error.to_string(),
            |ended| format!("berth-tasks ended with {} {}", ended.code, ended.reason),
        );
        self.step.host.error(&format!(
            "{}: its tasks are lost: {}",
            self.name(node),
            why.trim_end()
        ));
        for rank in unheard {
            self.streams.finish(rank);
            self.exits.insert(
                rank,
                StepExit {
                    signal: Signal::KILL.as_raw().unsigned_abs(),
                    ..StepExit::default()
                },
            );
        }
        if self.exits.len() < self.tasks.len() {
            self.terminate();
        }
        Ok(())
    }

    fn name(&self, node: usize) -> &str {
        &self.step.held.names[self.links.workers[node] as usize]
    }

    fn tell_failures(&mut self) {
        self.tell_at = None;
        if self.raw.is_some() {
            return;
        }
        for ((node, how), mut ranks) in std::mem::take(&mut self.untold) {
            ranks.sort_unstable();
            let tasks = if ranks.len() == 1 { "task" } else { "tasks" };
            self.step.host.error(&format!(
                "{}: {tasks} {}: {how}",
                self.name(node),
                Indices::of_numbers(ranks.into_iter())
            ));
        }
    }

    fn exit(&self) -> StepExit {
        let mut exit = StepExit::of_all(self.exits.values().copied());
        if let Some(code) = self.aborted {
            (exit.code, exit.signal) = (code % 256, 0);
        }
        exit
    }
}

//! What `srun` says while its step runs, and what it makes of signals.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use berth_slurm::values::signal_text;
use berth_step::engine::{Input, Notice};
use berth_types::{AttemptPhase, StopCause};
use rustix::process::Signal;

use super::super::{Done, Stop};
use super::Step;
use crate::console::write_output;
use crate::step::driver::{FrontEnd, Launch, Placed};
use crate::step::terminal;

/// A second interrupt within this time ends the step.
const INTERRUPTS_WITHIN_MS: u64 = 1_000;
const INTERRUPTS_WITHIN: Duration = Duration::from_millis(INTERRUPTS_WITHIN_MS);

pub(super) struct Srun<'a> {
    step: &'a Step<'a>,
    /// As `7.0`.
    id: String,
    nodes_by_rank: Vec<usize>,
    /// The job's worker on each node.
    workers: Vec<u32>,
    /// Failed ranks by node and exit. They wait here while a task has the terminal.
    untold: BTreeMap<(usize, String), Vec<u32>>,
    interrupted: Option<Instant>,
    /// Ranks that have ended, and when the first did.
    exited: BTreeSet<u32>,
    first_exit: Option<Instant>,
    raw: Option<terminal::Raw>,
    has_told_stop: bool,
    /// Why the tasks could not be launched.
    refusal: Option<Stop>,
}

impl FrontEnd for Srun<'_> {
    fn launch(&mut self, placed: Placed) -> Result<Launch, String> {
        self.id = format!("{}.{}", self.step.held.job.id, placed.number);
        self.workers.clone_from(&placed.workers);
        self.raw = self
            .step
            .options
            .has("pty")
            .then(terminal::Raw::begin)
            .flatten();
        self.step.launch(placed).map_err(|stop| {
            self.refusal = Some(stop);
            "its tasks cannot be launched".to_owned()
        })
    }

    async fn tell(&mut self, notice: Notice) {
        let (host, job) = (self.step.host, self.step.held.job.id);
        match notice {
            Notice::Waiting if self.step.options.has("quiet") => {}
            Notice::Waiting => host.info(&format!(
                "Job {job} step creation temporarily disabled, retrying (Requested nodes are busy)"
            )),
            Notice::Failed(failures) => {
                for (rank, exit, _) in failures {
                    let how = match exit.signal {
                        0 => format!("Exited with exit code {}", exit.code),
                        number => signal_text(number),
                    };
                    self.untold
                        .entry((self.nodes_by_rank[rank as usize], how))
                        .or_default()
                        .push(rank);
                }
                self.tell_failures().await;
            }
            Notice::Lost(node, why) => {
                self.is_job_stopping().await;
                host.error(&format!("{}: its tasks are lost: {why}", self.name(node)));
            }
            Notice::TimedOut => self.tell_stop(StopCause::TimeLimit),
            Notice::Terminating => host.info(&format!("Terminating StepId={}", self.id)),
            Notice::Killing => {
                if let Some(at) = self.first_exit.filter(|_| self.step.options.has("wait")) {
                    host.info(&format!(
                        "First task exited {:.0}s ago",
                        at.elapsed().as_secs_f32()
                    ));
                    self.tell_status();
                }
                host.info(&format!("Force Terminated StepId={}", self.id));
            }
        }
    }

    fn on_exited(&mut self, rank: u32) {
        self.exited.insert(rank);
        self.first_exit.get_or_insert_with(Instant::now);
    }

    async fn on_signal(&mut self, signal: Signal) -> Option<Input> {
        let (host, options, number) = (
            self.step.host,
            &self.step.options,
            signal.as_raw().unsigned_abs(),
        );
        let is_second = self
            .interrupted
            .is_some_and(|at| at.elapsed() < INTERRUPTS_WITHIN);
        match signal {
            Signal::USR1 | Signal::USR2 => return Some(Input::Signal(number, None)),
            Signal::INT if is_second || options.has("quit-on-interrupt") => {
                host.info(&format!("sending Ctrl-C to StepId={}", self.id));
                host.info("forcing job termination");
                return Some(Input::Signal(number, Some(INTERRUPTS_WITHIN_MS)));
            }
            Signal::INT => {
                self.interrupted = Some(Instant::now());
                if options.has("disable-status") {
                    host.info(&format!("sending Ctrl-C to StepId={}", self.id));
                    return Some(Input::Signal(number, None));
                }
                host.info("interrupt (one more within 1 sec to abort)");
                self.tell_status();
            }
            // The tasks of a job that is being stopped hear that from their own nodes, and have the job's grace.
            _ if self.is_job_stopping().await => {}
            _ => return Some(Input::Terminate),
        }
        None
    }

    /// As a program ends whose output nobody takes.
    fn on_output_lost(&self, error: &std::io::Error) -> bool {
        if error.kind() != std::io::ErrorKind::BrokenPipe {
            self.step.host.error(&format!("output is lost: {error}"));
        }
        true
    }
}

impl<'a> Srun<'a> {
    pub(super) fn new(step: &'a Step<'a>, nodes_by_rank: Vec<usize>) -> Self {
        Self {
            step,
            nodes_by_rank,
            id: String::new(),
            workers: Vec::new(),
            untold: BTreeMap::new(),
            interrupted: None,
            exited: BTreeSet::new(),
            first_exit: None,
            raw: None,
            has_told_stop: false,
            refusal: None,
        }
    }

    /// Gives the terminal back.
    pub(super) async fn finish(mut self) -> Done<()> {
        self.raw = None;
        self.tell_failures().await;
        self.refusal.map_or(Ok(()), Err)
    }

    /// True if the job is being stopped, or was. Says once why.
    async fn is_job_stopping(&mut self) -> bool {
        let held = self.step.held;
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
        if let Some(cause) = end.and_then(StopCause::of) {
            if !self.has_told_stop {
                self.step
                    .host
                    .info("Job step aborted: Waiting for job step to finish.");
            }
            self.tell_stop(cause);
        }
        true
    }

    /// Which tasks run, and which have ended.
    fn tell_status(&self) {
        for (has_exited, state) in [(false, "running"), (true, "exited")] {
            let all = (0u32..).take(self.nodes_by_rank.len());
            let ranks = Vec::from_iter(all.filter(|rank| self.exited.contains(rank) == has_exited));
            if !ranks.is_empty() {
                self.step
                    .host
                    .info(&format!("StepId={} {}: {state}", self.id, tasks(&ranks)));
            }
        }
    }

    fn tell_stop(&mut self, cause: StopCause) {
        if !std::mem::replace(&mut self.has_told_stop, true) {
            let line = cause.line(
                &format!("STEP {}", self.id),
                self.name(0),
                self.step.host.now(),
            );
            write_output(line.as_bytes(), true);
        }
    }

    fn name(&self, node: usize) -> &str {
        &self.step.held.names[self.workers[node] as usize]
    }

    async fn tell_failures(&mut self) {
        if self.raw.is_some() || self.untold.is_empty() {
            return;
        }
        if !self.has_told_stop {
            self.is_job_stopping().await;
        }
        for ((node, how), mut ranks) in std::mem::take(&mut self.untold) {
            ranks.sort_unstable();
            self.step
                .host
                .error(&format!("{}: {}: {how}", self.name(node), tasks(&ranks)));
        }
    }
}

/// `task 3` or `tasks 0,2-9`, of ascending ranks.
fn tasks(ranks: &[u32]) -> String {
    let runs = ranks.chunk_by(|a, b| a + 1 == *b).map(|run| match run {
        [first, .., last] => format!("{first}-{last}"),
        _ => run[0].to_string(),
    });
    format!(
        "task{} {}",
        if ranks.len() == 1 { "" } else { "s" },
        Vec::from_iter(runs).join(",")
    )
}

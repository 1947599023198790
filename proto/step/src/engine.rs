//! A step at its caller: it gets all its hosts or none, is recorded, runs, and has its end recorded.
//!
//! ```text
//! Paused --> Placing --all ready--> Recording --> Running --all closed--> Closing --> Finished
//!    ^          | busy or failed        | refused                                        ^
//!    '------ Releasing <----------------'                                                |
//!               '-------------------------------- failed --------------------------------'
//! ```
//! No input says that masters are away, so no transition depends on it.

use std::collections::{BTreeMap, BTreeSet};

use berth_agent_protocol::step::Ended;
use berth_types::StepExit;
use berth_types::slurm_job::TASKS_COMMAND;

use crate::{GRACE_MS, KILL, TERM};

/// Shortest and longest pause before busy workers are asked again.
const PAUSE_MS: (u64, u64) = (20, 1_000);
/// Tasks that fail within this time are reported together.
const TOGETHER_MS: u64 = 50;
/// The shell's code for a program that cannot be run.
const NOT_STARTED: u32 = 126;

/// Chooses the worker of each host, avoiding the busy ones; `None` if the others will not do.
pub type Placer = Box<dyn Fn(&BTreeSet<u32>) -> Option<Vec<u32>>>;

/// What a task's failure does to its step.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum OnFailure {
    /// The other tasks run on.
    #[default]
    Continue,
    /// The others are stopped, and the worst exit is the step's.
    Stop,
    /// The others are stopped, and this exit is the step's.
    StopWithIt,
}

/// How a step behaves.
#[derive(Clone, Debug, Default)]
pub struct Spec {
    /// The host of each task, by rank.
    pub hosts_by_rank: Vec<usize>,
    /// A host's program starts the tasks and reports their exits. Otherwise it is the task.
    pub is_relayed: bool,
    /// See [`OnFailure`].
    pub on_failure: OnFailure,
    /// The other tasks are killed so long after the first has ended.
    pub wait_ms: Option<u64>,
    /// The longest wait for busy workers.
    pub patience_ms: Option<u64>,
    /// None if 0.
    pub time_limit_ms: u64,
    /// Any number. Steps with different ones do not ask for workers at the same times.
    pub seed: u64,
}

/// Why the link to a host is over.
#[derive(Clone, Debug)]
pub enum Closed {
    /// Its program has ended.
    Ended(Ended),
    /// Other steps have the worker's resources.
    Busy,
    /// The node is fetching the step's image.
    Fetching,
    /// The host or its attempt is gone, or was refused.
    Lost(String),
}

/// What has happened. Hosts are numbered as in [`Effect::Open`].
#[derive(Clone, Debug)]
pub enum Input {
    /// A host has its resources; true if it enforces time limits itself.
    Ready(usize, bool),
    /// The link to a host is over, after all its output.
    Closed(usize, Closed),
    /// The answer to [`Effect::RecordBegin`]: the step's number, or why it is refused.
    BeginRecorded(Result<u32, String>),
    /// The shell could not carry out [`Effect::Begin`].
    BeginFailed(String),
    /// The answer to [`Effect::RecordEnd`].
    EndRecorded,
    /// The relayed task of this rank has ended.
    Exited(u32, StepExit),
    /// All tasks of a host wait at an MPI fence, and bring this.
    Fence(usize, Vec<u8>),
    /// All tasks are to be killed, and the step to exit with this code.
    Abort(u32),
    /// The caller passes on a signal, and SIGKILL after so many milliseconds if they are given.
    Signal(u32, Option<u64>),
    /// The caller asks the tasks to end.
    Terminate,
    /// [`Step::due_ms`] has come.
    Tick,
}

/// What the shell is to do.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Effect {
    /// Make a new host beside each of these workers.
    Open(Vec<u32>),
    /// Cancel all links.
    Cancel,
    /// Have the masters record the step, however long that takes.
    RecordBegin,
    /// Start the programs of the step with this number.
    Begin(u32),
    /// Send all tasks a signal.
    Signal(u32),
    /// Release the fence with what all hosts have brought.
    Fenced(Vec<u8>),
    /// Tell the user.
    Tell(Notice),
    /// Have the masters record the end, however long that takes.
    RecordEnd(StepExit),
    /// The last effect.
    Finish(Result<StepExit, NotBegun>),
}

/// Why no task was started.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NotBegun {
    /// [`Spec::patience_ms`] is over.
    Busy,
    /// In words.
    Failed(String),
}

/// What each front end puts into its own words.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Notice {
    /// The step waits for other steps.
    Waiting,
    /// These ranks have failed, each with its exit and what its node says.
    Failed(Vec<(u32, StepExit, String)>),
    /// The tasks of this host are gone without an exit, for this reason.
    Lost(usize, String),
    /// The time limit is reached.
    TimedOut,
    /// The tasks get SIGTERM.
    Terminating,
    /// The tasks get SIGKILL.
    Killing,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Paused { until_ms: u64 },
    Placing,
    Releasing,
    Recording,
    Running,
    Closing,
    Finished,
}

/// The step engine.
pub struct Step {
    spec: Spec,
    placer: Placer,
    phase: Phase,
    created_ms: u64,
    now_ms: u64,
    placement: Placement,
    run: Run,
    failure: Option<NotBegun>,
    out: Vec<Effect>,
}

#[derive(Default)]
struct Placement {
    /// By host.
    workers: Vec<u32>,
    /// Hosts whose links are not over.
    open: BTreeSet<usize>,
    /// Hosts that are ready, and whether they enforce the time limit.
    ready: BTreeMap<usize, bool>,
    busy: BTreeSet<u32>,
    is_fetching: bool,
    has_told: bool,
}

#[derive(Default)]
struct Run {
    is_recorded: bool,
    exits: BTreeMap<u32, StepExit>,
    /// The exit that counts instead of the worst.
    decisive: Option<StepExit>,
    timed_out: bool,
    is_terminated: bool,
    untold: Vec<(u32, StepExit, String)>,
    fence: BTreeMap<usize, Vec<u8>>,
    tell_at_ms: Option<u64>,
    stop_at_ms: Option<u64>,
    kill_at_ms: Option<u64>,
}

/// The exit of a task that its host ran itself. Hosts report a signal as shells do, and name it in the reason.
pub fn exit_of(ended: &Ended) -> StepExit {
    match u32::try_from(ended.code).unwrap_or(NOT_STARTED) {
        code @ 129..=192 if ended.reason.contains("signal") => StepExit::of_signal(code - 128),
        code => StepExit::of_code(code),
    }
}

impl Step {
    /// A step that looks for workers at its first tick.
    pub fn new(now_ms: u64, spec: Spec, placer: Placer) -> Self {
        Self {
            spec,
            placer,
            phase: Phase::Paused { until_ms: now_ms },
            created_ms: now_ms,
            now_ms,
            placement: Placement::default(),
            run: Run::default(),
            failure: None,
            out: Vec::new(),
        }
    }

    /// When the next [`Input::Tick`] is needed.
    pub fn due_ms(&self) -> Option<u64> {
        match self.phase {
            Phase::Paused { until_ms } => Some(until_ms),
            Phase::Running => [
                self.run.tell_at_ms,
                self.run.stop_at_ms,
                self.run.kill_at_ms,
            ]
            .into_iter()
            .flatten()
            .min(),
            _ => None,
        }
    }

    /// Takes one input. One that comes too late for its phase changes nothing.
    pub fn step(&mut self, now_ms: u64, input: Input) -> Vec<Effect> {
        self.now_ms = now_ms;
        if let Input::Closed(host, _) = &input {
            self.placement.open.remove(host);
        }
        match (self.phase, input) {
            (Phase::Paused { until_ms }, Input::Tick) if until_ms <= now_ms => self.place(),
            (Phase::Placing, Input::Ready(host, keeps_time)) => {
                self.placement.ready.insert(host, keeps_time);
                if self.placement.ready.len() == self.placement.workers.len() {
                    self.enter(Phase::Recording, Effect::RecordBegin);
                }
            }
            (Phase::Placing | Phase::Releasing | Phase::Recording, Input::Closed(host, why)) => {
                self.on_unplaced(host, why)
            }
            (Phase::Recording, Input::BeginRecorded(number)) => self.on_recorded(number),
            (Phase::Running, input) => self.on_running(input),
            (Phase::Closing, Input::EndRecorded) => self.finish(),
            _ => {}
        }
        match self.phase {
            _ if !self.placement.open.is_empty() => {}
            Phase::Releasing | Phase::Running if self.run.is_recorded => {
                self.tell_failures();
                self.enter(Phase::Closing, Effect::RecordEnd(self.exit()));
            }
            Phase::Releasing if self.failure.is_some() => self.finish(),
            Phase::Releasing => self.place(),
            _ => {}
        }
        std::mem::take(&mut self.out)
    }

    fn enter(&mut self, phase: Phase, effect: Effect) {
        self.phase = phase;
        self.out.push(effect);
    }

    fn place(&mut self) {
        let placement = &mut self.placement;
        if let Some(workers) = (self.placer)(&placement.busy) {
            placement.open = (0..workers.len()).collect();
            placement.ready.clear();
            placement.workers.clone_from(&workers);
            return self.enter(Phase::Placing, Effect::Open(workers));
        }
        placement.busy.clear();
        let waited_ms = self.now_ms - self.created_ms;
        if !std::mem::take(&mut placement.is_fetching) {
            if self.spec.patience_ms.is_some_and(|most| waited_ms >= most) {
                self.failure = Some(NotBegun::Busy);
                return self.finish();
            }
            if !std::mem::replace(&mut placement.has_told, true) {
                self.out.push(Effect::Tell(Notice::Waiting));
            }
        }
        let pause_ms = (waited_ms / 8).clamp(PAUSE_MS.0, PAUSE_MS.1);
        self.phase = Phase::Paused {
            until_ms: self.now_ms + pause_ms + pause_ms * (self.spec.seed % 16) / 32,
        };
    }

    fn on_unplaced(&mut self, host: usize, why: Closed) {
        match why {
            Closed::Busy | Closed::Fetching => {
                self.placement.is_fetching |= matches!(why, Closed::Fetching);
                self.placement.busy.extend(self.placement.workers.get(host));
            }
            _ if self.phase == Phase::Releasing => {}
            Closed::Lost(reason) | Closed::Ended(Ended { reason, .. }) => {
                _ = self.failure.get_or_insert(NotBegun::Failed(reason))
            }
        }
        // A record that is under way is waited for, so that it can be closed.
        if self.phase == Phase::Placing {
            self.enter(Phase::Releasing, Effect::Cancel);
        }
    }

    fn on_recorded(&mut self, number: Result<u32, String>) {
        self.run.is_recorded = number.is_ok();
        match number {
            Ok(number) if self.failure.is_none() => {
                let limit_ms = self.spec.time_limit_ms;
                let keeps_time = limit_ms > 0 && !self.placement.ready.values().all(|keeps| *keeps);
                self.run.stop_at_ms = keeps_time.then(|| self.now_ms.saturating_add(limit_ms));
                self.enter(Phase::Running, Effect::Begin(number));
            }
            other => self.fail(other.err().unwrap_or_default()),
        }
    }

    fn fail(&mut self, why: String) {
        self.failure.get_or_insert(NotBegun::Failed(why));
        self.run.decisive = Some(StepExit::of_code(1));
        self.enter(Phase::Releasing, Effect::Cancel);
    }

    fn on_running(&mut self, input: Input) {
        match input {
            Input::BeginFailed(why) => self.fail(why),
            Input::Closed(host, why) => self.on_closed(host, why),
            Input::Exited(rank, exit) => self.on_exited(rank, exit, String::new()),
            Input::Fence(host, data) => {
                self.run.fence.insert(host, data);
                if self.run.fence.len() == self.placement.workers.len() {
                    let all = std::mem::take(&mut self.run.fence).into_values().flatten();
                    self.out.push(Effect::Fenced(all.collect()));
                }
            }
            Input::Abort(code) => {
                self.run
                    .decisive
                    .get_or_insert(StepExit::of_code(code % 256));
                self.out.push(Effect::Signal(KILL));
            }
            Input::Signal(number, grace_ms) => {
                self.out.push(Effect::Signal(number));
                self.kill_within(grace_ms);
            }
            Input::Terminate => self.terminate(),
            Input::Tick => self.on_tick(),
            Input::Ready(..) | Input::BeginRecorded(_) | Input::EndRecorded => {}
        }
    }

    fn on_tick(&mut self) {
        let now_ms = self.now_ms;
        self.tell_failures();
        if self.run.stop_at_ms.take_if(|at| *at <= now_ms).is_some() {
            self.time_out();
            self.terminate();
        }
        if self.run.kill_at_ms.take_if(|at| *at <= now_ms).is_some() {
            self.out
                .extend([Effect::Tell(Notice::Killing), Effect::Signal(KILL)]);
        }
    }

    fn on_closed(&mut self, host: usize, why: Closed) {
        let ranks = (0..)
            .zip(&self.spec.hosts_by_rank)
            .filter(|(_, other)| **other == host)
            .map(|(rank, _)| rank);
        let unheard: Vec<u32> = ranks
            .filter(|rank| !self.run.exits.contains_key(rank))
            .collect();
        if matches!(&why, Closed::Ended(ended) if ended.timed_out) {
            self.time_out();
        }
        let why = match why {
            _ if unheard.is_empty() => return,
            // At the end of the grace, a host kills relayed tasks together with the program that would report them.
            Closed::Ended(ended) if !self.spec.is_relayed || ended.timed_out => {
                for rank in unheard {
                    self.on_exited(rank, exit_of(&ended), ended.reason.clone());
                }
                return;
            }
            Closed::Ended(ended) => {
                format!("{TASKS_COMMAND} ended with {} {}", ended.code, ended.reason)
                    .trim_end()
                    .to_owned()
            }
            Closed::Lost(why) => why,
            Closed::Busy | Closed::Fetching => "their host is gone".to_owned(),
        };
        self.out.push(Effect::Tell(Notice::Lost(host, why)));
        self.run.exits.extend(
            unheard
                .into_iter()
                .map(|rank| (rank, StepExit::of_signal(KILL))),
        );
        // The other tasks would wait for the lost ones.
        self.terminate();
    }

    fn on_exited(&mut self, rank: u32, exit: StepExit, reason: String) {
        self.run.exits.insert(rank, exit);
        self.kill_within(self.spec.wait_ms);
        let counts_alone = self.spec.on_failure == OnFailure::StopWithIt;
        if exit.shell_code() == 0 || (counts_alone && self.run.decisive.is_some()) {
            return;
        }
        if counts_alone {
            self.run.decisive = Some(exit);
        }
        self.run.untold.push((rank, exit, reason));
        self.run.tell_at_ms.get_or_insert(self.now_ms + TOGETHER_MS);
        if self.spec.on_failure != OnFailure::Continue {
            self.tell_failures();
            self.terminate();
        }
    }

    fn has_tasks(&self) -> bool {
        self.run.exits.len() < self.spec.hosts_by_rank.len()
    }

    fn terminate(&mut self) {
        if self.has_tasks() && !std::mem::replace(&mut self.run.is_terminated, true) {
            self.out
                .extend([Effect::Tell(Notice::Terminating), Effect::Signal(TERM)]);
            self.kill_within(Some(GRACE_MS));
        }
    }

    fn kill_within(&mut self, grace_ms: Option<u64>) {
        let at_ms = grace_ms.map(|ms| self.now_ms.saturating_add(ms));
        self.run.kill_at_ms = at_ms
            .into_iter()
            .chain(self.run.kill_at_ms)
            .min()
            .filter(|_| self.has_tasks());
    }

    fn time_out(&mut self) {
        if !std::mem::replace(&mut self.run.timed_out, true) {
            self.out.push(Effect::Tell(Notice::TimedOut));
        }
    }

    fn tell_failures(&mut self) {
        self.run.tell_at_ms = None;
        if !self.run.untold.is_empty() {
            self.out.push(Effect::Tell(Notice::Failed(std::mem::take(
                &mut self.run.untold,
            ))));
        }
    }

    fn exit(&self) -> StepExit {
        let all = StepExit::of_all(self.run.exits.values().copied());
        StepExit {
            usage: all.usage,
            timed_out: self.run.timed_out,
            ..self.run.decisive.unwrap_or(all)
        }
    }

    fn finish(&mut self) {
        let outcome = self.failure.take().map_or(Ok(self.exit()), Err);
        self.enter(Phase::Finished, Effect::Finish(outcome));
    }
}

//! Programs of the operator around an attempt's tasks on this node.
//!
//! ```text
//! first task could start --> Prolog --ok--> Entered --last task is over--> Epilog --> (left)
//!                               `--failed--> its waiting tasks end at the node's expense --> (left)
//! ```
//! - A task starts after the prolog of its attempt has ended well; a newer epoch of the job waits for the older one's epilog.
//! - The last end of an attempt is told after its epilog has ended, so that nobody else gets its place before.
//! - An epilog starts once the leader has noted it, so that it sees its job as completing. It does not wait long for that.
//! - A failure is told with each inventory until the task it is told of is forgotten.
//! - An agent that is restarted runs the prolog of attempts that have not begun, and the epilog of those that are over and not
//!   forgotten, once more.

use std::collections::{BTreeMap, BTreeSet};

use berth_agent_protocol::{Completion, LaunchTask, TaskEvent};
use berth_types::host::MAX_HOST_TEXT_BYTES;
use berth_types::hostlist;
use berth_types::{Epoch, Hook, HostReport, Isolation, JobId, StepExit, TaskKey};

use crate::core::AgentCore;
use crate::effect::Effect;
use crate::task::{Phase, Task, TaskMemo};

/// Longest that an epilog waits for the leader to note it.
const ANSWER_MS: u64 = 2_000;

/// Which hooks an operator has set up.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Hooks {
    /// One runs before the first task of an attempt.
    pub prolog: bool,
    /// One runs after the last.
    pub epilog: bool,
}

/// One run of a hook.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HookRun {
    /// Prolog or epilog.
    pub hook: Hook,
    /// The job.
    pub job: JobId,
    /// The attempt.
    pub epoch: Epoch,
    /// The job's name.
    pub job_name: String,
    /// Who submitted it.
    pub user: String,
    /// The GPUs that the attempt holds shares of on this node, ascending.
    pub gpus: Vec<u16>,
    /// For a prolog: all nodes of the attempt, as a host list.
    pub nodes: Option<String>,
    /// Slurm's variables about the job.
    pub variables: Vec<(String, String)>,
}

/// Who says whether the node is fit for new tasks. All have to agree.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Judge {
    /// The agent itself, of its disks.
    Room,
    /// The operator's program.
    HealthCheck,
    /// The driver, of the switches between the GPUs.
    Fabric,
    /// The program that was to reboot the machine.
    Reboot,
    /// The service manager.
    Shutdown,
}

/// Where an attempt is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    Prolog,
    Entered,
    Epilog,
}

/// What the core knows of attempts with hooks.
#[derive(Clone, Debug, Default)]
pub(crate) struct HookBook {
    stages: BTreeMap<(JobId, Epoch), Stage>,
    /// By a task of the attempt, until that is forgotten.
    failed: BTreeMap<TaskKey, (Hook, String)>,
    /// The session whose leader knows [`TaskEvent::Completing`].
    session: Option<u64>,
    /// Epilogs that wait for the leader's answer, with the first tick that saw them.
    announced: BTreeMap<(JobId, Epoch), Option<u64>>,
}

impl HookBook {
    /// Epochs of this job whose hooks run now.
    pub(crate) fn busy(&self, job: JobId) -> impl Iterator<Item = Epoch> {
        let all = (job, Epoch(0))..=(job, Epoch(u32::MAX));
        self.stages
            .range(all)
            .filter(|(_, stage)| matches!(stage, Stage::Prolog | Stage::Epilog))
            .map(|((_, epoch), _)| *epoch)
    }

    pub(crate) fn forget(&mut self, key: TaskKey) {
        self.failed.remove(&key);
    }
}

impl AgentCore {
    /// A task could start. True if nothing of its attempt's hooks stands in the way.
    pub(crate) fn enter(&mut self, launch: &LaunchTask, effects: &mut Vec<Effect>) -> bool {
        let attempt = (launch.key.job, launch.key.epoch);
        match self.attempts.stages.get(&attempt) {
            Some(Stage::Entered) => true,
            Some(Stage::Prolog | Stage::Epilog) => false,
            None if self.config.hooks.prolog => {
                self.attempts.stages.insert(attempt, Stage::Prolog);
                effects.push(Effect::RunHook(self.hook_run(Hook::Prolog, attempt)));
                false
            }
            None => {
                if self.config.hooks.epilog {
                    self.attempts.stages.insert(attempt, Stage::Entered);
                }
                true
            }
        }
    }

    /// A task is over. True if the epilog of its attempt begins with that, so that nobody is to be told yet.
    pub(crate) fn leave(&mut self, key: TaskKey, since_ms: u64, effects: &mut Vec<Effect>) -> bool {
        let attempt = (key.job, key.epoch);
        if self.attempts.stages.get(&attempt) != Some(&Stage::Entered) || !self.all_over(attempt) {
            return false;
        }
        if !self.config.hooks.epilog {
            self.attempts.stages.remove(&attempt);
            return false;
        }
        if let Some(task) = self.tasks.get_mut(&key)
            && let Phase::Ended(exit) = &task.phase
        {
            let exit = exit.clone();
            task.phase = Phase::Leaving { exit, since_ms };
        }
        self.attempts.stages.insert(attempt, Stage::Epilog);
        if self.session.is_some() && self.session == self.attempts.session {
            self.attempts.announced.insert(attempt, None);
            self.events.push(TaskEvent::Completing(key));
        } else {
            self.run_epilog(attempt, None, effects);
        }
        true
    }

    pub(crate) fn on_completions(
        &mut self,
        leader_knows: bool,
        answers: &[Completion],
        effects: &mut Vec<Effect>,
    ) {
        if leader_knows
            && std::mem::replace(&mut self.attempts.session, self.session) != self.session
        {
            let epilogs = self
                .attempts
                .stages
                .iter()
                .filter(|(_, stage)| **stage == Stage::Epilog);
            let keys = Vec::from_iter(
                epilogs.filter_map(|(attempt, _)| Some(*self.of_attempt(*attempt).next()?.0)),
            );
            self.events
                .extend(keys.into_iter().map(TaskEvent::Completing));
        }
        for answer in answers {
            let attempt = (answer.job, answer.epoch);
            if self.attempts.announced.remove(&attempt).is_some() {
                self.run_epilog(attempt, Some(answer), effects);
            }
        }
    }

    pub(crate) fn run_unanswered_epilogs(&mut self, now_ms: u64, effects: &mut Vec<Effect>) {
        let late = self.attempts.announced.extract_if(.., |_, since_ms| {
            now_ms >= *since_ms.get_or_insert(now_ms) + ANSWER_MS
        });
        for (attempt, _) in Vec::from_iter(late) {
            self.run_epilog(attempt, None, effects);
        }
    }

    fn run_epilog(
        &self,
        attempt: (JobId, Epoch),
        answer: Option<&Completion>,
        effects: &mut Vec<Effect>,
    ) {
        let mut exits = self
            .of_attempt(attempt)
            .filter_map(|(_, task)| match &task.phase {
                Phase::Leaving { exit, .. } | Phase::Ended(exit) => Some(exit),
                _ => None,
            });
        let here = exits
            .find(|exit| exit.code != 0)
            .map(|exit| match exit.code.unsigned_abs() {
                code @ 129..=192 if exit.reason.contains("signal") => {
                    StepExit::of_signal(code - 128)
                }
                code => StepExit::of_code(code),
            });
        let exit = answer
            .and_then(|answer| answer.exit)
            .or(here)
            .unwrap_or_default();
        let worst_step = answer.map(|answer| answer.worst_step.unwrap_or_default());
        let mut run = self.hook_run(Hook::Epilog, attempt);
        run.variables
            .extend(crate::env::hooks::of_end(exit, worst_step));
        effects.push(Effect::RunHook(run));
    }

    pub(crate) fn on_hook_ended(
        &mut self,
        now_ms: u64,
        run: HookRun,
        result: Result<(), String>,
        effects: &mut Vec<Effect>,
    ) {
        let attempt = (run.job, run.epoch);
        let result = result.map_err(|mut reason| {
            berth_types::host::shorten(&mut reason, MAX_HOST_TEXT_BYTES);
            reason
        });
        match (self.attempts.stages.get(&attempt), run.hook) {
            (Some(Stage::Prolog), Hook::Prolog) => {
                self.on_prolog_ended(now_ms, attempt, result, effects);
            }
            (Some(Stage::Epilog), Hook::Epilog) => self.on_epilog_ended(attempt, result),
            // Of another run, or no hook of an attempt.
            (Some(Stage::Prolog | Stage::Entered | Stage::Epilog) | None, _) => return,
        }
        self.start_waiting(run.job, effects);
    }

    fn on_prolog_ended(
        &mut self,
        now_ms: u64,
        attempt: (JobId, Epoch),
        result: Result<(), String>,
        effects: &mut Vec<Effect>,
    ) {
        let waiting = self.waiting_of(attempt);
        match result {
            Ok(()) if waiting.is_empty() && self.config.hooks.epilog => {
                // It was stopped meanwhile, and what was set up is taken down again.
                self.attempts.stages.insert(attempt, Stage::Epilog);
                self.run_epilog(attempt, None, effects);
            }
            Ok(()) if waiting.is_empty() => drop(self.attempts.stages.remove(&attempt)),
            Ok(()) => drop(self.attempts.stages.insert(attempt, Stage::Entered)),
            Err(reason) => {
                self.hook_failed(attempt, Hook::Prolog, &reason);
                let why = format!("the node's prolog failed: {reason}");
                self.give_back(now_ms, attempt, &why, effects);
            }
        }
    }

    /// Its tasks are tried again, and the node stays in service: any user can name an account that there is not.
    pub(crate) fn on_no_account(
        &mut self,
        now_ms: u64,
        run: &HookRun,
        mut why: String,
        effects: &mut Vec<Effect>,
    ) {
        let attempt = (run.job, run.epoch);
        if self.attempts.stages.get(&attempt) == Some(&Stage::Prolog) {
            berth_types::host::shorten(&mut why, MAX_HOST_TEXT_BYTES);
            self.give_back(now_ms, attempt, &why, effects);
        }
        self.start_waiting(run.job, effects);
    }

    /// Ends the waiting tasks of an attempt at the node's expense.
    fn give_back(
        &mut self,
        now_ms: u64,
        attempt: (JobId, Epoch),
        why: &str,
        effects: &mut Vec<Effect>,
    ) {
        self.attempts.stages.remove(&attempt);
        for key in self.waiting_of(attempt) {
            self.record_exit(key, crate::core::never_started(now_ms, why, true), effects);
        }
    }

    fn waiting_of(&self, attempt: (JobId, Epoch)) -> Vec<TaskKey> {
        let tasks = self.of_attempt(attempt);
        let waiting = tasks.filter(|(_, task)| matches!(task.phase, Phase::Waiting(_)));
        waiting.map(|(key, _)| *key).collect()
    }

    fn on_epilog_ended(&mut self, attempt: (JobId, Epoch), result: Result<(), String>) {
        self.attempts.stages.remove(&attempt);
        if let Err(reason) = result {
            self.hook_failed(attempt, Hook::Epilog, &reason);
        }
        let leaving: Vec<TaskKey> = self
            .of_attempt(attempt)
            .filter(|(_, task)| matches!(task.phase, Phase::Leaving { .. }))
            .map(|(key, _)| *key)
            .collect();
        for key in leaving {
            if let Some(task) = self.tasks.get_mut(&key)
                && let Phase::Leaving { exit, .. } = &task.phase
            {
                task.phase = Phase::Ended(exit.clone());
            }
            self.tell_end(key);
        }
    }

    /// Told at once, and with each inventory until the last task of the attempt is forgotten.
    fn hook_failed(&mut self, attempt: (JobId, Epoch), hook: Hook, reason: &str) {
        let Some(key) = self.of_attempt(attempt).map(|(key, _)| *key).next_back() else {
            return;
        };
        self.attempts.failed.insert(key, (hook, reason.to_owned()));
        self.events.push(TaskEvent::HookFailed {
            key,
            hook,
            reason: reason.to_owned(),
        });
    }

    pub(crate) fn failed_hooks(&self) -> impl Iterator<Item = TaskEvent> {
        self.attempts
            .failed
            .iter()
            .map(|(key, (hook, reason))| TaskEvent::HookFailed {
                key: *key,
                hook: *hook,
                reason: reason.clone(),
            })
    }

    /// After the keeper said what it has: running attempts have entered, those that are over may still owe their epilog.
    pub(crate) fn enter_adopted(&mut self, effects: &mut Vec<Effect>) {
        if !self.config.hooks.epilog && !self.config.hooks.prolog {
            return;
        }
        let attempts: BTreeSet<(JobId, Epoch)> = self
            .tasks
            .iter()
            .filter(|(_, task)| matches!(task.phase, Phase::Running { .. } | Phase::Ended(_)))
            .map(|(key, _)| (key.job, key.epoch))
            .filter(|attempt| !self.attempts.stages.contains_key(attempt))
            .collect();
        for attempt in attempts {
            self.attempts.stages.insert(attempt, Stage::Entered);
            let last = self.of_attempt(attempt).map(|(key, _)| *key).next_back();
            let ended = last.and_then(|key| match &self.tasks.get(&key)?.phase {
                Phase::Ended(exit) => Some((key, exit.at_ms)),
                _ => None,
            });
            if let Some((key, at_ms)) = ended {
                self.leave(key, at_ms, effects);
            }
        }
    }

    fn of_attempt(
        &self,
        (job, epoch): (JobId, Epoch),
    ) -> impl DoubleEndedIterator<Item = (&TaskKey, &Task)> {
        let rank = |rank| TaskKey {
            job,
            epoch,
            rank: berth_types::Rank(rank),
        };
        self.tasks.range(rank(0)..=rank(u32::MAX))
    }

    fn all_over(&self, attempt: (JobId, Epoch)) -> bool {
        self.of_attempt(attempt)
            .all(|(_, task)| matches!(task.phase, Phase::Leaving { .. } | Phase::Ended(_)))
    }

    fn hook_run(&self, hook: Hook, attempt: (JobId, Epoch)) -> HookRun {
        let memos = || self.of_attempt(attempt).map(|(_, task)| &task.memo);
        let gpus: BTreeSet<u16> = memos().flat_map(|memo| &memo.gpus).copied().collect();
        let said = |of: fn(&TaskMemo) -> &String| {
            let named = memos().map(of).find(|text| !text.is_empty());
            named.cloned().unwrap_or_default()
        };
        let nodes = self
            .of_attempt(attempt)
            .find_map(|(_, task)| match &task.phase {
                Phase::Waiting(launch) => {
                    Some(hostlist::fold(launch.node_names.iter().map(String::as_str)))
                }
                _ => None,
            });
        let variables = memos()
            .map(|memo| &memo.hook_variables)
            .find(|all| !all.is_empty());
        HookRun {
            variables: variables.cloned().unwrap_or_default(),
            nodes,
            hook,
            job: attempt.0,
            epoch: attempt.1,
            job_name: said(|memo| &memo.job_name),
            user: said(|memo| &memo.user),
            gpus: gpus.into_iter().collect(),
        }
    }

    pub(crate) fn on_isolation(&mut self, isolation: Isolation) {
        self.change_host(|host| host.isolation = isolation);
    }

    pub(crate) fn on_fitness(&mut self, judge: Judge, result: Result<(), String>) {
        match result {
            Ok(()) => drop(self.unfit.remove(&judge)),
            Err(why) => drop(self.unfit.insert(judge, why)),
        }
        // Masters know a shutdown by its words alone.
        let whys: Vec<&str> = match self.unfit.get(&Judge::Shutdown) {
            Some(why) => vec![why],
            None => self.unfit.values().map(String::as_str).collect(),
        };
        let unfit = (!whys.is_empty()).then(|| {
            let mut why = whys.join("; ");
            berth_types::host::shorten(&mut why, MAX_HOST_TEXT_BYTES);
            why
        });
        let is_shutting_down = self.unfit.contains_key(&Judge::Shutdown);
        self.change_host(|host| {
            (host.unfit, host.is_shutting_down) = (unfit, is_shutting_down);
            host.is_checking &= judge != Judge::HealthCheck;
        });
    }

    pub(crate) fn change_host(&mut self, change: impl FnOnce(&mut HostReport)) {
        let mut report = self.host.clone().unwrap_or_else(|| HostReport {
            is_checking: self.config.has_health_check,
            can_reboot: self.config.can_reboot,
            ..HostReport::default()
        });
        change(&mut report);
        if self.host.as_ref() != Some(&report) {
            self.host = Some(report.clone());
            self.events.push(TaskEvent::Host(report));
        }
    }
}

//! Steps begin and end within an attempt, and signals are sent to them.

use std::sync::Arc;

use berth_types::job_rules::{GUARANTEES_SINCE, RELEASE_0_3};
use berth_types::slurm_job::SCRIPT_STEP;
use berth_types::{
    Attempt, AttemptEnd, AttemptPhase, Delivery, Epoch, Fault, HeldFor, JobId, MILLI, Rank,
    Recipients, StepExit, StepRecord, TaskExit,
};

use crate::apply::transition::short;
use crate::apply::{Rejection, transition::Transition};
use crate::{BatchProgress, SIGNAL_LASTS_MS};

/// Signals that a job keeps for nodes that have not heard them.
const MAX_SIGNALS: usize = 16;
const MAX_KEY_BYTES: usize = 32;

const KILL: u8 = 9;

impl Transition<'_> {
    pub(in crate::apply) fn batch_mut(&mut self, id: JobId) -> Option<&mut BatchProgress> {
        Some(self.state.job_mut(id)?.batch.get_or_insert_default())
    }

    /// The attempt of a job that is not being stopped.
    fn live_attempt(&self, id: JobId) -> Result<&Attempt, Rejection> {
        let attempt = self.known_job(id)?.attempt.as_deref();
        let live = attempt.filter(|own| !matches!(own.phase, AttemptPhase::Stopping(_)));
        live.ok_or(Rejection::NotRunning(id))
    }

    /// Repeating it changes nothing.
    pub(super) fn begin_step(&mut self, id: JobId, step: &StepRecord) -> Result<(), Rejection> {
        if self.known_job(id)?.steps().any(|own| own.key == step.key) {
            return Ok(());
        }
        let known = self.known_job(id)?;
        // Nodes do not report the group of an orphan's task.
        if known.spec.groups.len() > 1 {
            self.refuse_orphan(id)?;
        }
        let orphan = self.state.orphan_attempt(known);
        let attempt = match &orphan {
            Some(orphan) if orphan.phase == AttemptPhase::Running => orphan,
            _ => self.live_attempt(id)?,
        };
        if attempt.epoch != step.epoch {
            let epoch = step.epoch;
            return Err(Rejection::StaleEpoch { job: id, epoch });
        }
        let workers = attempt.tasks.len();
        let are_known = step.workers.len() <= workers
            && step.workers.iter().all(|rank| (*rank as usize) < workers);
        if !are_known || !(1..=MAX_KEY_BYTES).contains(&step.key.len()) {
            let hint = format!("ranks below {workers}, and a key of 1 to {MAX_KEY_BYTES} bytes");
            return Err(Rejection::BadSpec(vec![Fault::new(
                "step",
                "has wrong workers or no key",
                hint,
            )]));
        }
        let started_ms = self.now();
        // Older masters would drop them.
        let (time_limit_ms, mem_bytes) = match self.state.keeps_requests() {
            true => (step.time_limit_ms, step.mem_bytes),
            false => (0, 0),
        };
        if let Some(own) = self.batch_mut(id) {
            let number = own.next_step;
            own.next_step = number.saturating_add(1).min(SCRIPT_STEP - 1);
            own.add_step(StepRecord {
                number,
                name: short(&step.name),
                started_ms,
                ended_ms: None,
                exit: None,
                time_limit_ms,
                mem_bytes,
                ..step.clone()
            });
            let (name, tasks) = (short(&step.name), step.tasks);
            let plural = if tasks == 1 { "" } else { "s" };
            self.step_event(
                id,
                &format!("step {number} runs `{name}` as {tasks} task{plural}"),
            );
        }
        Ok(())
    }

    fn step_event(&mut self, id: JobId, text: &str) {
        if self.state.cluster_version >= GUARANTEES_SINCE {
            self.job_event("job.step", id, text);
        }
    }

    /// The first word counts.
    pub(super) fn end_step(
        &mut self,
        id: JobId,
        key: &str,
        exit: StepExit,
    ) -> Result<(), Rejection> {
        let known = self.known_job(id)?;
        let is_all = known.spec.is_held_for(HeldFor::Step);
        let is_it =
            |own: &StepRecord| own.key == key && own.exit.is_none() && own.number != SCRIPT_STEP;
        let found = known.steps().enumerate().find(|(_, own)| is_it(own));
        let Some((at, epoch, number)) = found.map(|(at, own)| (at, own.epoch, own.number)) else {
            return Ok(());
        };
        self.close_step(id, at, exit);
        self.step_event(id, &format!("step {number} {}", exit.text()));
        if is_all && number == 0 {
            self.end_attempt_with(id, epoch, exit);
        }
        Ok(())
    }

    /// No program survives that signal, and the caller who would tell its end may be killed with it.
    fn kill_step(&mut self, id: JobId, epoch: Epoch, number: u32) {
        let job = self
            .state
            .job(id)
            .filter(|_| self.state.cluster_version >= RELEASE_0_3);
        let step = job.and_then(|job| {
            job.steps()
                .find(|own| (own.epoch, own.number) == (epoch, number))
        });
        if let Some(key) = step.map(|own| own.key.clone()) {
            let exit = StepExit {
                signal: KILL.into(),
                ..StepExit::default()
            };
            // The job is there.
            let _ = self.end_step(id, &key, exit);
        }
    }

    fn close_step(&mut self, id: JobId, at: usize, exit: StepExit) {
        let now = self.now();
        if let Some(step) = self.batch_mut(id).and_then(|own| own.steps.get_mut(at)) {
            let step = Arc::make_mut(step);
            step.ended_ms.get_or_insert(now);
            step.exit = Some(exit);
        }
    }

    /// Whoever the nodes are held for is done.
    pub(super) fn finish_held(
        &mut self,
        id: JobId,
        epoch: Epoch,
        exit: StepExit,
    ) -> Result<(), Rejection> {
        let spec = &self.known_job(id)?.spec;
        if !(spec.is_lost() || spec.is_held_for(HeldFor::Caller) || spec.is_held_for(HeldFor::Step))
        {
            let fault = Fault::new(
                "finish",
                "the job ends with its own command",
                "cancel it instead",
            );
            return Err(Rejection::BadSpec(vec![fault]));
        }
        self.end_attempt_with(id, epoch, exit);
        Ok(())
    }

    fn end_attempt_with(&mut self, id: JobId, epoch: Epoch, exit: StepExit) {
        let end = match exit.shell_code() {
            0 => AttemptEnd::Completed,
            code => AttemptEnd::Failed {
                rank: Rank(0),
                code,
                reason: String::new(),
            },
        };
        if self.live_attempt(id).is_ok_and(|own| own.epoch == epoch) {
            self.stop(id, end);
            self.review(id);
        } else if self.state.job(id).is_some_and(|job| job.epoch == epoch) {
            self.stop_orphan(id, end);
        }
    }

    /// An attempt was placed. Its script counts as a step.
    pub(in crate::apply) fn begin_script(&mut self, id: JobId) {
        let job = self
            .state
            .job(id)
            .filter(|job| job.spec.is_held_for(HeldFor::Script));
        let Some((job, group)) = job.and_then(|job| Some((job, job.spec.groups.first()?))) else {
            return;
        };
        let step = StepRecord {
            number: SCRIPT_STEP,
            epoch: job.epoch,
            name: "batch".to_owned(),
            workers: vec![0],
            tasks: 1,
            cpus: group.resources.millicpu.div_ceil(MILLI),
            gpus: group.resources.devices(),
            started_ms: self.now(),
            ..StepRecord::default()
        };
        if let Some(own) = self.batch_mut(id) {
            own.add_step(step);
        }
    }

    /// The first task of an attempt has ended.
    pub(in crate::apply) fn end_script(&mut self, id: JobId, told: &TaskExit) {
        let Some(job) = self.state.job(id).filter(|_| !told.node_fault) else {
            return;
        };
        let is_it = |own: &StepRecord| own.number == SCRIPT_STEP && own.epoch == job.epoch;
        let Some(at) = job.steps().position(is_it) else {
            return;
        };
        // Nodes tell a signal as shells do, and say a word on it.
        let code = u32::try_from(told.code).unwrap_or(1);
        let signal = code
            .checked_sub(128)
            .filter(|number| (1..=64).contains(number) && told.reason.contains("signal"));
        let exit = StepExit {
            code: if signal.is_some() { 0 } else { code },
            signal: signal.unwrap_or(0),
            usage: told.usage,
            timed_out: false,
        };
        self.close_step(id, at, exit);
    }

    /// For an array or a service, to each element or replica that runs.
    pub(super) fn signal_job(
        &mut self,
        id: JobId,
        signal: u8,
        to: Recipients,
    ) -> Result<(), Rejection> {
        let mut all = self.state.with_children(self.known_job(id)?);
        all.retain(|job| self.state.active.contains(job));
        if all.is_empty() {
            return Err(Rejection::NotRunning(id));
        }
        let now = self.now();
        for job in all {
            let Some(attempt) = self.state.job(job).and_then(|own| own.attempt.as_ref()) else {
                continue;
            };
            let epoch = attempt.epoch;
            self.touched
                .extend(attempt.tasks.iter().map(|task| task.placement.node));
            if let Some(own) = self.batch_mut(job) {
                let serial = own
                    .signals
                    .last()
                    .map_or(0, |(last, _)| last.serial)
                    .saturating_add(1);
                own.signals
                    .retain(|(_, at_ms)| now < at_ms.saturating_add(SIGNAL_LASTS_MS));
                own.signals
                    .drain(..own.signals.len().saturating_sub(MAX_SIGNALS - 1));
                own.signals.push((
                    Delivery {
                        job,
                        epoch,
                        serial,
                        signal,
                        to,
                    },
                    now,
                ));
            }
            if let (KILL, Recipients::Step(number)) = (signal, to) {
                self.kill_step(job, epoch, number);
            }
        }
        self.job_event("job.signalled", id, &format!("is sent signal {signal}"));
        Ok(())
    }
}

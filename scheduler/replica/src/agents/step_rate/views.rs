//! What users see of a job's ranks.

use std::collections::BTreeMap;

use berth_api::views::{RankProgress, StepBreakdown};
use berth_state::Job;
use berth_types::{AttemptPhase, PROGRESS_VARIABLE};

use super::ranks::RankProcess;
use super::{AttemptMonitor, is_training_kind, lockstep_tasks};
use crate::launch::has_default_hooks;
use crate::leader::Leader;

/// Launchers renumber their workers now and then, but separate trainings claim each other's ranks all the time.
const MAX_RENUMBERINGS: u32 = 20;

impl Leader<'_> {
    fn current_monitor(&self, job: &Job) -> Option<&AttemptMonitor> {
        let monitor = self.agents.step_rates.attempts.get(&job.id)?;
        (monitor.epoch == job.attempt.as_ref()?.epoch).then_some(monitor)
    }

    /// The processes of a job's current attempt that have reported.
    pub(crate) fn rank_step_rates(&self, job: &Job) -> Vec<RankProgress> {
        let Some(monitor) = self.current_monitor(job) else {
            return Vec::new();
        };
        let places = monitor
            .ranks
            .places(self.state, &self.agents.telemetry, job);
        let slowdowns = monitor.stragglers.slowdowns();
        let causes =
            BTreeMap::from_iter(slowdowns.filter_map(|slow| Some((slow.rank?, slow.cause))));
        // Hooks count from the start of their process, and the job from that of its training.
        let counted = |process: &RankProcess| process.hooks.as_ref().map_or(0, |hooks| hooks.step);
        let furthest = monitor
            .ranks
            .iter()
            .map(|(_, process)| counted(process))
            .max()
            .unwrap_or(0);
        let job_step = monitor.hangs.detector.step();
        let view = |(rank, process): (u32, &RankProcess)| {
            let index = rank as usize;
            let recent = monitor.stragglers.recent_steps(index);
            let timed_us =
                recent.map(|recent| (recent.compute + recent.input + recent.wait) as u64);
            RankProgress {
                rank,
                step: match process.progress {
                    Some(progress) => progress.step,
                    None => job_step.saturating_sub(furthest - counted(process)),
                },
                step_us: process
                    .progress
                    .and_then(|progress| progress.step_us)
                    .or(timed_us),
                straggler_reason: causes
                    .get(&index)
                    .map_or_else(String::new, ToString::to_string),
                task: Some(process.task.0),
                node: places.node_name(index).unwrap_or_default().to_owned(),
                gpu: places.gpu(index).map(u32::from),
                breakdown: recent.map(|recent| StepBreakdown {
                    compute_us: recent.compute as u64,
                    input_us: recent.input as u64,
                    wait_us: recent.wait as u64,
                }),
            }
        };
        monitor.ranks.iter().map(view).collect()
    }

    pub(crate) fn disabled_hooks(&self, job: &Job) -> Vec<String> {
        self.agents.step_rates.disabled_hooks.of(job)
    }

    /// Why no straggler can be found in a running job that may have one; otherwise empty.
    pub(crate) fn unobserved_reason(&self, job: &Job) -> String {
        let is_running = job
            .attempt
            .as_ref()
            .is_some_and(|attempt| attempt.phase == AttemptPhase::Running);
        if !is_running || !is_training_kind(job) {
            return String::new();
        }
        let monitor = self.current_monitor(job);
        let mut processes = monitor.into_iter().flat_map(|monitor| monitor.ranks.iter());
        let mut hooks = processes
            .clone()
            .filter_map(|(_, process)| process.hooks.as_ref());
        if let Some(failed) = hooks.clone().find(|hooks| !hooks.failure.is_empty()) {
            return format!(
                "the hooks of rank {} have switched themselves off: {}",
                failed.rank, failed.failure
            );
        }
        let size: usize = lockstep_tasks(job)
            .map(|task| task.placement.gpus.len().max(1))
            .sum();
        let is_timed = |rank: u32| {
            monitor.is_some_and(|one| one.stragglers.recent_steps(rank as usize).is_some())
        };
        let reason = if monitor.is_some_and(|monitor| monitor.ranks.renumberings > MAX_RENUMBERINGS)
        {
            "its workers use the same ranks, so they are separate trainings"
        } else if size < 2 || processes.clone().any(|(rank, _)| is_timed(rank)) {
            ""
        } else if hooks.clone().any(|hooks| hooks.step > 1) {
            "its processes are in no process group of torch.distributed, or pause in every step"
        } else if hooks.next().is_some() {
            "it has not made a training step yet"
        } else if processes.next().is_some() {
            "it reports steps but not their times; use `task.spending`, or PyTorch with Berth's hooks"
        } else if job
            .spec
            .env
            .get("BERTH_HOOKS")
            .is_some_and(|value| value == "off")
        {
            "env.BERTH_HOOKS is off"
        } else if job.spec.checkpoint.watch.is_some()
            || job
                .spec
                .env
                .get(PROGRESS_VARIABLE)
                .is_some_and(|value| value == "auto")
            || job
                .spec
                .groups
                .iter()
                .any(|group| has_default_hooks(self.state, job, group))
        {
            "no PyTorch process with Berth's hooks has reported yet"
        } else {
            "it does not report its steps; for PyTorch, use a launcher or set BERTH_PROGRESS=auto"
        };
        reason.to_owned()
    }
}

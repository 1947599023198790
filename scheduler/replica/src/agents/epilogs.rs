//! Tracks attempts whose epilogs are running. A node reports the end of its last task only after the epilog, so the log
//! still shows them as running.

use berth_agent_protocol::EpilogAck;
use berth_state::Job;
use berth_types::slurm_job::SCRIPT_STEP;
use berth_types::{AttemptEnd, AttemptPhase, NodeId, StepExit, TaskKey, TaskPhase, TaskRecord};
use imbl::OrdSet;

use crate::leader::Leader;

impl Leader<'_> {
    /// Records that a node has begun an attempt's epilog, and replies with how the attempt has ended.
    pub(super) fn on_completing(&mut self, id: u64, key: TaskKey) {
        let Some(session) = self.agents.sessions.get_mut(&id) else {
            return;
        };
        // An unknown or outdated attempt is acknowledged too, but without an exit.
        let mut completion = EpilogAck {
            job: key.job,
            epoch: key.epoch,
            ..EpilogAck::default()
        };
        if let Some(job) = self.state.job(key.job)
            && let Some(node) = session.node
            && job.epoch == key.epoch
            && self.state.tasks_on(job, node).next().is_some()
        {
            self.agents.epilogs.entry(key.job).or_default().insert(node);
            let steps = job
                .steps()
                .filter(|step| step.epoch == key.epoch && step.number != SCRIPT_STEP);
            completion.worst_step = steps
                .filter_map(|step| step.exit)
                .max_by_key(|exit| exit.shell_code());
            completion.exit = exit_of(job);
        }
        session.outbox.completions.push(completion);
        session.reply_due = true;
        self.agents.dirty_sessions.insert(id);
    }
}

/// The exit of an attempt that has ended by itself.
fn exit_of(job: &Job) -> Option<StepExit> {
    let code = match &job.attempt.as_ref()?.phase {
        AttemptPhase::Stopping(AttemptEnd::Completed) => 0,
        AttemptPhase::Stopping(AttemptEnd::Failed { code, .. }) => *code,
        _ => return None,
    };
    // Only a step's record distinguishes a signal from an exit code.
    let recorded = job
        .steps()
        .filter(|step| step.epoch == job.epoch)
        .filter_map(|step| step.exit)
        .find(|exit| exit.shell_code() == code);
    Some(recorded.unwrap_or_else(|| StepExit::from_code(code.unsigned_abs())))
}

/// True if a job's work is over although the log still shows it as running, given the nodes that have begun its
/// epilog.
pub(super) fn is_completing(job: &Job, nodes: &OrdSet<NodeId>) -> bool {
    let Some(attempt) = &job.attempt else {
        return false;
    };
    if matches!(attempt.phase, AttemptPhase::Stopping(_)) {
        return false;
    }
    let is_done = |task: &TaskRecord| {
        matches!(task.phase, TaskPhase::Ended { .. }) || nodes.contains(&task.placement.node)
    };
    if job.spec.tasks.allocation {
        // An allocation's other tasks only wait for steps.
        attempt.tasks.first().is_none_or(is_done)
    } else {
        attempt.tasks.iter().all(is_done)
    }
}

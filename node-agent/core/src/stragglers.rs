//! What the leader is told of the host for the pace of tasks, and what it wants of slow and hanging ones.

use berth_agent_protocol::TaskEvent;
use berth_types::{HostLoad, Shares, TaskKey};

use crate::core::{AgentCore, job_range};
use crate::effect::{Effect, TaskMessage};
use crate::task::Phase;

/// A change by so many thousandths is worth a report.
const WORTH_TELLING: u16 = 50;

impl AgentCore {
    /// The host was looked at.
    pub(crate) fn on_host_load(&mut self, load: HostLoad) {
        let told = self.host_load.unwrap_or_default();
        let pairs = [
            (load.steal, told.steal),
            (load.cpu, told.cpu),
            (load.memory, told.memory),
            (load.io, told.io),
        ];
        if pairs
            .iter()
            .any(|(now, told)| now.abs_diff(*told) >= WORTH_TELLING)
        {
            self.host_load = Some(load);
            self.events.push(TaskEvent::HostLoad(load));
        }
    }

    /// The ranks of an attempt get new parts of each batch.
    pub(crate) fn on_shares(&self, shares: &Shares, effects: &mut Vec<Effect>) {
        let tasks = self.tasks.range(job_range(shares.job));
        let ranks = tasks.filter(|(key, task)| key.epoch == shares.epoch && task.may_live());
        effects.extend(ranks.map(|(key, _)| Effect::TellTask {
            key: *key,
            message: TaskMessage::Shares {
                from_step: shares.from_step,
                parts: shares.parts.clone(),
            },
        }));
    }

    /// The leader wants to see where a task is.
    pub(crate) fn on_show_stacks(&mut self, key: TaskKey, effects: &mut Vec<Effect>) {
        if let Some(Phase::Running { pid, .. }) = self.tasks.get(&key).map(|task| &task.phase) {
            effects.push(Effect::ShowStacks { key, pid: *pid });
        }
    }
}

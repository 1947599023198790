//! Support for slow and hung tasks: host load reports, batch rebalancing and stack dumps.

use berth_agent_protocol::TaskEvent;
use berth_types::{BatchShares, HostLoad, TaskKey};

use crate::core::{AgentCore, job_range};
use crate::effect::{AgentEffect, TaskMessage};
use crate::task::LocalPhase;

/// Smallest change in host load that is reported, in thousandths.
const MIN_LOAD_CHANGE: u16 = 50;

impl AgentCore {
    pub(crate) fn on_host_load(&mut self, load: HostLoad) {
        let reported = self.host_load.unwrap_or_default();
        let pairs = [
            (load.steal, reported.steal),
            (load.cpu, reported.cpu),
            (load.memory, reported.memory),
            (load.io, reported.io),
        ];
        if pairs
            .iter()
            .any(|(current, reported)| current.abs_diff(*reported) >= MIN_LOAD_CHANGE)
        {
            self.host_load = Some(load);
            self.events.push(TaskEvent::HostLoad(load));
        }
    }

    /// Sends the ranks of an attempt their new shares of each batch.
    pub(crate) fn on_shares(&self, shares: &BatchShares, effects: &mut Vec<AgentEffect>) {
        let tasks = self.tasks.range(job_range(shares.job));
        let ranks = tasks.filter(|(key, task)| key.epoch == shares.epoch && task.may_be_alive());
        effects.extend(ranks.map(|(key, _)| AgentEffect::SendToTask {
            key: *key,
            message: TaskMessage::Shares {
                from_step: shares.from_step,
                parts: shares.parts.clone(),
            },
        }));
    }

    pub(crate) fn on_show_stacks(&mut self, key: TaskKey, effects: &mut Vec<AgentEffect>) {
        if let Some(LocalPhase::Running { pid, .. }) = self.tasks.get(&key).map(|task| &task.phase)
        {
            effects.push(AgentEffect::ShowStacks { key, pid: *pid });
        }
    }
}

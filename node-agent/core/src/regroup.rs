//! Tasks that regroup: the leader hears how far each is, and each hears its place in the newest generation.

use std::sync::Arc;

use berth_agent_protocol::{Imports, TaskEvent};
use berth_types::{GenerationOrder, Membership, TaskKey};

use crate::core::{AgentCore, job_range};
use crate::effect::{Effect, TaskMessage};

/// What stands between a task and the leader until it changes.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Standing {
    membership: Option<Membership>,
    imports: Option<Arc<Imports>>,
    pub(crate) generation: Option<Arc<GenerationOrder>>,
}

impl AgentCore {
    pub(crate) fn on_membership(&mut self, key: TaskKey, said: Membership) {
        self.on_word(key, TaskEvent::Membership(key, said), |own| {
            own.membership = Some(said)
        });
    }

    pub(crate) fn on_imports(&mut self, key: TaskKey, said: Arc<Imports>) {
        self.on_word(key, TaskEvent::Imports(key, Arc::clone(&said)), |own| {
            own.imports = Some(said)
        });
    }

    fn on_word(&mut self, key: TaskKey, event: TaskEvent, keep: impl FnOnce(&mut Standing)) {
        if let Some(task) = self.tasks.get_mut(&key).filter(|task| task.may_live()) {
            keep(task.standing.get_or_insert_default());
            if self.leader_knows_resizing() {
                self.events.push(event);
            }
        }
    }

    /// An older one would refuse the whole report.
    pub(crate) fn leader_knows_resizing(&self) -> bool {
        self.session.is_some() && self.resizing_session == self.session
    }

    /// All that only such a leader is told.
    pub(crate) fn resizing_events(&self) -> Vec<TaskEvent> {
        let mut events = Vec::new();
        if !self.leader_knows_resizing() {
            return events;
        }
        for (key, task) in &self.tasks {
            if let Some(own) = &task.standing {
                events.extend(own.membership.map(|said| TaskEvent::Membership(*key, said)));
                events.extend(
                    own.imports
                        .clone()
                        .map(|said| TaskEvent::Imports(*key, said)),
                );
            }
        }
        events.push(self.standbys.event());
        events
    }

    pub(crate) fn on_generation(&mut self, order: GenerationOrder, effects: &mut Vec<Effect>) {
        let order = Arc::new(order);
        for (key, task) in self.tasks.range_mut(job_range(order.job)) {
            if key.epoch == order.epoch && task.may_live() {
                task.standing.get_or_insert_default().generation = Some(Arc::clone(&order));
                effects.push(tell(*key, &order));
            }
        }
    }
}

pub(crate) fn tell(key: TaskKey, order: &Arc<GenerationOrder>) -> Effect {
    let rank = order.members.iter().position(|member| *member == key.rank);
    let message = TaskMessage::Generation {
        rank,
        order: Arc::clone(order),
    };
    Effect::TellTask { key, message }
}

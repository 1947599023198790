//! Tracks the builds of environments, and tells each leader about them.

use std::collections::BTreeSet;

use berth_agent_protocol::{BuildOrder, BuildReport, Directive, TaskEvent};
use berth_types::builds::{BUILD_EPOCH, BuildResult};
use berth_types::{EnvironmentId, TaskKey};

use crate::core::AgentCore;
use crate::effect::AgentEffect;
use crate::standby::is_standby;

/// True for the key under which the keeper holds a build.
pub fn is_build(key: TaskKey) -> bool {
    key.epoch == BUILD_EPOCH && !is_standby(key)
}

#[derive(Clone, Debug, PartialEq)]
pub enum BuildEffect {
    /// Answered by [`BuildInput::Ended`].
    Start(Box<BuildOrder>),
    /// Stop the build, and delete what it has made.
    Cancel(EnvironmentId),
}

#[derive(Clone, Debug, PartialEq)]
pub enum BuildInput {
    /// All environments in the store. Comes before the first session, and before the end of a build that adds one.
    Cached(Vec<EnvironmentId>),
    Ended(BuildResult),
}

#[derive(Clone, Debug, Default)]
pub(crate) struct BuildTracker {
    /// The latest session whose leader knows builds.
    session: Option<u64>,
    cached: BTreeSet<EnvironmentId>,
    running: BTreeSet<EnvironmentId>,
}

impl AgentCore {
    pub(crate) fn apply_build_orders(
        &mut self,
        session: u64,
        directive: &mut Directive,
        effects: &mut Vec<AgentEffect>,
    ) {
        for id in &directive.cancel_builds {
            if self.builds.running.remove(id) {
                effects.push(AgentEffect::Build(BuildEffect::Cancel(*id)));
            }
        }
        for order in directive.builds.drain(..) {
            if self.builds.running.insert(order.environment) {
                effects.push(AgentEffect::Build(BuildEffect::Start(Box::new(order))));
            }
        }
        if directive.knows_builds && self.builds.session != Some(session) {
            self.builds.session = Some(session);
            self.report_builds(None);
        }
    }

    pub(crate) fn on_build_input(&mut self, input: BuildInput) {
        match input {
            BuildInput::Cached(cached) => {
                let cached = BTreeSet::from_iter(cached);
                if cached != self.builds.cached {
                    self.builds.cached = cached;
                    self.report_builds(None);
                }
            }
            BuildInput::Ended(result) => {
                if self.builds.running.remove(&result.environment) {
                    self.report_builds(Some(result));
                }
            }
        }
    }

    /// A result that no leader gets is dropped, since the next one repeats the order.
    fn report_builds(&mut self, ended: Option<BuildResult>) {
        if self.session.is_some() && self.builds.session == self.session {
            self.events.push(TaskEvent::Builds(Box::new(BuildReport {
                cached: self.builds.cached.iter().copied().collect(),
                running: self.builds.running.iter().copied().collect(),
                ended,
            })));
        }
    }
}

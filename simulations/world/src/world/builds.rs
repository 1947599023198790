//! Jobs with a `setup`, whose builds take time, fail, and end with their agents.

use std::sync::Arc;

use berth_agent_core::{AgentInput, BuildEffect, BuildInput};
use berth_agent_protocol::BuildOrder;
use berth_types::builds::{BuildFailure, BuildRecipe, BuildResult, DEFAULT_TIMEOUT_MS};
use berth_types::{NodeSpec, TaskKey};

use super::ChaosSim;
use crate::checkers::CheckResult;
use crate::machine::AgentInstance;
use crate::report::ChaosViolation;
use crate::workload::ChaosWorkload;

/// Equal for all builds, so that a machine's lists of environments arrive in order.
const BUILD_MS: u64 = 400;
const FAILS_PER_MILLE: u32 = 150;

/// For a seventh of the seeds, gives every other job one of three environments. The first is resolved by one node.
pub(super) fn add_setups(workload: &mut ChaosWorkload, nodes: &mut [NodeSpec], seed: u64) {
    if seed % 7 != 5 {
        return;
    }
    for node in nodes {
        node.admission.capabilities.files = true;
        node.admission.capabilities.builds = true;
    }
    let files = ["requirements.txt", "a/uv.lock", "b/uv.lock"]
        .into_iter()
        .cycle();
    for (job, file) in workload.jobs.iter_mut().step_by(2).zip(files) {
        let spec = Arc::make_mut(&mut job.spec);
        if !spec.start_now {
            Arc::make_mut(spec.setup.get_or_insert_default()).build = Some(BuildRecipe {
                file: file.to_owned(),
                timeout_ms: DEFAULT_TIMEOUT_MS,
                ..BuildRecipe::default()
            });
        }
    }
}

impl ChaosSim<'_> {
    /// A cancellation always comes too late to stop the build.
    pub(super) fn on_build_effect(&mut self, agent: AgentInstance, effect: BuildEffect) {
        if let BuildEffect::Start(order) = effect {
            self.start_build(agent, *order);
        }
    }

    fn start_build(&mut self, agent: AgentInstance, order: BuildOrder) {
        let done_ms = self.now() + BUILD_MS;
        let machine = &mut self.machines[agent.machine];
        let mut result = BuildResult {
            environment: order.environment,
            resolution: order.resolution.unwrap_or_default(),
            failure: None,
        };
        // One failure for each machine is too few to fail a job.
        if !machine.has_failed_build && self.rng.machine.chance(FAILS_PER_MILLE) {
            machine.has_failed_build = true;
            result.failure = Some(BuildFailure {
                reason: "simulated failure".to_owned(),
                node_fault: true,
            });
        } else {
            machine
                .environments
                .entry(order.environment)
                .or_insert(done_ms);
        }
        let cached = BuildInput::Cached(machine.environments.keys().copied().collect());
        self.schedule_agent_input(agent, BUILD_MS, AgentInput::Build(cached));
        self.schedule_agent_input(
            agent,
            BUILD_MS + 1,
            AgentInput::Build(BuildInput::Ended(result)),
        );
    }

    /// Drops the unfinished builds of a machine's previous agent, and tells the new one about the rest.
    pub(super) fn load_environments(&mut self, machine: usize) {
        let now = self.now();
        let environments = &mut self.machines[machine].environments;
        environments.retain(|_, done_ms| *done_ms <= now);
        let cached = BuildInput::Cached(environments.keys().copied().collect());
        self.step_agent(machine, AgentInput::Build(cached));
    }

    pub(super) fn check_environment(&self, machine: usize, key: TaskKey) -> CheckResult {
        let machine = &self.machines[machine];
        let process = machine.keeper.processes.get(&key);
        let Some(id) = process.and_then(|process| process.launch.environment) else {
            return Ok(());
        };
        ChaosViolation::ensure(
            machine
                .environments
                .get(&id)
                .is_some_and(|done_ms| *done_ms <= self.now()),
            "a task starts only where its environment is built",
            || format!("{key:?} has started without environment {id}"),
        )
    }
}

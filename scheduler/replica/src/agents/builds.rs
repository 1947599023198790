//! Sends the builds of environments that the log has to their nodes, and proposes their results.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use berth_agent_protocol::{BuildOrder, BuildReport, LaunchTask};
use berth_state::{BuildPhase, Command, Job, Node, State};
use berth_template::JobInstance;
use berth_types::builds::{BUILD_EPOCH, BuildUpdate};
use berth_types::{EnvironmentId, InputUpdate, JobEnvironment, NodeId, Rank, TaskKey};

use super::session::NodeSession;
use crate::leader::Leader;

#[derive(Default)]
pub(super) struct SessionBuilds {
    /// The environments in the node's store, once reported.
    cached: Option<BTreeSet<EnvironmentId>>,
    /// The start time of each build that was ordered; `None` if it runs on an earlier session's order.
    ordered: BTreeMap<EnvironmentId, Option<u64>>,
}

/// Adds the builds to start and to cancel to the session's next directive. Returns whether anything was added.
pub(super) fn queue_orders(state: &State, node: &Node, session: &mut NodeSession) -> bool {
    let is_building = |id: &EnvironmentId| node.environments.get(id) == Some(&BuildPhase::Building);
    let ordered = &mut session.builds.ordered;
    let mut added = false;
    for (id, _) in ordered.extract_if(.., |id, _| !is_building(id)) {
        session.outbox.cancel_builds.push(id);
        added = true;
    }
    for id in node.environments.keys().copied().filter(is_building) {
        let since_ms = Some(state.environments[&id].builds[&node.id].since_ms);
        if ordered.insert(id, since_ms) != Some(since_ms) {
            session.outbox.builds.extend(build_order(state, node, id));
            added = true;
        }
    }
    added
}

fn build_order(state: &State, node: &Node, id: EnvironmentId) -> Option<BuildOrder> {
    let record = state.environments.get(&id)?;
    let first_job = record.builds.get(&node.id)?.job;
    let job = state
        .job(first_job)
        .or_else(|| state.job(*record.jobs.get_max()?))?;
    let spec = &job.spec;
    let no_parameters = BTreeMap::new();
    let instance = JobInstance {
        id: job.id,
        element: job.element,
        parameters: job.parameters.as_deref().unwrap_or(&no_parameters),
    };
    let expanded = berth_template::expand_job(spec, instance);
    let full = Arc::unwrap_or_clone(expanded.setup?);
    let setup = JobEnvironment {
        secrets: full.secrets,
        secret_files: full.secret_files,
        image: full.image,
        account: full.account,
        build: full.build,
        ..JobEnvironment::default()
    };
    let launch = LaunchTask {
        key: TaskKey {
            job: first_job,
            epoch: BUILD_EPOCH,
            rank: Rank(0),
        },
        job_name: expanded.name,
        user: spec.user.clone(),
        env: Arc::new(berth_template::build_env(spec, expanded.env)),
        mem_bytes: spec.groups.first()?.resources.mem_bytes,
        world_size: 1,
        local_world_size: 1,
        node_names: [node.name().to_owned()].into(),
        setup: Some(Arc::new(setup)),
        secrets: crate::secrets::for_job(state, spec),
        submitted_ms: job.submitted_ms,
        environment: Some(id),
        ..LaunchTask::default()
    };
    Some(BuildOrder {
        environment: id,
        launch,
        resolution: record.resolution.as_deref().map(str::to_owned),
    })
}

fn command(update: BuildUpdate) -> Command {
    Command::RecordSupply(InputUpdate::Build(update))
}

impl Leader<'_> {
    pub(super) fn on_build_report(&mut self, id: u64, report: BuildReport) {
        let Some(session) = self.agents.sessions.get_mut(&id) else {
            return;
        };
        session.builds.cached = Some(report.cached.into_iter().collect());
        for environment in report.running {
            session.builds.ordered.entry(environment).or_default();
        }
        let Some(node) = session.node else { return };
        self.agents.dirty_nodes.insert(node);
        if let Some(result) = report.ended {
            self.proposals
                .push(command(BuildUpdate::Ended { node, result }), None);
        }
    }

    pub(super) fn record_evicted_environments(&mut self) {
        if self.state.environments.is_empty() {
            return;
        }
        for &node in &self.agents.dirty_nodes {
            let session = self.agents.node_session(node);
            let cached = session.and_then(|session| session.builds.cached.as_ref());
            let (Some(cached), Some(record)) = (cached, self.state.nodes.get(&node)) else {
                continue;
            };
            for &environment in record.environments.keys() {
                if record.has_environment(environment) && !cached.contains(&environment) {
                    self.proposals
                        .push(command(BuildUpdate::Evicted { node, environment }), None);
                }
            }
        }
    }

    /// Nodes that have kept an environment from earlier jobs go first: they answer at once, and may be enough.
    pub(crate) fn propose_builds(&mut self, updates: Vec<BuildUpdate>) {
        let state = self.state;
        let mut is_cached = BTreeMap::new();
        for update in updates {
            if let BuildUpdate::Start { job, .. } = update
                && let Some(record) = state.job(job)
                && let Some(id) = record.spec.environment_id()
                && *is_cached
                    .entry(id)
                    .or_insert_with(|| self.reuse_cached(record, id))
            {
                continue;
            }
            self.proposals.push(command(update), None);
        }
    }

    /// Returns whether any node has a copy that the log does not know yet.
    fn reuse_cached(&mut self, job: &Job, id: EnvironmentId) -> bool {
        let mut nodes: Vec<NodeId> = Vec::new();
        for session in self.agents.sessions.values() {
            if let (Some(node), Some(cached)) = (session.node, &session.builds.cached)
                && cached.contains(&id)
                && self.state.may_start_build(&job.spec, node)
            {
                nodes.push(node);
            }
        }
        for &node in &nodes {
            self.proposals
                .push(command(BuildUpdate::Start { node, job: job.id }), None);
        }
        !nodes.is_empty()
    }
}

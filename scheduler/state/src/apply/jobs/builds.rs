//! Records builds of environments, and fails the jobs whose environment cannot be built. Stale updates change nothing.

use berth_types::builds::{BuildFailure, BuildResult, BuildUpdate, MAX_RESOLUTION_BYTES};
use berth_types::{EnvironmentId, FinalOutcome, JobId, JobSpec, NodeId};

use crate::apply::attempts::tasks::NO_EXIT_CODE;
use crate::apply::transition::{Transition, truncate_reason};
use crate::{BuildLog, BuildPhase, EnvironmentRecord, NodeBuild, State};

/// After this many failures in a row on one node, jobs stop waiting for it.
const MAX_FAILURES: u32 = 3;
const MAX_BUILDS_PER_NODE: usize = 4;
const MAX_BUILDS_PER_NODE_AND_USER: usize = 2;

impl State {
    /// True if the node may begin to build the job's environment now.
    pub fn may_start_build(&self, spec: &JobSpec, node: NodeId) -> bool {
        let (Some(id), Some(node)) = (spec.environment_id(), self.nodes.get(&node)) else {
            return false;
        };
        let (Some(record), Some(recipe)) = (self.environments.get(&id), spec.build_recipe()) else {
            return false;
        };
        let is_resolving = recipe.needs_resolution()
            && record.resolution.is_none()
            && record.has_node_in(BuildPhase::Building);
        let mut users = Vec::new();
        for (other, phase) in node.environments.iter() {
            if *phase == BuildPhase::Building
                && let Some(other) = self.environments.get(other)
                && let Some(job) = other.jobs.get_min().and_then(|job| self.job(*job))
            {
                users.push(job.spec.user.as_str());
            }
        }
        let mut groups = spec.groups.iter();
        node.is_schedulable()
            && groups.any(|group| group.constraints().accepts_host(&*node.spec))
            && matches!(node.environments.get(&id), None | Some(BuildPhase::Missing))
            && !is_resolving
            && users.len() < MAX_BUILDS_PER_NODE
            && users.iter().filter(|user| **user == spec.user).count()
                < MAX_BUILDS_PER_NODE_AND_USER
    }
}

/// True if the nodes that have the environment are large enough for each of the job's groups.
fn fits_ready_nodes(state: &State, record: &EnvironmentRecord, spec: &JobSpec) -> bool {
    spec.groups.iter().all(|group| {
        let mut workers = 0_u64;
        for node in record
            .nodes_in(BuildPhase::Ready)
            .filter_map(|id| state.nodes.get(&id))
        {
            let node = &*node.spec;
            workers =
                workers.saturating_add(group.max_workers_on(node, node.millicpu, node.mem_bytes));
        }
        workers >= u64::from(group.min_workers)
    })
}

impl Transition<'_> {
    pub(super) fn update_build(&mut self, update: &BuildUpdate) {
        match *update {
            BuildUpdate::Start { node, job } => self.start_build(node, job),
            BuildUpdate::Ended { node, ref result } => self.end_build(node, result),
            BuildUpdate::Evicted { node, environment } => self.evict_environment(environment, node),
            BuildUpdate::Reset { node, environment } => {
                if let Some(mut build) = self.build_on(environment, node)
                    && build.phase != BuildPhase::Ready
                {
                    build.phase = BuildPhase::Missing;
                    self.store_build(environment, node, build);
                }
            }
        }
    }

    /// Lets the nodes stop the builds that only this job needs. Called before it leaves the state.
    pub(in crate::apply) fn touch_abandoned_builds(&mut self, id: JobId) {
        if !self.state.environments.is_empty()
            && let Some(job) = self.state.job(id)
            && let Some(record) = self.state.environment_of(job)
            && record.jobs.len() == 1
        {
            self.touched_nodes
                .extend(record.nodes_in(BuildPhase::Building));
        }
    }

    fn build_on(&self, id: EnvironmentId, node: NodeId) -> Option<NodeBuild> {
        self.state.environments.get(&id)?.builds.get(&node).cloned()
    }

    fn store_build(&mut self, id: EnvironmentId, node: NodeId, mut build: NodeBuild) {
        build.since_ms = self.now();
        self.state.set_build(id, node, build);
        self.touched_nodes.insert(node);
    }

    fn start_build(&mut self, node: NodeId, job: JobId) {
        let Some(record) = self.state.job(job) else {
            return;
        };
        let spec = self.state.next_spec(record);
        let Some(id) = spec.environment_id() else {
            return;
        };
        if !self.state.may_start_build(spec, node) {
            return;
        }
        let build = NodeBuild {
            phase: BuildPhase::Building,
            since_ms: 0,
            job,
            failures: self
                .build_on(id, node)
                .map_or(0, |earlier| earlier.failures),
            error: String::new(),
        };
        self.store_build(id, node, build);
        let text = format!("has its environment prepared on {}", self.node_name(node));
        self.job_event("job.setup", job, &text);
    }

    fn evict_environment(&mut self, id: EnvironmentId, node: NodeId) {
        let Some(mut build) = self
            .build_on(id, node)
            .filter(|build| build.phase == BuildPhase::Ready)
        else {
            return;
        };
        build.phase = BuildPhase::Paused;
        build.error = "it has left the node's store".to_owned();
        self.store_build(id, node, build);
        for (job, nomination) in self.state.nominations.clone() {
            if self.state.environments[&id].jobs.contains(&job)
                && nomination.placements.iter().any(|task| task.node == node)
            {
                self.drop_nomination(job);
            }
        }
    }

    fn end_build(&mut self, node: NodeId, result: &BuildResult) {
        let id = result.environment;
        let Some(mut build) = self
            .build_on(id, node)
            .filter(|build| build.phase == BuildPhase::Building)
        else {
            return;
        };
        if let Some(failure) = &result.failure {
            return self.fail_build(id, node, build, failure);
        }
        let record = &mut self.state.environments[&id];
        if record.resolution.is_none() && result.resolution.len() <= MAX_RESOLUTION_BYTES {
            record.resolution = Some(result.resolution.as_str().into());
        }
        if record.resolution.as_deref() != Some(result.resolution.as_str()) {
            let failure = BuildFailure {
                reason: "it has other versions than the first build".to_owned(),
                node_fault: true,
            };
            return self.fail_build(id, node, build, &failure);
        }
        build.phase = BuildPhase::Ready;
        build.failures = 0;
        self.store_build(id, node, build);
    }

    fn fail_build(
        &mut self,
        id: EnvironmentId,
        node: NodeId,
        mut build: NodeBuild,
        failure: &BuildFailure,
    ) {
        build.phase = BuildPhase::Paused;
        build.failures = build.failures.saturating_add(1);
        build.error = truncate_reason(&failure.reason);
        self.store_build(id, node, build.clone());
        let reason = truncate_reason(&format!(
            "its setup failed on {}: {}",
            self.node_name(node),
            build.error
        ));
        self.job_event(
            "job.setup_failed",
            build.job,
            &format!("has a problem: {reason}"),
        );

        // A recipe that has worked once is not to blame.
        let record = self.state.environments[&id].clone();
        let is_bad_recipe = !failure.node_fault && record.resolution.is_none();
        let is_hopeless =
            build.failures >= MAX_FAILURES && !record.has_node_in(BuildPhase::Building);
        if !is_bad_recipe && !is_hopeless {
            return;
        }
        let jobs = record.jobs.iter().filter_map(|job| self.state.job(*job));
        let stuck = jobs
            .filter(|job| job.is_pending() && !fits_ready_nodes(self.state, &record, &job.spec));
        let stuck = Vec::from_iter(stuck.map(|job| job.id));
        let log = BuildLog {
            node,
            job: build.job,
        };
        if !stuck.is_empty() {
            // Later jobs get tries of their own.
            build.failures = 0;
            self.store_build(id, node, build);
        }
        for job in stuck {
            self.fail_without_environment(job, log, &reason);
        }
    }

    fn fail_without_environment(&mut self, id: JobId, log: BuildLog, reason: &str) {
        let Some(job) = self.state.job_mut(id) else {
            return;
        };
        job.failed_build = Some(Box::new(log));
        // The array's later elements would fail in the same way.
        if let Some(element) = job.element
            && let Some(array) = self.state.job_mut(element.array)
            && let (Some(status), Some(spec)) = (&array.array, &array.spec.array)
        {
            let uncreated = (status.next_position..spec.len()).collect();
            array.failed_build = Some(Box::new(log));
            self.skip_elements(element.array, uncreated);
        }
        self.finish_job(
            id,
            FinalOutcome::Failed { code: NO_EXIT_CODE },
            reason.to_owned(),
        );
    }
}

//! Builds a workload simulation from a cluster snapshot and a change.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use berth_policy::duration::declared_ms;
use berth_state::{Job, State, element_spec, query};
use berth_types::job_rules::MAX_DEPENDENCIES;
use berth_types::{
    ArrayElement, AttemptPhase, CalendarPeriod, DependencyKind, JobDependency, JobId, JobSpec,
    MILLI, NodeId, NodeSpec, NodeState, ServiceName, SiteConfig, StartRules, TaskPlacement,
};
use berth_world::workload_sim::{
    JobTruth, RecordedEnd, RecordedRun, ScalingModel, SimCluster, SimOutcome, SimSettings,
    TraceJob, WarmStart, WorkloadTrace,
};

use super::change::ClusterChange;
use super::services::{self, DesiredService};
use super::snapshot::{ClusterBackup, past_work_ms};
use crate::experiment::StopCosts;

/// The assumed run time of a job without any estimate.
const DEFAULT_RUN_MS: u64 = 3_600_000;
/// A job that overruns its prediction is assumed to need this percentage of its past work again.
const OVERRUN_PERCENT: u64 = 10;
const MIN_REMAINING_MS: u64 = 1_000;
/// The slowdown of jobs that the simulation's time limit allows for.
const MAX_SLOWDOWN: u64 = 10;
/// The run time of a service's replica, which never ends.
const ENDLESS_RUN_MS: u64 = u64::MAX;

/// The source of a job's duration estimate.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum DurationSource {
    /// The user's completed jobs with similar names.
    History,
    /// The submitter's expected duration, or else the time limit.
    Submitter,
    /// Completed jobs of any user.
    OtherJobs,
    /// No estimate exists, so one hour is assumed.
    Unknown,
}

impl DurationSource {
    /// The name used in reports.
    pub fn as_str(self) -> &'static str {
        match self {
            DurationSource::History => "history",
            DurationSource::Submitter => "submitter",
            DurationSource::OtherJobs => "others",
            DurationSource::Unknown => "nothing",
        }
    }
}

#[derive(Clone, Debug)]
pub struct ScenarioJob {
    /// `None` for a hypothetical job.
    pub id: Option<JobId>,
    /// Set for array elements.
    pub element: Option<ArrayElement>,
    pub spec: Arc<JobSpec>,
    pub running: bool,
    pub duration_source: DurationSource,
}

/// A simulation that starts from the cluster's current state.
#[derive(Debug)]
pub struct WhatIfScenario {
    pub setting: SimSettings,
    /// The jobs, in trace order.
    pub jobs: Vec<ScenarioJob>,
    /// The trace indices of each service's replicas, which follow all jobs.
    pub replicas: BTreeMap<ServiceName, Range<usize>>,
    /// The time of the snapshot on the simulation's clock.
    pub now_ms: u64,
    /// GPUs of the nodes in service, in thousandths.
    pub milligpu: u64,
}

/// A scenario that has been simulated under a policy.
pub struct ScenarioRun {
    pub scenario: WhatIfScenario,
    pub policy: String,
    pub outcome: SimOutcome,
}

impl WhatIfScenario {
    pub fn new(snapshot: &ClusterBackup, change: &ClusterChange, costs: &StopCosts) -> Self {
        let state = &snapshot.state;
        let nodes = ScenarioNodes::new(state, change);
        let mut builder = ScenarioBuilder::new(snapshot);
        for job in &expand_arrays(state) {
            builder.add_existing(job, &nodes.ids);
        }
        for spec in &change.submitted {
            if spec.service.is_none() {
                builder.add_submitted(spec);
            }
        }
        let now_ms = builder.now_ms();
        // The horizon sums all run times, so it must be computed before the endless replicas are added.
        let until_ms = builder.horizon_ms();
        let mut replicas = BTreeMap::new();
        for (name, service) in services::desired(state, change) {
            replicas.insert(name, builder.add_replicas(&service, &nodes.ids));
        }

        let cluster = SimCluster {
            name: format!("cluster {:016x}", state.cluster_id),
            nodes: nodes.specs,
            queues: state
                .queues
                .iter()
                .map(|(name, queue)| (name.to_string(), queue.quota))
                .collect(),
            site: site_config(snapshot),
            gpu_models: snapshot.speeds.models().clone(),
            ..SimCluster::default()
        };
        let trace = WorkloadTrace {
            name: "what is there".to_owned(),
            jobs: builder.trace,
        };
        let mut setting = SimSettings::new(Arc::new(cluster), Arc::new(trace));
        setting.overheads = costs.overheads();
        setting.scaling = ScalingModel::DataParallel;
        setting.initial_version = state.initial_version;
        setting.until_ms = (!replicas.is_empty()).then_some(until_ms);
        setting.warm_start = Some(WarmStart {
            at_ms: now_ms,
            running: builder.placed,
            drained: nodes.drained,
        });
        Self {
            setting,
            jobs: builder.jobs,
            replicas,
            now_ms,
            milligpu: nodes.milligpu,
        }
    }
}

/// The cluster's nodes after the change, without lost ones.
#[derive(Default)]
struct ScenarioNodes {
    specs: Vec<NodeSpec>,
    /// Maps a node's id in the cluster to its id in the simulation.
    ids: BTreeMap<NodeId, NodeId>,
    drained: Vec<String>,
    /// Excludes drained nodes.
    milligpu: u64,
}

impl ScenarioNodes {
    fn new(state: &State, change: &ClusterChange) -> Self {
        let milligpu = |spec: &NodeSpec| spec.gpus.len() as u64 * u64::from(MILLI);
        let mut nodes = Self::default();
        for node in state.nodes.values().filter(|node| !node.lost) {
            let spec = NodeSpec::clone(&node.spec);
            if node.state() == NodeState::Ready && !change.drained.contains(&spec.name) {
                nodes.milligpu += milligpu(&spec);
            } else {
                nodes.drained.push(spec.name.clone());
            }
            nodes.specs.push(spec);
            // The simulator numbers its nodes from 1, in this order.
            let number = u32::try_from(nodes.specs.len()).unwrap_or(u32::MAX);
            nodes.ids.insert(node.id, NodeId(number));
        }
        for spec in &change.added {
            nodes.milligpu += milligpu(spec);
            nodes.specs.push(spec.clone());
        }
        nodes
    }
}

/// Returns the teams and QOS with their remaining budgets. The simulation has no calendar, so budgets never renew.
fn site_config(snapshot: &ClusterBackup) -> Option<SiteConfig> {
    if !snapshot.state.teams.is_active() {
        return None;
    }
    let mut config = query::site_config(&snapshot.state);
    let views = query::team_views(&snapshot.state, snapshot.now_ms);
    for (team, view) in config.teams.values_mut().zip(views) {
        if let Some(budget) = &mut team.budget {
            budget.gpu_ms = budget.gpu_ms.saturating_sub(view.spent_gpu_ms);
            budget.period = CalendarPeriod::Total;
        }
    }
    Some(config)
}

/// Returns all jobs except services, sorted by id, including array elements that have not been created yet.
fn expand_arrays(state: &State) -> Vec<Arc<Job>> {
    let mut jobs = Vec::with_capacity(state.jobs.len());
    for job in state.jobs.values().filter(|job| job.spec.service.is_none()) {
        let (Some(progress), Some(array)) = (&job.array, &job.spec.array) else {
            jobs.push(Arc::clone(job));
            continue;
        };
        let spec = element_spec(&job.spec);
        let remaining = (progress.next_position..array.len())
            .filter(|position| progress.skipped.position(*position).is_none());
        jobs.extend(remaining.filter_map(|position| {
            let index = array.indices.index_at(position)?;
            let id = job.element_at(position);
            let mut element = Job::new(id, Arc::clone(&spec), job.submitted_ms);
            element.element = Some(ArrayElement {
                array: job.id,
                index,
            });
            Some(Arc::new(element))
        }));
    }
    jobs.sort_by_key(|job| job.id);
    jobs
}

struct ScenarioBuilder<'s> {
    snapshot: &'s ClusterBackup,
    /// The trace index of each job.
    indices: BTreeMap<JobId, usize>,
    /// The trace indices of each array's elements.
    elements: BTreeMap<JobId, Vec<usize>>,
    /// The cluster time at which the simulation's clock starts.
    origin_ms: u64,
    trace: Vec<TraceJob>,
    /// The trace index and placement of each job or replica that is already running.
    placed: Vec<(usize, Vec<TaskPlacement>)>,
    jobs: Vec<ScenarioJob>,
}

impl<'s> ScenarioBuilder<'s> {
    fn new(snapshot: &'s ClusterBackup) -> Self {
        let submitted = snapshot.state.jobs.values().map(|job| job.submitted_ms);
        Self {
            origin_ms: submitted.min().unwrap_or(snapshot.now_ms),
            snapshot,
            indices: BTreeMap::new(),
            elements: BTreeMap::new(),
            trace: Vec::new(),
            placed: Vec::new(),
            jobs: Vec::new(),
        }
    }

    /// The time of the snapshot on the simulation's clock.
    fn now_ms(&self) -> u64 {
        self.snapshot.now_ms.saturating_sub(self.origin_ms)
    }

    /// Translates a job's dependencies, begin time, holds and array concurrency limit into start rules for the
    /// simulation.
    fn start_rules(&self, job: &Job) -> StartRules {
        let state = &self.snapshot.state;
        let array = job
            .element
            .and_then(|element| state.jobs.get(&element.array));
        // An element that has not been created yet follows the rules of its array.
        let rule_source: &Job = match array {
            Some(array) if !state.jobs.contains_key(&job.id) => array,
            _ => job,
        };
        let mut after = self.translate_dependencies(rule_source);

        // 0 means that any number of elements may run at once.
        let limit = array
            .and_then(|array| array.array.as_ref())
            .map_or(0, |progress| progress.limit);
        // Model the limit as dependencies: with a limit of two, the third element waits for the first.
        if limit > 0
            && job.attempt.is_none()
            && let Some(element) = job.element
            && let Some(siblings) = self.elements.get(&element.array)
            && let Some(predecessor) = siblings.len().checked_sub(limit as usize)
        {
            after.push(JobDependency {
                job: job_id_at(siblings[predecessor]),
                when: DependencyKind::Any,
            });
        }
        after.truncate(MAX_DEPENDENCIES);

        let held = job.hold.is_some()
            || state.suspension_reason(&job.spec).is_some()
            || array.is_some_and(|array| array.hold.is_some());
        StartRules {
            after,
            held,
            // If any one dependency sufficed, an element could bypass the one that models the limit.
            one_of: limit == 0 && rule_source.spec.starts.one_of,
            begin_ms: job.not_before_ms.saturating_sub(self.origin_ms),
            ..StartRules::default()
        }
    }

    /// Rewrites dependencies with the simulation's job ids. An array is replaced by its last elements.
    fn translate_dependencies(&self, job: &Job) -> Vec<JobDependency> {
        let mut translated = Vec::new();
        for dependency in &job.waits_for {
            let when = match dependency.when {
                // Simulated elements are independent jobs, so an element-wise dependency waits for the whole array.
                DependencyKind::Each => DependencyKind::Ok,
                when => when,
            };
            let depend_on = |&index: &usize| JobDependency {
                job: job_id_at(index),
                when,
            };
            if let Some(index) = self.indices.get(&dependency.job) {
                translated.push(depend_on(index));
            }
            if let Some(elements) = self.elements.get(&dependency.job) {
                // With `one_of`, the first element to end would release the job, so the last stands for the array.
                let count = if job.spec.starts.one_of && when != DependencyKind::Started {
                    1
                } else {
                    MAX_DEPENDENCIES
                };
                translated.extend(elements.iter().rev().take(count).map(depend_on));
            }
        }
        translated
    }

    /// Adds a job from the snapshot. Submission times are clamped to follow id order, even if clocks disagreed.
    fn add_existing(&mut self, job: &Job, node_ids: &BTreeMap<NodeId, NodeId>) {
        let previous_submit_ms = self.trace.last().map_or(0, |previous| previous.submit_ms);
        let submit_ms = job
            .submitted_ms
            .saturating_sub(self.origin_ms)
            .clamp(previous_submit_ms, self.now_ms().max(previous_submit_ms));
        let (total_ms, source) = estimate_work_ms(self.snapshot, job);
        let placement = current_placement(job, node_ids);
        let running = placement.is_some();
        let mut spec = Arc::clone(&job.spec);
        // Simulated jobs train equally well at every size, but the real job may not. So it borrows GPUs only if it has
        // opted in, or already resizes in place.
        if job.may_borrow() && spec.borrow.is_none() && job.generation().is_none() {
            Arc::make_mut(&mut spec).borrow = Some(false);
        }

        let ClusterBackup { state, speeds, .. } = self.snapshot;
        let mut done_ms = checkpointed_work_ms(self.snapshot, job);
        if running && let Some(attempt) = &job.attempt {
            let age_ms = self.snapshot.now_ms.saturating_sub(attempt.started_ms);
            let nodes = attempt.tasks.iter().map(|task| task.placement.node);
            let nodes: Vec<NodeId> = nodes.collect();
            done_ms += age_ms as f64 * speeds.job_speed(state, &job.spec, &nodes);
            if spec.time_limit_ms > 0 {
                // Part of the time limit is already used.
                let left_ms = spec.time_limit_ms.saturating_sub(age_ms);
                Arc::make_mut(&mut spec).time_limit_ms = left_ms.max(MIN_REMAINING_MS);
            }
        }

        let starts = if running {
            StartRules::default()
        } else {
            self.start_rules(job)
        };
        if spec.starts != starts {
            Arc::make_mut(&mut spec).starts = starts;
        }

        let index = self.trace.len();
        self.indices.insert(job.id, index);
        if let Some(element) = job.element {
            self.elements.entry(element.array).or_default().push(index);
        }
        if let Some(tasks) = placement {
            self.placed.push((index, tasks));
        }
        self.push(submit_ms, spec, remaining_ms(total_ms, done_ms as u64));
        self.jobs.push(ScenarioJob {
            id: Some(job.id),
            element: job.element,
            spec: Arc::clone(&job.spec),
            running,
            duration_source: source,
        });
    }

    fn add_submitted(&mut self, spec: &JobSpec) {
        let count = spec.array.as_ref().map_or(1, |array| array.len());
        let mut spec = match spec.array {
            Some(_) => element_spec(spec),
            None => Arc::new(spec.clone()),
        };
        // The job's dependencies may have finished long ago.
        Arc::make_mut(&mut spec).starts = StartRules::default();
        for _ in 0..count {
            self.add_hypothetical(Arc::clone(&spec));
        }
    }

    fn add_hypothetical(&mut self, spec: Arc<JobSpec>) {
        // The record only serves to look up an estimate, so its id is a placeholder.
        let job = Job::new(JobId(0), Arc::clone(&spec), self.snapshot.now_ms);
        let (total_ms, source) = estimate_work_ms(self.snapshot, &job);
        self.push(self.now_ms(), Arc::clone(&spec), total_ms);
        self.jobs.push(ScenarioJob {
            id: None,
            element: None,
            spec,
            running: false,
            duration_source: source,
        });
    }

    /// Returns a time by which all jobs have ended, even if they run serially on slow GPUs. A simulation with replicas
    /// needs this limit, because they never end.
    fn horizon_ms(&self) -> u64 {
        let run_times = self.trace.iter().map(|job| match job.truth {
            JobTruth::Rigid(rigid) => rigid
                .run_ms
                .saturating_add(DEFAULT_RUN_MS)
                .saturating_mul(MAX_SLOWDOWN),
            JobTruth::Model(_) => 0,
        });
        let begins = self.trace.iter().map(|job| job.spec.starts.begin_ms);
        let last_begin_ms = begins.fold(self.now_ms() + DEFAULT_RUN_MS, u64::max);
        run_times.fold(last_begin_ms, u64::saturating_add)
    }

    /// Adds a service's replicas, keeping existing ones in place, and returns their trace indices.
    fn add_replicas(
        &mut self,
        service: &DesiredService<'_>,
        node_ids: &BTreeMap<NodeId, NodeId>,
    ) -> Range<usize> {
        let mut existing = service
            .existing
            .iter()
            .filter_map(|job| current_placement(job, node_ids));
        let indices = self.trace.len()..self.trace.len() + service.count as usize;
        for index in indices.clone() {
            if let Some(tasks) = existing.next() {
                self.placed.push((index, tasks));
            }
            self.push(self.now_ms(), Arc::clone(&service.spec), ENDLESS_RUN_MS);
        }
        indices
    }

    fn push(&mut self, submit_ms: u64, spec: Arc<JobSpec>, run_ms: u64) {
        let truth = JobTruth::Rigid(RecordedRun {
            run_ms,
            end: RecordedEnd::Completed,
        });
        self.trace.push(TraceJob {
            key: spec.name.clone(),
            submit_ms,
            spec,
            truth,
        });
    }
}

/// Returns the id that the simulator assigns to the job at trace position `index`.
fn job_id_at(index: usize) -> JobId {
    JobId(index as u64 + 1)
}

/// Estimates a job's total work, as run time at its minimum size on the most common GPU model.
fn estimate_work_ms(snapshot: &ClusterBackup, job: &Job) -> (u64, DurationSource) {
    let history = &snapshot.history;
    let (ms, source) = if let Some(ms) = history.predict_by_name_ms(job) {
        (ms, DurationSource::History)
    } else if let Some(ms) = declared_ms(job) {
        // The submitter's estimate refers to the GPUs that the job is likely to get.
        let speed = snapshot.speeds.expected_speed(&job.spec);
        ((ms as f64 * speed) as u64, DurationSource::Submitter)
    } else if let Some(ms) = history.predict_ms(job) {
        (ms, DurationSource::OtherJobs)
    } else {
        (DEFAULT_RUN_MS, DurationSource::Unknown)
    };
    (ms.max(MIN_REMAINING_MS), source)
}

/// Returns the work of a job's past attempts, which counts only if the job resumes from a checkpoint.
fn checkpointed_work_ms(snapshot: &ClusterBackup, job: &Job) -> f64 {
    let resumes = match &job.attempt {
        Some(attempt) => attempt.resumed_step.is_some(),
        None => !job.checkpoints.is_empty(),
    };
    if resumes {
        past_work_ms(&snapshot.speeds, &snapshot.state, job)
    } else {
        0.0
    }
}

fn remaining_ms(total_ms: u64, done_ms: u64) -> u64 {
    let overrun_ms = done_ms / 100 * OVERRUN_PERCENT;
    total_ms
        .saturating_sub(done_ms)
        .max(overrun_ms)
        .max(MIN_REMAINING_MS)
}

/// Returns the placement of a running job, or `None` if it is stopping or has lost a node.
fn current_placement(job: &Job, node_ids: &BTreeMap<NodeId, NodeId>) -> Option<Vec<TaskPlacement>> {
    let attempt = job.attempt.as_ref()?;
    if job.fencing.is_some() || matches!(attempt.phase, AttemptPhase::Stopping(_)) {
        return None;
    }
    let tasks = attempt.tasks.iter().map(|task| {
        Some(TaskPlacement {
            node: *node_ids.get(&task.placement.node)?,
            ..task.placement.clone()
        })
    });
    tasks.collect()
}

#[cfg(test)]
mod tests {
    use super::remaining_ms;

    #[test]
    fn overrunning_job_keeps_some_remaining_time() {
        assert_eq!(remaining_ms(100_000, 30_000), 70_000);
        // Near or past the prediction, a tenth of the completed work remains.
        assert_eq!(remaining_ms(100_000, 99_000), 9_900);
        assert_eq!(remaining_ms(100_000, 1_000_000), 100_000);
        // At least a second always remains.
        assert_eq!(remaining_ms(100, 0), 1_000);
    }
}

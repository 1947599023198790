//! The request with which an external scheduler or simulator has a Berth policy plan one round, and its validation.

use std::collections::{BTreeMap, BTreeSet};

use berth_types::{
    JobId, JobSpec, MILLI, NodeId, NodeSpec, QueueQuota, TaskPlacement, ValidationError,
    WorkerResources,
};

pub const MAX_REQUEST_NODES: usize = 100_000;
/// A scheduling round considers no more jobs than this.
pub const MAX_REQUEST_JOBS: usize = 100_000;
/// Bounded because a scheduling round visits every queue.
pub const MAX_REQUEST_QUEUES: usize = 1_000;
/// Maximum number of throughput points per job.
pub const MAX_SPEEDS: usize = 1_024;
/// Limit on times and durations: about a thousand years, so Unix timestamps fit.
pub const MAX_TIME_MS: u64 = 1 << 45;
/// Maximum length of a session name, and of a policy name with its settings.
pub const MAX_LABEL_BYTES: usize = 1_024;
/// With `MAX_ERROR_CHARS`, keeps the errors within the 8 KiB that gRPC allows for them.
const MAX_ERRORS: usize = 8;
const MAX_ERROR_CHARS: usize = 100;

/// A snapshot of a cluster, and the policy to run on it. Times are milliseconds on the caller's clock.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct PlanningRequest {
    /// Requests of one session share the policy's state. Empty for a stateless request.
    pub session: String,
    /// The policy's name with its settings, or empty for the default.
    pub policy: String,
    pub seed: u64,
    pub now_ms: u64,
    /// Nodes that are usable or still run tasks.
    pub nodes: Vec<ExternalNode>,
    /// Running and pending jobs.
    pub jobs: Vec<ExternalJob>,
    pub queues: Vec<(String, QueueQuota)>,
}

/// A node of the caller's cluster.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ExternalNode {
    /// Unique, and at least 1.
    pub id: NodeId,
    pub spec: NodeSpec,
    /// Whether the node rejects new tasks.
    pub draining: bool,
}

/// A running or pending job of the caller's cluster.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ExternalJob {
    /// At least 1, and increasing in submission order.
    pub id: JobId,
    pub spec: JobSpec,
    pub submitted_ms: u64,
    /// The placement by rank. Empty if the job is pending.
    pub tasks: Vec<TaskPlacement>,
    /// When the job started on this placement, or began to wait.
    pub since_ms: u64,
    /// The earliest allowed start.
    pub not_before_ms: u64,
    /// Total runtime before the last stop. That work counts as checkpointed.
    pub ran_ms: u64,
    /// Number of starts after the first.
    pub restarts: u32,
    /// The time that a restart takes before work resumes.
    pub restart_ms: u64,
    /// Throughput by GPU model and number of workers. Empty if unknown.
    pub speeds: Vec<ThroughputPoint>,
    /// Remaining work, in the unit of `speeds`.
    pub work_left: Option<f64>,
}

/// A job's throughput for one GPU model and number of workers.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ThroughputPoint {
    /// The model as nodes name it. Empty matches all models that no other entry names.
    pub gpu_model: String,
    /// Number of workers over all groups, at least 1.
    pub workers: u32,
    /// Units of work per second, above 0.
    pub per_s: f64,
}

/// A node's unallocated resources.
#[derive(Default)]
struct FreeResources {
    /// The free share of each GPU, by index.
    milligpu: Vec<u32>,
    millicpu: u32,
    mem_bytes: u64,
}

impl PlanningRequest {
    /// Returns up to `MAX_ERRORS` errors. If there are none, every running task fits its stated placement.
    pub fn validation_errors(&self) -> Vec<ValidationError> {
        // An oversized request is rejected before any of its contents are examined.
        for (field, count, max, unit) in [
            ("session", self.session.len(), MAX_LABEL_BYTES, "bytes"),
            ("policy", self.policy.len(), MAX_LABEL_BYTES, "bytes"),
            ("nodes", self.nodes.len(), MAX_REQUEST_NODES, "nodes"),
            ("jobs", self.jobs.len(), MAX_REQUEST_JOBS, "jobs"),
            ("queues", self.queues.len(), MAX_REQUEST_QUEUES, "queues"),
        ] {
            if count > max {
                let problem = format!("{count} {unit}");
                return vec![ValidationError::new(
                    field,
                    problem,
                    format!("at most {max}"),
                )];
            }
        }

        let mut errors = Vec::new();
        validate_time("now_ms", self.now_ms, &mut errors);
        let mut free = self.validate_nodes(&mut errors);
        self.validate_jobs(&mut free, &mut errors);
        self.validate_queues(&mut errors);
        errors.truncate(MAX_ERRORS);
        for error in &mut errors {
            error.problem = error.problem.chars().take(MAX_ERROR_CHARS).collect();
        }
        errors
    }

    /// Validates the nodes and returns their capacities.
    fn validate_nodes(&self, errors: &mut Vec<ValidationError>) -> BTreeMap<NodeId, FreeResources> {
        let mut free = BTreeMap::new();
        let mut names = BTreeSet::new();
        for (i, node) in self.nodes.iter().enumerate() {
            if errors.len() >= MAX_ERRORS {
                break;
            }
            let path = format!("nodes[{i}]");
            errors.extend(nest_errors(&format!("{path}.spec"), node.spec.validate()));
            if !names.insert(&node.spec.name) {
                let field = format!("{path}.spec.name");
                let problem = format!("`{}` is listed twice", node.spec.name);
                let hint = "give each node a unique name";
                errors.push(ValidationError::new(field, problem, hint));
            }
            let capacity = FreeResources {
                milligpu: vec![MILLI; node.spec.gpus.len()],
                millicpu: node.spec.millicpu,
                mem_bytes: node.spec.mem_bytes,
            };
            let is_duplicate = free.insert(node.id, capacity).is_some();
            validate_id(&path, u64::from(node.id.0), is_duplicate, errors);
        }
        free
    }

    fn validate_jobs(
        &self,
        free: &mut BTreeMap<NodeId, FreeResources>,
        errors: &mut Vec<ValidationError>,
    ) {
        let mut ids = BTreeSet::new();
        for (i, job) in self.jobs.iter().enumerate() {
            if errors.len() >= MAX_ERRORS {
                return;
            }
            let path = format!("jobs[{i}]");
            let is_duplicate = !ids.insert(job.id);
            validate_id(&path, job.id.0, is_duplicate, errors);
            job.validate_times(&path, self.now_ms, errors);
            job.validate_speeds(&path, errors);

            // A placement is checked against the spec, so only if that is valid.
            let spec_errors = job.spec.validate();
            if !spec_errors.is_empty() {
                let renamed = spec_errors.into_iter().map(with_proto_field_name).collect();
                errors.extend(nest_errors(&format!("{path}.spec"), renamed));
            } else if !job.tasks.is_empty() {
                let result = job.validate_sizes().and_then(|()| job.allocate_tasks(free));
                if let Err(error) = result {
                    errors.push(error.nested_in(&path));
                }
            }
        }
    }

    fn validate_queues(&self, errors: &mut Vec<ValidationError>) {
        let mut names = BTreeSet::new();
        for (i, (name, quota)) in self.queues.iter().enumerate() {
            let path = format!("queues[{i}]");
            errors.extend(nest_errors(&path, quota.validate(name)));
            if !names.insert(name) {
                let field = format!("{path}.name");
                let problem = format!("`{name}` is listed twice");
                errors.push(ValidationError::new(field, problem, "name each one once"));
            }
        }
    }
}

impl ExternalJob {
    fn validate_times(&self, path: &str, now_ms: u64, errors: &mut Vec<ValidationError>) {
        for (name, ms) in [
            ("submitted_ms", self.submitted_ms),
            ("since_ms", self.since_ms),
        ] {
            if ms > now_ms {
                let field = format!("{path}.{name}");
                let problem = format!("{ms} is later than now_ms, {now_ms}");
                let hint = "all times are milliseconds on one clock";
                errors.push(ValidationError::new(field, problem, hint));
            }
        }
        validate_time(&format!("{path}.not_before_ms"), self.not_before_ms, errors);
        validate_time(&format!("{path}.ran_ms"), self.ran_ms, errors);
        validate_time(&format!("{path}.restart_ms"), self.restart_ms, errors);
    }

    fn validate_speeds(&self, path: &str, errors: &mut Vec<ValidationError>) {
        if self.speeds.len() > MAX_SPEEDS {
            let field = format!("{path}.speeds");
            let problem = format!("{} speeds", self.speeds.len());
            let hint = format!("at most {MAX_SPEEDS}");
            errors.push(ValidationError::new(field, problem, hint));
            return;
        }
        for (i, speed) in self.speeds.iter().enumerate() {
            let path = format!("{path}.speeds[{i}]");
            if speed.workers == 0 {
                let field = format!("{path}.workers");
                errors.push(ValidationError::new(field, "0", "from 1"));
            }
            if !(speed.per_s.is_finite() && speed.per_s > 0.0) {
                let field = format!("{path}.per_s");
                let hint = "above 0; leave out what is not known";
                errors.push(ValidationError::new(field, speed.per_s.to_string(), hint));
            }
        }

        let Some(left) = self.work_left else { return };
        let field = || format!("{path}.work_left");
        if !(left.is_finite() && left >= 0.0) {
            errors.push(ValidationError::new(field(), left.to_string(), "0 or more"));
        } else if self.speeds.is_empty() {
            let problem = "is meaningless without speeds";
            let hint = "give speeds, or the total runtime in spec.expected_ms";
            errors.push(ValidationError::new(field(), problem, hint));
        }
    }

    /// Checks that ranks count from 0, that groups are in order, and that each group's size is within its range.
    fn validate_sizes(&self) -> Result<(), ValidationError> {
        let mut workers = vec![0u32; self.spec.groups.len()];
        let mut previous_group = 0;
        for (rank, task) in (0u32..).zip(&self.tasks) {
            let group = usize::from(task.group);
            if task.rank.0 != rank || !(previous_group..workers.len()).contains(&group) {
                let field = format!("tasks[{rank}]");
                let problem = format!("rank {} of group {}", task.rank, task.group);
                let hint = "ranks count from 0 without gaps, groups come as in the spec";
                return Err(ValidationError::new(field, problem, hint));
            }
            workers[group] += 1;
            previous_group = group;
        }
        for (group, count) in self.spec.groups.iter().zip(workers) {
            if !(group.min_workers..=group.max_workers).contains(&count) {
                let problem = format!("group {} has {count} workers", group.name);
                let hint = format!("from {} to {}", group.min_workers, group.max_workers);
                return Err(ValidationError::new("tasks", problem, hint));
            }
        }
        Ok(())
    }

    /// Subtracts the tasks' resources from `free`, and reports the first task that does not fit.
    /// `validate_sizes` must have passed.
    fn allocate_tasks(
        &self,
        free: &mut BTreeMap<NodeId, FreeResources>,
    ) -> Result<(), ValidationError> {
        for (i, task) in self.tasks.iter().enumerate() {
            let resources = &self.spec.groups[usize::from(task.group)].resources;
            let result = match free.get_mut(&task.node) {
                Some(free) => free.allocate(resources, task),
                None => {
                    let problem = format!("there is no node {}", task.node);
                    let hint = "list it in nodes, or say that the job waits";
                    Err(ValidationError::new("node", problem, hint))
                }
            };
            result.map_err(|error| error.nested_in(&format!("tasks[{i}]")))?;
        }
        Ok(())
    }
}

impl FreeResources {
    fn allocate(
        &mut self,
        resources: &WorkerResources,
        task: &TaskPlacement,
    ) -> Result<(), ValidationError> {
        // A worker takes either a fraction of one GPU or several whole ones.
        let share = resources.milligpu.min(MILLI);
        let matches_request = task.gpus.len() == resources.devices() as usize
            && task.gpus.is_sorted_by(|a, b| a.gpu < b.gpu)
            && task.gpus.iter().all(|gpu| gpu.milligpu == share);
        if !matches_request {
            let problem = format!("not the {} milligpu that it asks for", resources.milligpu);
            let devices = resources.devices();
            let hint =
                format!("{devices} different GPUs, ascending, with {share} milligpu of each");
            return Err(ValidationError::new("gpus", problem, hint));
        }

        for (i, allocated) in task.gpus.iter().enumerate() {
            match self.milligpu.get_mut(usize::from(allocated.gpu)) {
                Some(left) if *left >= allocated.milligpu => *left -= allocated.milligpu,
                _ => {
                    let problem =
                        format!("GPU {} of node {} is not free", allocated.gpu, task.node);
                    let hint = "indices count from 0; no GPU is held for more than 1000 milligpu";
                    return Err(ValidationError::new(format!("gpus[{i}]"), problem, hint));
                }
            }
        }

        if self.millicpu < resources.millicpu || self.mem_bytes < resources.mem_bytes {
            let problem = format!("node {} has too little CPU or memory left", task.node);
            let hint = "say what the node has, or leave both out of the jobs' resources";
            return Err(ValidationError::new("node", problem, hint));
        }
        self.millicpu -= resources.millicpu;
        self.mem_bytes -= resources.mem_bytes;
        Ok(())
    }
}

fn validate_time(field: &str, ms: u64, errors: &mut Vec<ValidationError>) {
    if ms > MAX_TIME_MS {
        let hint = format!("at most {MAX_TIME_MS}, which is a thousand years");
        errors.push(ValidationError::new(field, format!("{ms} ms"), hint));
    }
}

fn validate_id(path: &str, id: u64, is_duplicate: bool, errors: &mut Vec<ValidationError>) {
    let problem = if id == 0 {
        "missing".to_owned()
    } else if is_duplicate {
        format!("{id} is listed twice")
    } else {
        return;
    };
    let hint = "give each one a unique number, starting from 1";
    errors.push(ValidationError::new(format!("{path}.id"), problem, hint));
}

/// Spec errors name the job file's key `gpus`, but the protobuf field is `milligpu`.
fn with_proto_field_name(mut error: ValidationError) -> ValidationError {
    if let Some(resources) = error.field.strip_suffix(".gpus") {
        error.field = format!("{resources}.milligpu");
    }
    error
}

fn nest_errors(
    parent: &str,
    errors: Vec<ValidationError>,
) -> impl Iterator<Item = ValidationError> {
    errors.into_iter().map(move |error| error.nested_in(parent))
}

//! Workflows: jobs that are submitted atomically and depend on each other by name.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::cluster_version::{RELEASE_0_3, RELEASE_0_5};
use crate::job::validate_name;
use crate::job_rules::MAX_DEPENDENCIES;
use crate::validation::ErrorList;
use crate::{DependencyKind, JobId, JobSpec, RequestId, ValidationError};

/// Maximum number of jobs per workflow; an array counts as one.
pub const MAX_WORKFLOW_JOBS: usize = 10_000;
/// Maximum size of a workflow, which must fit into one log entry.
pub const MAX_WORKFLOW_BYTES: usize = 15 << 20;
/// Maximum number of job keys in an error message.
const MAX_LISTED_KEYS: usize = 8;

/// The jobs that a user submits in one call.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WorkflowSpec {
    /// Display name. If empty, the jobs are not listed as a workflow.
    pub name: String,
    /// In any order.
    pub jobs: Vec<WorkflowJob>,
}

/// A job of a workflow, with its dependencies.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WorkflowJob {
    /// The name by which the other jobs refer to this one; may be empty if it is the only job.
    pub key: String,
    pub spec: Arc<JobSpec>,
    /// Dependencies by name, in addition to those that `spec` lists by id.
    pub after: Vec<NamedDependency>,
}

/// A dependency whose job is not yet resolved to an id.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NamedDependency {
    /// The key or name of a job of the same workflow; otherwise an id, an element such as `7_3`, or the name of one of
    /// the user's jobs.
    pub name: String,
    pub when: DependencyKind,
}

/// Several jobs have the name that a dependency refers to.
struct AmbiguousName;

/// Looks up a workflow's jobs by key or name.
struct JobNameIndex<'a> {
    keys: BTreeMap<&'a str, usize>,
    names: BTreeMap<&'a str, Vec<usize>>,
}

impl<'a> JobNameIndex<'a> {
    fn new(workflow: &'a WorkflowSpec) -> Self {
        let mut keys = BTreeMap::new();
        let mut names = BTreeMap::<_, Vec<usize>>::new();
        for (index, job) in workflow.jobs.iter().enumerate() {
            keys.entry(job.key.as_str()).or_insert(index);
            names.entry(job.spec.name.as_str()).or_default().push(index);
        }
        Self { keys, names }
    }

    /// Resolves a key or name for the job at index `dependent`; `None` means a job outside the workflow. A job never
    /// matches its own name, so that it can wait for an earlier job of the same name.
    fn find(&self, name: &str, dependent: usize) -> Result<Option<usize>, AmbiguousName> {
        if let Some(index) = self.keys.get(name) {
            return Ok(Some(*index));
        }
        let named = self.names.get(name).into_iter().flatten();
        let mut others = named.filter(|index| **index != dependent);
        match (others.next(), others.next()) {
            (only, None) => Ok(only.copied()),
            _ => Err(AmbiguousName),
        }
    }
}

/// A workflow's dependency graph, with the order in which its jobs get ids.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WorkflowGraph {
    /// Job indices in topological order, with ties in submission order.
    pub order: Vec<usize>,
    /// For each job and each item of its `after`, the index of the job depended on; `None` for a job outside the
    /// workflow.
    pub edges: Vec<Vec<Option<usize>>>,
}

impl WorkflowSpec {
    /// The first cluster version that supports everything in this workflow.
    pub fn min_cluster_version(&self) -> u32 {
        let versions = self.jobs.iter().map(|job| job.spec.min_cluster_version());
        versions.fold(RELEASE_0_3, u32::max)
    }

    /// The jobs' [`StartRules::workflow`](crate::StartRules::workflow) for a submission with this idempotency key.
    ///
    /// Every user sees it, and launchers' secrets derive from the key. So it has only the key's timestamp and a digest,
    /// unless an older master must compute the same id.
    pub fn id(&self, key: u128, cluster_version: u32) -> String {
        if self.name.is_empty() {
            String::new()
        } else if cluster_version < RELEASE_0_5 {
            format!("{}-{key:032x}", self.name)
        } else {
            format!(
                "{}-{:012x}0000{}",
                self.name,
                key >> 80,
                RequestId::from_key(key)
            )
        }
    }

    /// Prefixes an error's field with the key of the job at `index`.
    pub fn qualify_error(&self, index: usize, error: ValidationError) -> ValidationError {
        match self.jobs.get(index) {
            Some(job) if !job.key.is_empty() => error.nested_in(&format!("jobs.{}", job.key)),
            _ => error,
        }
    }

    /// Builds the dependency graph.
    ///
    /// # Errors
    /// Returns the errors of the workflow's structure. Individual specs are not validated here.
    pub fn graph(&self) -> Result<WorkflowGraph, Vec<ValidationError>> {
        if !(1..=MAX_WORKFLOW_JOBS).contains(&self.jobs.len()) {
            return Err(vec![job_count_error(self.jobs.len())]);
        }
        let mut errors = Vec::new();
        if !self.name.is_empty() {
            validate_name("name", &self.name, &mut errors);
        }
        let names = JobNameIndex::new(self);
        let mut edges = Vec::with_capacity(self.jobs.len());
        for index in 0..self.jobs.len() {
            self.validate_key(index, &names, &mut errors);
            edges.push(self.resolve_dependencies(index, &names, &mut errors));
        }
        if !errors.is_empty() {
            return Err(errors);
        }
        let order = topological_order(&edges);
        if order.len() == self.jobs.len() {
            Ok(WorkflowGraph { order, edges })
        } else {
            Err(vec![self.cycle_error(&edges, &order)])
        }
    }

    fn validate_key(
        &self,
        index: usize,
        names: &JobNameIndex<'_>,
        errors: &mut Vec<ValidationError>,
    ) {
        let key = self.jobs[index].key.as_str();
        let field = format!("jobs[{index}].key");
        let hint = "give each job a key of its own";
        // The index holds the first job with each key.
        if names.keys.get(key) != Some(&index) {
            let problem = format!("another job has the key `{}`, too", key.escape_debug());
            errors.reject(field, problem, hint);
        } else if key.is_empty() && self.jobs.len() > 1 {
            errors.reject(field, "empty", hint);
        }
    }

    fn resolve_dependencies(
        &self,
        index: usize,
        names: &JobNameIndex<'_>,
        errors: &mut Vec<ValidationError>,
    ) -> Vec<Option<usize>> {
        let job = &self.jobs[index];
        let mut reject = |problem: &str, hint: &str| {
            errors.push(self.qualify_error(index, ValidationError::new("after", problem, hint)));
        };
        let count = job.after.len() + job.spec.starts.after.len();
        if count > MAX_DEPENDENCIES {
            let hint = format!("at most {MAX_DEPENDENCIES}");
            reject(&format!("{count} jobs"), &hint);
            return Vec::new();
        }
        let mut edges = Vec::with_capacity(job.after.len());
        for NamedDependency { name, when } in &job.after {
            if *when == DependencyKind::Each && job.spec.array.is_none() {
                let problem = "`each` is for the elements of an array, and this job is none";
                reject(problem, "use `ok`, or add `array`");
            }
            if name.is_empty() {
                reject("an empty name", "name a job, or drop it");
            }
            match names.find(name, index) {
                Ok(edge) => edges.push(edge),
                Err(AmbiguousName) => {
                    let problem = format!("several jobs are called `{}`", name.escape_debug());
                    reject(&problem, "give the key of one");
                    edges.push(None);
                }
            }
        }
        edges
    }

    /// Reports the jobs of one cycle, without those that merely depend on it.
    fn cycle_error(&self, edges: &[Vec<Option<usize>>], order: &[usize]) -> ValidationError {
        let sorted: BTreeSet<usize> = order.iter().copied().collect();
        let is_unsorted = |index: &usize| !sorted.contains(index);
        // Every unsorted job depends on another, so following such dependencies must lead into a cycle.
        let mut path = Vec::new();
        let mut seen = BTreeMap::new();
        let mut next = (0..self.jobs.len()).find(is_unsorted);
        while let Some(index) = next {
            if let Some(start) = seen.insert(index, path.len()) {
                path.drain(..start);
                break;
            }
            path.push(self.jobs[index].key.as_str());
            next = edges[index].iter().flatten().copied().find(is_unsorted);
        }

        let is_truncated = path.len() > MAX_LISTED_KEYS;
        let ellipsis = if is_truncated { ", …" } else { "" };
        path.truncate(MAX_LISTED_KEYS);
        let problem = match path.as_slice() {
            [only] => format!("{only} waits for itself"),
            keys => format!("{}{ellipsis} wait for each other", keys.join(", ")),
        };
        ValidationError::new("jobs", problem, "one of them has to come first")
    }

    /// The jobs' ids in submission order, assigned in topological order from `first`.
    pub fn ids(&self, graph: &WorkflowGraph, first: JobId) -> Vec<JobId> {
        let mut ids = vec![first; self.jobs.len()];
        let mut next = first;
        for index in &graph.order {
            ids[*index] = next;
            next = self.jobs[*index].spec.next_free_id(next);
        }
        ids
    }
}

/// The error for a workflow with no jobs, or too many.
pub fn job_count_error(jobs: usize) -> ValidationError {
    let hint = format!("1 to {MAX_WORKFLOW_JOBS}; an array of any size counts as one job");
    ValidationError::new("jobs", format!("{jobs} jobs"), hint)
}

/// Kahn's algorithm. Omits jobs that are in a cycle or depend on one.
fn topological_order(edges: &[Vec<Option<usize>>]) -> Vec<usize> {
    let mut dependents = vec![Vec::new(); edges.len()];
    let mut in_degree = vec![0usize; edges.len()];
    for (index, dependencies) in edges.iter().enumerate() {
        for other in dependencies.iter().flatten() {
            dependents[*other].push(index);
            in_degree[index] += 1;
        }
    }
    let ready = (0..edges.len()).filter(|index| in_degree[*index] == 0);
    let mut ready: BinaryHeap<_> = ready.map(Reverse).collect();
    let mut order = Vec::with_capacity(edges.len());
    while let Some(Reverse(index)) = ready.pop() {
        order.push(index);
        for dependent in &dependents[index] {
            in_degree[*dependent] -= 1;
            if in_degree[*dependent] == 0 {
                ready.push(Reverse(*dependent));
            }
        }
    }
    order
}

impl JobSpec {
    /// The next free id if this job has `id`. An array's elements take the ids that follow its own.
    pub fn next_free_id(&self, id: JobId) -> JobId {
        let elements = self.array.as_ref().map_or(0, |array| array.len());
        JobId(id.0.saturating_add(1).saturating_add(elements.into()))
    }
}

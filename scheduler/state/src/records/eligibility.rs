//! Holds, dependencies and arrays, which decide whether a job is eligible for placement. An array is never placed
//! itself; its elements are.

use std::collections::BTreeMap;
use std::sync::Arc;

use berth_types::{
    ArrayElement, CheckpointSpec, FinalOutcome, IndexRanges, JobDependency, JobId, JobSpec,
    ServiceName, StartRules,
};
use imbl::{OrdMap, OrdSet};
use serde::{Deserialize, Serialize};

use super::{Job, JobKind, State, outcome_class};

/// The maximum number of unsuccessful outcomes that are remembered for future dependents.
pub const MAX_UNSUCCESSFUL: usize = 100_000;

/// The maximum number of failed elements that an array's summary lists.
const MAX_NAMED_FAILURES: usize = 20;

/// The first cluster version with job dependencies.
pub(crate) const DEPENDENCIES_SINCE: u32 = 6;

/// A hold, which blocks a job until it is released.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobHold {
    pub cause: HoldCause,
    /// A human-readable explanation.
    pub text: String,
}

/// The cause of a hold. Stored in snapshots, so variants are append-only.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum HoldCause {
    /// A user requested the hold.
    User,
    /// A dependency can never be met.
    Unmet,
    /// The job keeps asking to be requeued.
    Loop,
    /// The job left GPUs idle for longer than its queue allows.
    Idle,
    /// The job has a running attempt that the restored backup lacks.
    Orphaned,
    /// An admin requested the hold, and only an admin can release it.
    Admin,
}

/// The status of an array's elements.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ArrayStatus {
    /// Elements before this position have become jobs, or never will.
    pub next: u32,
    /// The positions from `next` on whose elements were cancelled, or have become jobs out of order.
    pub skipped: IndexRanges,
    /// Elements that have yet to become jobs.
    pub left: u32,
    /// Elements that are unfinished jobs.
    pub live: u32,
    /// Live elements that have an attempt.
    pub placed: u32,
    /// Finished elements, by outcome class.
    pub ended: [u32; 4],
    /// The largest exit code of the failed elements.
    pub code: i32,
    /// The maximum number of elements placed at a time; 0 for no limit.
    pub limit: u32,
    /// Arrays on which this one depends element by element, with their indices.
    pub each: Vec<(JobId, IndexRanges)>,
    /// True if the whole array was cancelled.
    pub stops: bool,
    /// True if parameters are passed as values. In an array from before cluster version 8 they are text that is pasted
    /// into commands.
    #[serde(default)]
    pub has_values: bool,
    /// Indices of the first elements that failed or ran out of time, ascending.
    #[serde(default)]
    pub failed: Vec<u32>,
    /// True once an element has been held, after which the eligible elements must be counted.
    #[serde(default)]
    pub has_held: bool,
}

/// Jobs with consecutive ids that ended with the same unsuccessful outcome.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnsuccessfulRange {
    /// The last id of the range, inclusive.
    pub last: JobId,
    pub outcome: FinalOutcome,
}

impl ArrayStatus {
    pub fn is_finished(&self) -> bool {
        self.left == 0 && self.live == 0
    }

    /// True if one more element may become a job.
    pub(crate) fn is_below_limit(&self) -> bool {
        self.limit == 0 || self.live < self.limit
    }

    /// Returns the outcome of an array whose elements have all ended.
    pub fn outcome(&self) -> FinalOutcome {
        let [_, failed, cancelled, timed_out] = self.ended;
        if failed > 0 && self.code == 0 && self.has_values {
            FinalOutcome::NodeLost
        } else if failed > 0 {
            FinalOutcome::Failed { code: self.code }
        } else if timed_out > 0 {
            FinalOutcome::TimedOut
        } else if cancelled > 0 {
            FinalOutcome::Cancelled
        } else {
            FinalOutcome::Completed
        }
    }

    /// Returns a text such as `97 completed, 3 failed`.
    pub fn summary(&self) -> String {
        self.summary_with(&self.failed_indices())
    }

    /// The reason with which the array finishes. `failed` lists its failed elements.
    pub(crate) fn final_reason(&self, failed: &str, max_failures: u32) -> String {
        let mut reason = self.summary_with(failed);
        if max_failures > 0 && self.failures() >= max_failures {
            reason += &format!("; `max_failures` is {max_failures}");
        }
        reason
    }

    pub(crate) fn failed_indices(&self) -> String {
        let failed = IndexRanges::from_sorted(self.failed.iter().copied());
        if self.failed.len() < self.failures() as usize {
            format!("{failed} and more")
        } else {
            failed.to_string()
        }
    }

    fn summary_with(&self, failed: &str) -> String {
        let names = ["completed", "failed", "cancelled", "timed out"];
        let counts = self.ended.iter().zip(names);
        let non_zero = counts.filter(|(count, _)| **count > 0);
        let parts: Vec<String> = non_zero
            .map(|(count, name)| format!("{count} {name}"))
            .collect();
        if parts.is_empty() {
            return "no element has ended".to_owned();
        }
        let ended = parts.join(", ");
        if self.failed.is_empty() {
            ended
        } else {
            format!("{ended}; failed: {failed}")
        }
    }

    /// Elements that have failed or run out of time.
    pub fn failures(&self) -> u32 {
        let [_, failed, _, timed_out] = self.ended;
        failed.saturating_add(timed_out)
    }

    pub(crate) fn record_failure(&mut self, index: u32, outcome: FinalOutcome) {
        let has_failed = !matches!(outcome, FinalOutcome::Completed | FinalOutcome::Cancelled);
        if has_failed && self.failed.len() < MAX_NAMED_FAILURES {
            let position = self.failed.partition_point(|other| *other < index);
            self.failed.insert(position, index);
        }
    }

    pub(crate) fn count_ended(&mut self, outcome: FinalOutcome, elements: u32) {
        if let Some(ended) = self.ended.get_mut(outcome_class(outcome)) {
            *ended = ended.saturating_add(elements);
        }
        if let FinalOutcome::Failed { code } = outcome {
            // An element that could not start has a code below 0, which arrays from before version 8 pass over.
            let is_first = self.code == 0 && self.has_values;
            self.code = if is_first { code } else { self.code.max(code) };
        }
    }
}

impl Job {
    pub(crate) fn is_held_by_admin(&self) -> bool {
        self.hold
            .as_ref()
            .is_some_and(|hold| hold.cause == HoldCause::Admin)
    }

    /// Sets a hold, but never replaces an admin's.
    pub(crate) fn set_hold(&mut self, hold: JobHold) {
        if !self.is_held_by_admin() {
            self.hold = Some(Box::new(hold));
        }
    }

    /// True if the job needs only free capacity to start an attempt.
    pub fn is_eligible(&self) -> bool {
        !self.kind().is_parent() && self.is_unblocked()
    }

    /// True if the job waits for no hold, dependency or image.
    pub fn is_unblocked(&self) -> bool {
        self.hold.is_none() && self.waits_for.is_empty() && self.spec.unpinned_image().is_none()
    }

    /// The id of an array's element at a position.
    pub fn element_at(&self, position: u32) -> JobId {
        JobId(self.id.0.saturating_add(1).saturating_add(position.into()))
    }

    /// The largest id that an array has given to its elements.
    pub fn last_element(&self) -> JobId {
        let count = self.spec.array.as_ref().map_or(0, |array| array.len());
        JobId(self.id.0.saturating_add(count.into()))
    }

    /// Returns the id as users write it: `7`, or `7_3` for an element.
    pub fn label(&self) -> String {
        match self.element {
            Some(element) => element.to_string(),
            None => self.id.to_string(),
        }
    }
}

/// Returns the spec of an array's elements: the array's spec without the fields that apply to the array as a whole.
pub fn element_spec(spec: &JobSpec) -> Arc<JobSpec> {
    Arc::new(JobSpec {
        array: None,
        checkpoint: CheckpointSpec {
            inherits: None,
            ..spec.checkpoint.clone()
        },
        starts: StartRules {
            workflow: spec.starts.workflow.clone(),
            ..StartRules::default()
        },
        ..spec.clone()
    })
}

/// Removes a job from the set under `key`, and drops the set once it is empty.
fn remove_from_index<K: Ord + Clone>(index: &mut OrdMap<K, OrdSet<JobId>>, key: &K, id: JobId) {
    if let Some(jobs) = index.get_mut(key) {
        jobs.remove(&id);
        if jobs.is_empty() {
            index.remove(key);
        }
    }
}

impl State {
    /// The unfinished array that an id belongs to, and its position there.
    pub fn array_of(&self, id: JobId) -> Option<(&Arc<Job>, u32)> {
        let array = self.arrays.range(..id).next_back()?;
        let array = self.jobs.get(array)?;
        let position = id.0.checked_sub(array.id.0)?.checked_sub(1)?;
        let position = u32::try_from(position).ok()?;
        (id <= array.last_element()).then_some((array, position))
    }

    /// Returns the parameter values of an element of an unfinished array.
    pub fn parameters_of(&self, element: ArrayElement) -> BTreeMap<String, String> {
        let array = self.jobs.get(&element.array);
        let array = array.and_then(|array| array.spec.array.as_ref());
        array.map_or_else(BTreeMap::new, |array| array.parameter_map(element.index))
    }

    /// Returns a job's id as users write it, or the plain number if its array is no longer known.
    pub fn label(&self, id: JobId) -> String {
        if let Some(job) = self.jobs.get(&id) {
            return job.label();
        }
        if let Some((job, position)) = self.array_of(id)
            && let Some(elements) = &job.spec.array
            && let Some(index) = elements.indices.index_at(position)
        {
            let array = job.id;
            return ArrayElement { array, index }.to_string();
        }
        id.to_string()
    }

    /// True for an element that has yet to become a job.
    pub fn is_uncreated_element(&self, id: JobId) -> bool {
        let Some((job, position)) = self.array_of(id) else {
            return false;
        };
        let status = job.array.as_ref();
        status.is_some_and(|status| {
            position >= status.next && status.skipped.position(position).is_none()
        })
    }

    /// Returns the outcome of a finished job that did not succeed; `None` if it did.
    pub fn unsuccessful_outcome(&self, id: JobId) -> Option<FinalOutcome> {
        let (_, range) = self.unsuccessful.range(..=id).next_back()?;
        (id <= range.last).then_some(range.outcome)
    }

    pub(crate) fn record_outcome(&mut self, first: JobId, last: JobId, outcome: FinalOutcome) {
        if self.cluster_version < DEPENDENCIES_SINCE {
            return;
        }
        if outcome != FinalOutcome::Completed {
            self.unsuccessful
                .insert(first, UnsuccessfulRange { last, outcome });
        }
        while self.unsuccessful.len() > MAX_UNSUCCESSFUL
            && let Some(&(oldest, range)) = self.unsuccessful.get_min()
        {
            self.unsuccessful.remove(&oldest);
            self.outcomes_known_from = self.outcomes_known_from.max(range.last.0.saturating_add(1));
        }
    }

    /// Adds or removes a job's references to nodes by name. A referenced node is not interchangeable with others.
    pub(crate) fn count_node_references(&mut self, job: &Job, is_added: bool) {
        let groups = job.spec.groups.iter();
        let names = groups.flat_map(|group| group.nodes.iter().chain(&group.exclude_nodes));
        for name in names {
            let count = self.node_references.get(name).copied().unwrap_or(0);
            let count = if is_added {
                count + 1
            } else {
                count.saturating_sub(1)
            };
            let is_named = count > 0;
            if is_named {
                self.node_references.insert(name.clone(), count);
            } else {
                self.node_references.remove(name);
            }
            if let Some(id) = self.node_ids.get(name)
                && let Some(node) = self.nodes.get_mut(id)
                && node.is_named != is_named
            {
                Arc::make_mut(node).is_named = is_named;
            }
        }
    }

    /// Removes a finished job from the indexes that `index_job` fills.
    pub(crate) fn unindex_job(&mut self, id: JobId) {
        self.set_waits_for(id, Vec::new());
        self.arrays.remove(&id);
        self.importing.remove(&id);
        let Some(job) = self.jobs.get(&id).cloned() else {
            return;
        };
        self.count_node_references(&job, false);
        for pod in job.spec.pods.iter().flat_map(|pods| &pods.members) {
            self.pods.remove(&pod.uid);
        }
        if job.kind() == JobKind::Service {
            remove_from_index(&mut self.services, &ServiceName::from_spec(&job.spec), id);
        }
        if job.spec.starts.one_at_a_time {
            let key = (job.spec.user.clone(), job.spec.name.clone());
            remove_from_index(&mut self.singletons, &key, id);
        }
    }

    /// Sets a job's unmet dependencies, and updates the index of dependents.
    pub(crate) fn set_waits_for(&mut self, id: JobId, waits_for: Vec<JobDependency>) {
        let Some(job) = self.jobs.get(&id) else {
            return;
        };
        if job.waits_for == waits_for {
            return;
        }

        // The new list is usually the old one without a few entries. Walking both in step leaves only the differences.
        let mut added = waits_for.iter().peekable();
        let mut removed = Vec::new();
        for old in &job.waits_for {
            if added.peek() == Some(&old) {
                added.next();
            } else {
                removed.push(old.job);
            }
        }
        removed.sort_unstable();
        for other in &removed {
            remove_from_index(&mut self.dependents, other, id);
        }

        // A job may be named twice, for its start and for its end.
        let kept = waits_for
            .iter()
            .filter(|dependency| removed.binary_search(&dependency.job).is_ok());
        for dependency in added.chain(kept) {
            let jobs = self.dependents.entry(dependency.job).or_default();
            jobs.insert(id);
        }
        if let Some(job) = self.job_mut(id) {
            job.waits_for = waits_for;
        }
    }
}

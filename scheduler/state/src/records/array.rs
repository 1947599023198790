//! Job arrays: the status and outcome of an array, and the ids and specs of its elements.
//!
//! An array is never placed itself. Its elements become jobs only shortly before they can start. An element's **index**
//! is the number that the user chose. Its **position** counts from 0 among those indices, and determines its job id:
//! the ids that follow the array's own are reserved for its elements.

use std::collections::BTreeMap;
use std::sync::Arc;

use berth_types::{
    ArrayElement, CheckpointSpec, FinalOutcome, IndexRanges, JobId, JobSpec, StartRules,
};
use serde::{Deserialize, Serialize};

use super::{Job, OutcomeCounts, State, outcome_class};

/// The maximum number of failed elements that an array's summary lists.
const MAX_NAMED_FAILURES: usize = 20;

/// The status of an array's elements.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ArrayStatus {
    /// Elements before this position have become jobs, or never will.
    #[serde(rename = "next")]
    pub next_position: u32,
    /// The later positions whose elements were cancelled, or have become jobs out of order.
    pub skipped: IndexRanges,
    /// Elements that have yet to become jobs.
    #[serde(rename = "left")]
    pub uncreated: u32,
    /// Elements that are unfinished jobs.
    pub live: u32,
    /// Live elements that have an attempt.
    pub placed: u32,
    /// Finished elements, indexed by [`outcome_class`].
    pub ended: [u32; 4],
    /// The largest exit code of the failed elements; 0 while none has failed with a code.
    #[serde(rename = "code")]
    pub max_exit_code: i32,
    /// The maximum number of elements placed at a time; 0 for no limit.
    pub limit: u32,
    /// Arrays on which this one depends element by element, with their indices.
    #[serde(rename = "each")]
    pub elementwise_dependencies: Vec<(JobId, IndexRanges)>,
    /// True if the whole array was cancelled.
    #[serde(rename = "stops")]
    pub is_cancelled: bool,
    /// True if the array was submitted at cluster version 8 or later. Older arrays paste their parameters into commands
    /// as text, and keep their old rules for exit codes, so that old logs replay as they did.
    #[serde(default, rename = "has_values")]
    pub follows_v8_rules: bool,
    /// Indices of the first elements that failed or ran out of time, ascending.
    #[serde(default, rename = "failed")]
    pub first_failures: Vec<u32>,
    /// True once an element has been held. Until then, there is no need to scan the elements for holds.
    #[serde(default, rename = "has_held")]
    pub may_have_holds: bool,
}

impl ArrayStatus {
    pub fn is_finished(&self) -> bool {
        self.uncreated == 0 && self.live == 0
    }

    /// True if one more element may become a job.
    pub(crate) fn is_below_limit(&self) -> bool {
        self.limit == 0 || self.live < self.limit
    }

    /// Counts the elements without an attempt, whether or not they have become jobs.
    pub(crate) fn waiting_count(&self) -> u32 {
        self.uncreated + self.live.saturating_sub(self.placed)
    }

    pub(crate) fn ended_counts(&self) -> OutcomeCounts<u32> {
        OutcomeCounts::from_classes(self.ended)
    }

    /// Returns the outcome of an array whose elements have all ended, which is the worst of theirs.
    pub fn outcome(&self) -> FinalOutcome {
        let ended = self.ended_counts();
        if ended.failed > 0 {
            self.failure_outcome()
        } else if ended.timed_out > 0 {
            FinalOutcome::TimedOut
        } else if ended.cancelled > 0 {
            FinalOutcome::Cancelled
        } else {
            FinalOutcome::Completed
        }
    }

    fn failure_outcome(&self) -> FinalOutcome {
        // Elements that were lost or rejected have no exit code, and reporting code 0 would look like success.
        if self.max_exit_code == 0 && self.follows_v8_rules {
            FinalOutcome::NodeLost
        } else {
            FinalOutcome::Failed {
                code: self.max_exit_code,
            }
        }
    }

    /// Returns a text such as `97 completed, 3 failed`.
    pub fn summary(&self) -> String {
        self.summary_with(&self.failed_indices())
    }

    /// The reason with which the array finishes. A `max_failures` of 0 means no limit.
    pub(crate) fn final_reason(&self, failed_list: &str, max_failures: u32) -> String {
        let mut reason = self.summary_with(failed_list);
        if max_failures > 0 && self.failures() >= max_failures {
            reason += &format!("; `max_failures` is {max_failures}");
        }
        reason
    }

    /// Formats the indices of the failed elements, as far as they are recorded.
    pub(crate) fn failed_indices(&self) -> String {
        let indices = IndexRanges::from_sorted(self.first_failures.iter().copied());
        if self.first_failures.len() < self.failures() as usize {
            format!("{indices} and more")
        } else {
            indices.to_string()
        }
    }

    fn summary_with(&self, failed_list: &str) -> String {
        let ended = self.ended_counts();
        let counts = [
            (ended.completed, "completed"),
            (ended.failed, "failed"),
            (ended.cancelled, "cancelled"),
            (ended.timed_out, "timed out"),
        ];
        let parts: Vec<String> = counts
            .into_iter()
            .filter(|(count, _)| *count > 0)
            .map(|(count, name)| format!("{count} {name}"))
            .collect();
        if parts.is_empty() {
            return "no element has ended".to_owned();
        }
        let text = parts.join(", ");
        if self.first_failures.is_empty() {
            text
        } else {
            format!("{text}; failed: {failed_list}")
        }
    }

    /// Elements that have failed or run out of time.
    pub fn failures(&self) -> u32 {
        let ended = self.ended_counts();
        ended.failed.saturating_add(ended.timed_out)
    }

    /// Remembers an element's index for the summary, if it has failed or run out of time.
    pub(crate) fn record_failure(&mut self, index: u32, outcome: FinalOutcome) {
        let has_failed = !matches!(outcome, FinalOutcome::Completed | FinalOutcome::Cancelled);
        if has_failed && self.first_failures.len() < MAX_NAMED_FAILURES {
            let slot = self.first_failures.partition_point(|other| *other < index);
            self.first_failures.insert(slot, index);
        }
    }

    /// Counts `elements` more as having ended with this outcome.
    pub(crate) fn count_ended(&mut self, outcome: FinalOutcome, elements: u32) {
        if let Some(ended) = self.ended.get_mut(outcome_class(outcome)) {
            *ended = ended.saturating_add(elements);
        }
        if let FinalOutcome::Failed { code: exit_code } = outcome {
            // An element that could not start has a negative code, which would lose against the initial 0.
            let replaces_initial = self.max_exit_code == 0 && self.follows_v8_rules;
            self.max_exit_code = if replaces_initial {
                exit_code
            } else {
                self.max_exit_code.max(exit_code)
            };
        }
    }
}

impl Job {
    /// The id of an array's element at a position.
    pub fn element_at(&self, position: u32) -> JobId {
        JobId(self.id.0.saturating_add(1).saturating_add(position.into()))
    }

    /// The id of an array's last element. For any other job, this is its own id.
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
            position >= status.next_position && status.skipped.position(position).is_none()
        })
    }
}

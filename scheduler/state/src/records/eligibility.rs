//! What keeps a job from being looked at for a place: other jobs, people, or being an array, whose elements are looked at instead.

use std::collections::BTreeMap;
use std::sync::Arc;

use berth_types::{Dependency, Element, Indices, JobId, JobSpec, Outcome, StartRules};
use serde::{Deserialize, Serialize};

use super::{Job, State, outcome_class};

/// Most ends that are remembered for jobs that will come after them.
pub const MAX_MISSES: usize = 100_000;

/// Most failed elements that the end of an array names.
const MAX_NAMED_FAILURES: usize = 20;

/// The cluster version from which on jobs come after others.
pub(crate) const ORDER_SINCE: u32 = 6;

/// Why a job waits for somebody's word.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hold {
    /// What led to it.
    pub cause: HoldCause,
    /// For people.
    pub text: String,
}

/// What led to a hold. Kept in snapshots: the list is append-only.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum HoldCause {
    /// Somebody wanted it.
    User,
    /// It waits for what can never be.
    Unmet,
    /// It asks to be started again and again.
    Loop,
    /// It left GPUs idle for longer than its queue allows.
    Idle,
    /// An attempt of it runs that the restored backup lacks.
    Orphaned,
    /// An admin wanted it, and only an admin can release it.
    Admin,
}

/// How far an array is.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ArrayProgress {
    /// Elements before this position have become jobs, or never will.
    pub next: u32,
    /// Positions from there on of elements that were cancelled, or have become jobs out of turn.
    pub skipped: Indices,
    /// Elements that have yet to become jobs.
    pub left: u32,
    /// Elements that are unfinished jobs.
    pub live: u32,
    /// Those of them that have an attempt.
    pub placed: u32,
    /// Elements that are over, by class of outcome.
    pub ended: [u32; 4],
    /// The largest exit code of those that failed.
    pub code: i32,
    /// Most elements that have places at a time; 0 if that does not matter.
    pub limit: u32,
    /// Arrays whose elements go before those of this one, with the indices that they had.
    pub each: Vec<(JobId, Indices)>,
    /// All of it was cancelled.
    pub stops: bool,
    /// Its parameters are values. In an array from before cluster version 8 they are text that is pasted into commands.
    #[serde(default)]
    pub has_values: bool,
    /// Indices of the first elements that failed or ran out of time, ascending.
    #[serde(default)]
    pub failed: Vec<u32>,
    /// Somebody has held one of its elements, so those that are ready must be counted.
    #[serde(default)]
    pub has_held: bool,
}

/// A job that did not end well, or several in a row.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Miss {
    /// The last of them.
    pub last: JobId,
    /// How they ended.
    pub outcome: Outcome,
}

impl ArrayProgress {
    /// True once every element is over.
    pub fn is_over(&self) -> bool {
        self.left == 0 && self.live == 0
    }

    /// True if one more element may become a job.
    pub(crate) fn is_below_limit(&self) -> bool {
        self.limit == 0 || self.live < self.limit
    }

    /// How the array has ended, if all of its elements have.
    pub fn outcome(&self) -> Outcome {
        let [_, failed, cancelled, timed_out] = self.ended;
        if failed > 0 && self.code == 0 && self.has_values {
            Outcome::NodeLost
        } else if failed > 0 {
            Outcome::Failed { code: self.code }
        } else if timed_out > 0 {
            Outcome::TimedOut
        } else if cancelled > 0 {
            Outcome::Cancelled
        } else {
            Outcome::Completed
        }
    }

    /// Such as `97 completed, 3 failed`.
    pub fn told(&self) -> String {
        let names = ["completed", "failed", "cancelled", "timed out"];
        let counts = self.ended.iter().zip(names);
        let told = counts.filter(|(count, _)| **count > 0);
        let told: Vec<String> = told
            .map(|(count, name)| format!("{count} {name}"))
            .collect();
        let failed = Indices::of_numbers(self.failed.iter().copied());
        match (told.is_empty(), self.failed.len()) {
            (true, _) => "no element has ended".to_owned(),
            (false, 0) => told.join(", "),
            (false, named) if named < self.failures() as usize => {
                format!("{}; failed: {failed} and more", told.join(", "))
            }
            (false, _) => format!("{}; failed: {failed}", told.join(", ")),
        }
    }

    /// Elements that have failed or run out of time.
    pub fn failures(&self) -> u32 {
        let [_, failed, _, timed_out] = self.ended;
        failed.saturating_add(timed_out)
    }

    pub(crate) fn note_failure(&mut self, index: u32, outcome: Outcome) {
        let has_failed = !matches!(outcome, Outcome::Completed | Outcome::Cancelled);
        if has_failed && self.failed.len() < MAX_NAMED_FAILURES {
            let at = self.failed.partition_point(|other| *other < index);
            self.failed.insert(at, index);
        }
    }

    pub(crate) fn count(&mut self, outcome: Outcome, elements: u32) {
        if let Some(ended) = self.ended.get_mut(outcome_class(outcome)) {
            *ended = ended.saturating_add(elements);
        }
        if let Outcome::Failed { code } = outcome {
            // An element that could not start has a code below 0, which arrays from before version 8 pass over.
            let is_first = self.code == 0 && self.has_values;
            self.code = if is_first { code } else { self.code.max(code) };
        }
    }
}

impl Job {
    pub(crate) fn is_held_by_admin(&self) -> bool {
        (self.hold.as_ref()).is_some_and(|hold| hold.cause == HoldCause::Admin)
    }

    /// An admin's hold stays whatever else holds the job.
    pub(crate) fn set_hold(&mut self, hold: Hold) {
        if !self.is_held_by_admin() {
            self.hold = Some(Box::new(hold));
        }
    }

    /// True if nothing but room keeps it from an attempt.
    pub fn is_free(&self) -> bool {
        self.array.is_none() && self.service.is_none() && self.may_begin()
    }

    /// True if it waits for nobody and for no image.
    pub fn may_begin(&self) -> bool {
        self.hold.is_none() && self.waits_for.is_empty() && self.spec.awaited_image().is_none()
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

    /// As people name it: `7`, or `7_3` for an element.
    pub fn label(&self) -> String {
        match self.element {
            Some(element) => element.to_string(),
            None => self.id.to_string(),
        }
    }
}

/// What an element asks for: the same as its array, but for what makes that one.
pub fn element_spec(spec: &JobSpec) -> Arc<JobSpec> {
    Arc::new(JobSpec {
        array: None,
        checkpoint: berth_types::CheckpointSpec {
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

    /// The values of an element whose array is not over.
    pub fn parameters_of(&self, element: Element) -> BTreeMap<String, String> {
        let array = self.jobs.get(&element.array);
        let array = array.and_then(|array| array.spec.array.as_ref());
        array.map_or_else(BTreeMap::new, |array| array.values(element.index))
    }

    /// A job as people name it, as far as that is known.
    pub fn label(&self, id: JobId) -> String {
        if let Some(job) = self.jobs.get(&id) {
            return job.label();
        }
        let index = |(array, position): (&Arc<Job>, u32)| {
            let index = array.spec.array.as_ref()?.indices.at(position)?;
            let array = array.id;
            Some(Element { array, index }.to_string())
        };
        let element = self.array_of(id).and_then(index);
        element.unwrap_or_else(|| id.to_string())
    }

    /// True for an element that has yet to become a job.
    pub fn is_to_come(&self, id: JobId) -> bool {
        let progress = |(array, position): (&Arc<Job>, u32)| {
            let progress = array.array.as_ref()?;
            Some(position >= progress.next && progress.skipped.position(position).is_none())
        };
        self.array_of(id).and_then(progress).unwrap_or(false)
    }

    /// How a job that is over did not end well; `None` if it did.
    pub fn miss(&self, id: JobId) -> Option<Outcome> {
        let (_, miss) = self.misses.range(..=id).next_back()?;
        (id <= miss.last).then_some(miss.outcome)
    }

    pub(crate) fn note_miss(&mut self, first: JobId, last: JobId, outcome: Outcome) {
        if self.cluster_version < ORDER_SINCE {
            return;
        }
        if outcome != Outcome::Completed {
            self.misses.insert(first, Miss { last, outcome });
        }
        while self.misses.len() > MAX_MISSES {
            let Some((first, miss)) = self.misses.get_min().map(|(f, m)| (*f, *m)) else {
                return;
            };
            self.misses.remove(&first);
            self.misses_from = self.misses_from.max(miss.last.0.saturating_add(1));
        }
    }

    /// Nodes that a job names are told apart from others for as long as it is there.
    pub(crate) fn name_nodes(&mut self, job: &Job, comes: bool) {
        let groups = job.spec.groups.iter();
        let names = groups.flat_map(|group| group.nodes.iter().chain(&group.exclude_nodes));
        for name in names {
            let count = self.named.get(name).copied().unwrap_or(0);
            let count = if comes {
                count + 1
            } else {
                count.saturating_sub(1)
            };
            match count {
                0 => _ = self.named.remove(name),
                _ => _ = self.named.insert(name.clone(), count),
            }
            let node = self.node_ids.get(name).copied();
            let is_named = count > 0;
            let node = node.and_then(|id| self.nodes.get_mut(&id));
            if let Some(node) = node.filter(|node| node.named != is_named) {
                Arc::make_mut(node).named = is_named;
            }
        }
    }

    /// A job is over: nobody goes before or after it any more.
    pub(crate) fn leave_order(&mut self, id: JobId) {
        self.set_waits_for(id, Vec::new());
        self.arrays.remove(&id);
        self.importing.remove(&id);
        let Some(job) = self.jobs.get(&id).cloned() else {
            return;
        };
        self.name_nodes(&job, false);
        for pod in job.spec.pods.iter().flat_map(|pods| &pods.members) {
            self.pods.remove(&pod.uid);
        }
        if job.service.is_some() {
            let name = berth_types::ServiceName::of(&job.spec);
            let others = self.served.remove(&name).map(|ids| ids.without(&id));
            self.served
                .extend(others.filter(|ids| !ids.is_empty()).map(|ids| (name, ids)));
        }
        if !job.spec.starts.one_at_a_time {
            return;
        }
        let key = (job.spec.user.clone(), job.spec.name.clone());
        let is_empty = self.singles.get_mut(&key).is_some_and(|jobs| {
            jobs.remove(&id);
            jobs.is_empty()
        });
        if is_empty {
            self.singles.remove(&key);
        }
    }

    /// What a job still waits for.
    pub(crate) fn set_waits_for(&mut self, id: JobId, waits_for: Vec<Dependency>) {
        let Some(job) = self.jobs.get(&id) else {
            return;
        };
        if job.waits_for == waits_for {
            return;
        }
        // As a rule the new list is the old one without a few, and only those are looked up.
        let mut added = waits_for.iter().peekable();
        let dropped = job
            .waits_for
            .iter()
            .filter(|old| added.next_if_eq(old).is_none());
        let mut gone = Vec::from_iter(dropped.map(|old| old.job));
        gone.sort_unstable();
        for other in &gone {
            let is_empty = self.followers.get_mut(other).is_some_and(|jobs| {
                jobs.remove(&id);
                jobs.is_empty()
            });
            if is_empty {
                self.followers.remove(other);
            }
        }
        // A job may be named twice, for its start and for its end.
        let kept = waits_for
            .iter()
            .filter(|own| gone.binary_search(&own.job).is_ok());
        for dependency in added.chain(kept) {
            let jobs = self.followers.entry(dependency.job).or_default();
            jobs.insert(id);
        }
        if let Some(job) = self.job_mut(id) {
            job.waits_for = waits_for;
        }
    }
}

//! Jobs that are submitted together, whole or not at all, and that name each other.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::job::name_faults;
use crate::job_rules::MAX_DEPENDENCIES;
use crate::{Fault, JobId, JobSpec, When};

/// Most jobs of a workflow; an array counts as one.
pub const MAX_WORKFLOW_JOBS: usize = 10_000;
/// Most bytes of a workflow, which is one entry of the log.
pub const MAX_WORKFLOW_BYTES: usize = 15 << 20;
/// Most keys that a fault lists.
const LISTED: usize = 8;

/// What a user submits in one call.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Workflow {
    /// For people. If it is empty, the jobs are not listed as a workflow.
    pub name: String,
    /// In any order.
    pub jobs: Vec<WorkflowJob>,
}

/// A job, and the names of those that come first.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WorkflowJob {
    /// What the other jobs call it; may be empty if there are none.
    pub key: String,
    /// The job itself.
    pub spec: Arc<JobSpec>,
    /// Jobs that come first, beside those that `spec` names by their ids.
    pub after: Vec<After>,
}

/// A job that comes first, by name.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct After {
    /// The key or name of a job of the same workflow; otherwise an id, an element such as `7_3`, or the name of one of the user's jobs.
    pub name: String,
    /// What it must have done.
    pub when: When,
}

/// Finds the jobs of a workflow by what `after` calls them.
struct Names<'a> {
    keys: BTreeMap<&'a str, usize>,
    names: BTreeMap<&'a str, Vec<usize>>,
}

impl<'a> Names<'a> {
    fn of(workflow: &'a Workflow) -> Self {
        let (mut keys, mut names) = (BTreeMap::new(), BTreeMap::<_, Vec<usize>>::new());
        for (index, job) in workflow.jobs.iter().enumerate() {
            keys.entry(job.key.as_str()).or_insert(index);
            names.entry(job.spec.name.as_str()).or_default().push(index);
        }
        Self { keys, names }
    }

    /// What a job means by a name: `Err` if there are several. Its own name means an earlier job of that name.
    fn find(&self, name: &str, asker: usize) -> Result<Option<usize>, ()> {
        if let Some(index) = self.keys.get(name) {
            return Ok(Some(*index));
        }
        let named = self.names.get(name).into_iter().flatten();
        let mut others = named.filter(|index| **index != asker);
        match (others.next(), others.next()) {
            (only, None) => Ok(only.copied()),
            _ => Err(()),
        }
    }
}

/// In which order the jobs of a workflow get their ids, and whom they wait for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Graph {
    /// Indices of the jobs: each behind those that it names, otherwise as they were given.
    pub order: Vec<usize>,
    /// By job and item of its `after`: the index of the job that is meant, or `None` for one outside the workflow.
    pub meant: Vec<Vec<Option<usize>>>,
}

impl Workflow {
    /// The first cluster version whose masters know all that it says.
    pub fn since(&self) -> u32 {
        let each = self.jobs.iter().map(|job| job.spec.since());
        each.fold(crate::job_rules::RELEASE_0_3, u32::max)
    }

    /// What its jobs have as [`StartRules::workflow`](crate::StartRules::workflow) when it is submitted under this key.
    pub fn id(&self, key: u128) -> String {
        match self.name.is_empty() {
            true => String::new(),
            false => format!("{}-{key:032x}", self.name),
        }
    }

    /// A fault of one of its jobs, with the job's key before its field.
    pub fn fault_of(&self, index: usize, fault: Fault) -> Fault {
        match self.jobs.get(index).filter(|job| !job.key.is_empty()) {
            Some(job) => fault.within(&format!("jobs.{}", job.key)),
            None => fault,
        }
    }

    /// How its jobs depend on each other.
    ///
    /// # Errors
    /// What is wrong with the workflow as a whole; the faults of each spec are its own to tell.
    pub fn graph(&self) -> Result<Graph, Vec<Fault>> {
        if !(1..=MAX_WORKFLOW_JOBS).contains(&self.jobs.len()) {
            return Err(vec![count_fault(self.jobs.len())]);
        }
        let mut faults = Vec::new();
        if !self.name.is_empty() {
            name_faults("name", &self.name, &mut faults);
        }
        let names = Names::of(self);
        let meant = (0..self.jobs.len()).map(|index| self.meant_by(index, &names, &mut faults));
        let meant: Vec<_> = meant.collect();
        if !faults.is_empty() {
            return Err(faults);
        }
        let order = sorted(&meant);
        match order.len() == self.jobs.len() {
            true => Ok(Graph { order, meant }),
            false => Err(vec![self.circle(&meant, &order)]),
        }
    }

    fn meant_by(
        &self,
        index: usize,
        names: &Names<'_>,
        faults: &mut Vec<Fault>,
    ) -> Vec<Option<usize>> {
        let job = &self.jobs[index];
        let key = format!("jobs[{index}].key");
        if names.keys.get(job.key.as_str()) != Some(&index) {
            let what = format!("another job has the key `{}`, too", job.key.escape_debug());
            faults.push(Fault::new(key, what, "give each job a key of its own"));
        } else if job.key.is_empty() && self.jobs.len() > 1 {
            faults.push(Fault::new(key, "empty", "give each job a key of its own"));
        }
        let mut wrong = |what: String, hint: String| {
            faults.push(self.fault_of(index, Fault::new("after", what, hint)));
        };
        let count = job.after.len() + job.spec.starts.after.len();
        if count > MAX_DEPENDENCIES {
            wrong(
                format!("{count} jobs"),
                format!("at most {MAX_DEPENDENCIES}"),
            );
            return Vec::new();
        }
        let mut meant = Vec::with_capacity(job.after.len());
        for After { name, when } in &job.after {
            if *when == When::Each && job.spec.array.is_none() {
                let what = "`each` is for the elements of an array, and this job is none";
                wrong(what.into(), "use `ok`, or add `array`".into());
            }
            if name.is_empty() {
                wrong("an empty name".into(), "name a job, or drop it".into());
            }
            meant.push(names.find(name, index).unwrap_or_else(|()| {
                let what = format!("several jobs are called `{}`", name.escape_debug());
                wrong(what, "give the key of one".into());
                None
            }));
        }
        meant
    }

    /// Names the jobs of one circle, and not all that wait behind it.
    fn circle(&self, meant: &[Vec<Option<usize>>], order: &[usize]) -> Fault {
        let sorted: BTreeSet<usize> = order.iter().copied().collect();
        let is_left = |index: &usize| !sorted.contains(index);
        let (mut path, mut seen) = (Vec::new(), BTreeMap::new());
        let mut next = (0..self.jobs.len()).find(is_left);
        while let Some(index) = next {
            if let Some(start) = seen.insert(index, path.len()) {
                path.drain(..start);
                break;
            }
            path.push(self.jobs[index].key.as_str());
            next = meant[index].iter().flatten().copied().find(is_left);
        }
        let more = if path.len() > LISTED { ", …" } else { "" };
        path.truncate(LISTED);
        let what = match path.as_slice() {
            [only] => format!("{only} waits for itself"),
            keys => format!("{}{more} wait for each other", keys.join(", ")),
        };
        Fault::new("jobs", what, "one of them has to come first")
    }

    /// The id of each job, as they were given, if the first in the order has this one.
    pub fn ids(&self, graph: &Graph, first: JobId) -> Vec<JobId> {
        let (mut ids, mut next) = (vec![first; self.jobs.len()], first);
        for index in &graph.order {
            ids[*index] = next;
            next = self.jobs[*index].spec.id_behind(next);
        }
        ids
    }
}

/// The fault of a workflow with no job, or with too many.
pub fn count_fault(jobs: usize) -> Fault {
    let hint = format!("1 to {MAX_WORKFLOW_JOBS}; an array of any size counts as one job");
    Fault::new("jobs", format!("{jobs} jobs"), hint)
}

/// Kahn's topological sort. What is in or behind a circle is left out.
fn sorted(meant: &[Vec<Option<usize>>]) -> Vec<usize> {
    let mut followers = vec![Vec::new(); meant.len()];
    let mut waits = vec![0usize; meant.len()];
    for (index, before) in meant.iter().enumerate() {
        for other in before.iter().flatten() {
            followers[*other].push(index);
            waits[index] += 1;
        }
    }
    let free = (0..meant.len()).filter(|index| waits[*index] == 0);
    let mut free: BinaryHeap<_> = free.map(Reverse).collect();
    let mut order = Vec::with_capacity(meant.len());
    while let Some(Reverse(index)) = free.pop() {
        order.push(index);
        for follower in &followers[index] {
            waits[*follower] -= 1;
            if waits[*follower] == 0 {
                free.push(Reverse(*follower));
            }
        }
    }
    order
}

impl JobSpec {
    /// The next free id if this job has `id`: the elements of an array have those behind it.
    pub fn id_behind(&self, id: JobId) -> JobId {
        let elements = self.array.as_ref().map_or(0, |array| array.len());
        JobId(id.0.saturating_add(1).saturating_add(elements.into()))
    }
}

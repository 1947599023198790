//! Lets jobs share equal specs, or the equal parts of their specs. Loops and sweeps submit many similar jobs, and the
//! spec is most of a job's memory. Sharing never changes a value, so masters need not agree on it.

use std::collections::BTreeMap;
use std::sync::Arc;

use berth_types::JobSpec;

use super::{Job, RequestKey, State};
use crate::command::{Command, LogEntry};

/// The number of latest jobs that are searched for an equal spec, since a user's sweeps interleave.
const RECENT_SPECS: usize = 8;

impl State {
    /// Shares the parts of a decoded entry's specs. `apply` only borrows the entry, and would have to copy them for it.
    pub fn share_submitted_specs(&self, entry: &mut LogEntry) {
        let mut previous = self.jobs.get_max().map(|(_, job)| &*job.spec);
        for command in &mut entry.commands {
            if let Command::SubmitJob { spec, .. } = command {
                if let Some(previous) = previous {
                    share_parts(spec, previous);
                }
                previous = Some(spec);
            }
        }
    }

    /// Lets a new job share an equal spec, or else the equal parts of the newest job's spec.
    pub(crate) fn share_spec(&self, job: &mut Job) {
        if let Some(equal) = self.equal_spec(job) {
            job.spec = equal;
        } else if let Some((_, newest)) = self.jobs.get_max() {
            share_parts(&mut job.spec, &newest.spec);
        }
    }

    /// Searches the latest jobs, and the latest ones in this job's request group, for an equal spec.
    fn equal_spec(&self, job: &Job) -> Option<Arc<JobSpec>> {
        let mut is_one_request = true;
        for Job { spec, .. } in self.jobs.values().rev().take(RECENT_SPECS).map(Arc::as_ref) {
            if *spec == job.spec {
                return Some(Arc::clone(spec));
            }
            is_one_request =
                is_one_request && spec.groups == job.spec.groups && spec.user == job.spec.user;
        }
        if is_one_request {
            return None;
        }
        let group = self.request_groups.get(&self.request_key_of(job))?;
        let recent = group.iter().rev().take(RECENT_SPECS);
        let mut specs = recent.filter_map(|key| Some(&self.jobs.get(&key.job)?.spec));
        specs.find(|spec| **spec == job.spec).cloned()
    }

    /// Shares equal specs again after a snapshot, which has a copy for each job.
    pub(crate) fn share_specs(&mut self) {
        let mut latest: BTreeMap<RequestKey, Vec<Arc<JobSpec>>> = BTreeMap::new();
        for id in self.jobs.keys().copied().collect::<Vec<_>>() {
            let job = Arc::make_mut(&mut self.jobs[&id]);
            let recent = latest.entry(RequestKey::for_job(job, None)).or_default();
            if let Some(equal) = recent.iter().find(|spec| **spec == job.spec) {
                job.spec = Arc::clone(equal);
                continue;
            }
            if let Some(newest) = recent.first() {
                share_parts(&mut job.spec, newest);
            }
            recent.truncate(RECENT_SPECS - 1);
            recent.insert(0, Arc::clone(&job.spec));
        }
    }
}

/// Replaces the parts of `spec` that equal those of `other` with pointers to them.
fn share_parts(spec: &mut Arc<JobSpec>, other: &JobSpec) {
    // The parts are `Arc`s, so cloning an equal one shares it.
    fn share<T: Clone + PartialEq>(part: &mut T, other: &T) {
        if part == other {
            part.clone_from(other);
        }
    }
    // `make_mut` may copy the spec, which is not worthwhile if it has little to share.
    let is_bare = spec.origin.is_none() && spec.requested.is_none() && spec.launcher.is_none();
    if is_bare && spec.env.is_empty() && Arc::strong_count(spec) > 1 {
        return;
    }
    let spec = Arc::make_mut(spec);
    share(&mut spec.origin, &other.origin);
    share(&mut spec.requested, &other.requested);
    share(&mut spec.authorization, &other.authorization);
    share(&mut spec.launcher, &other.launcher);
    share(&mut spec.setup, &other.setup);
    share(&mut spec.accounting, &other.accounting);
    share(&mut spec.env, &other.env);
    share(&mut spec.labels, &other.labels);
    if spec.groups == other.groups {
        spec.groups.clone_from(&other.groups);
    } else if spec.groups.iter().any(|group| group.layout.is_some()) {
        for (group, other) in spec.groups.iter_mut().zip(&other.groups) {
            share(&mut group.layout, &other.layout);
        }
    }
}

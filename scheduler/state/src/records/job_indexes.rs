//! Maintains the indexes by which `apply` looks up jobs: image imports, arrays, services, dependents, named nodes, pods
//! and singletons.

use std::sync::Arc;

use berth_types::{JobDependency, JobId, ServiceName};
use imbl::{OrdMap, OrdSet};

use super::{Job, JobKind, State};

impl State {
    /// Adds a job to each index that applies to it.
    pub(crate) fn index_job(&mut self, job: &Job) {
        if job.spec.unpinned_image().is_some() {
            self.importing.insert(job.id);
        }
        if job.kind().is_array() {
            self.arrays.insert(job.id);
        }
        if job.kind() == JobKind::Service {
            let name = ServiceName::from_spec(&job.spec);
            self.services.entry(name).or_default().insert(job.id);
        }
        for dependency in &job.waits_for {
            let dependents = self.dependents.entry(dependency.job).or_default();
            dependents.insert(job.id);
        }
        self.count_node_references(job, true);
        self.index_environment(job);
        for pod in job.spec.pods.iter().flat_map(|pods| &pods.members) {
            self.pods.insert(pod.uid.clone(), job.id);
        }
        if job.spec.starts.one_at_a_time {
            let key = (job.spec.user.clone(), job.spec.name.clone());
            self.singletons.entry(key).or_default().insert(job.id);
        }
    }

    /// Undoes `index_job`. The job's record must still exist.
    pub(crate) fn unindex_job(&mut self, id: JobId) {
        self.set_waits_for(id, Vec::new());
        self.arrays.remove(&id);
        self.importing.remove(&id);
        let Some(job) = self.jobs.get(&id).cloned() else {
            return;
        };
        self.count_node_references(&job, false);
        self.unindex_environment(&job);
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

        // One job may be awaited twice, for its start and for its end. It stays indexed while either remains.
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

/// Removes a job from the set under `key`, and drops the set once it is empty.
fn remove_from_index<K: Ord + Clone>(index: &mut OrdMap<K, OrdSet<JobId>>, key: &K, id: JobId) {
    if let Some(jobs) = index.get_mut(key) {
        jobs.remove(&id);
        if jobs.is_empty() {
            index.remove(key);
        }
    }
}

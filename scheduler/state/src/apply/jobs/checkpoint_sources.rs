//! Hands a job's last durable checkpoint to those that name it in `checkpoint.from`. They wait for it as a dependency.

use std::sync::Arc;

use berth_types::inheritance::{CheckpointInheritance, InheritedCheckpoint};
use berth_types::{JobId, JobSpec};

use crate::apply::transition::Transition;

/// The job whose checkpoint this one has yet to get.
pub(super) fn awaited_source(spec: &JobSpec) -> Option<JobId> {
    let source = spec.checkpoint.source_job()?;
    spec.inherited_checkpoints().is_empty().then_some(source)
}

impl Transition<'_> {
    /// True until the job and its last upload have ended.
    pub(super) fn may_add_checkpoints(&self, source: JobId) -> bool {
        let store = self.state.job_stores.get(&source);
        self.state.job(source).is_some()
            || store.is_some_and(|store| store.pending_uploads().next().is_some())
    }

    /// Returns whether the job has inherited now. It cannot wait for its other dependencies, since the source's store
    /// leaves the state soon.
    pub(super) fn inherit_from_source(&mut self, id: JobId, source: JobId) -> bool {
        let (Some(job), Some(store)) = (self.state.job(id), self.state.job_stores.get(&source))
        else {
            return false;
        };
        let (Some(ended), Some(last)) = (&store.ended, store.checkpoints.first()) else {
            return false;
        };
        if self.may_add_checkpoints(source) || ended.spec.user != job.spec.user {
            return false;
        }
        let site_store = if last.epoch.0 == 0 {
            ended.spec.groups.iter().any(|group| group.needs.site_store)
        } else {
            !ended.spec.checkpoint.has_store_dir()
        };
        let checkpoint = InheritedCheckpoint::from_store(last.clone());
        // An array only passes it on.
        if let Some(job) = self.state.job_mut(id)
            && !job.kind().is_array()
        {
            job.checkpoints.push(checkpoint.record.clone());
        }
        let inherits = Arc::new(CheckpointInheritance {
            from_jobs: Vec::new(),
            checkpoints: vec![checkpoint],
            ..Default::default()
        });
        self.amend_spec(id, |spec| {
            spec.checkpoint.inherits = Some(Arc::clone(&inherits));
            for group in &mut spec.groups {
                group.needs.site_store = site_store;
            }
        });
        true
    }

    /// Follows the loss of a job's last checkpoint, for which an older one must not pass.
    pub(in crate::apply) fn abandon_heirs(&mut self, source: JobId) {
        let reason = format!(
            "the last checkpoint of job {} has not reached its store",
            self.state.label(source)
        );
        let dependents = self.state.dependents.get(&source).cloned();
        for id in dependents.into_iter().flatten() {
            if self
                .state
                .job(id)
                .is_some_and(|job| awaited_source(&job.spec) == Some(source))
            {
                self.on_unsatisfiable(id, &reason);
            }
        }
    }
}

//! A submission that changes only service-level settings adopts the running replicas.
//!
//! One that changes nothing replaces them, since that is how people load code or weights that Berth cannot see.

use std::sync::Arc;

use berth_codec::Layout;
use berth_types::{JobId, JobSpec, Outcome, ServiceSpec};

use super::coverage::{equivalent_count, inherited_count};
use crate::apply::transition::Transition;
use crate::codec::short_hash;
use crate::command::RELEASE_0_5;
use crate::{Job, ServiceProgress, State, replica_spec};

/// A hash of the settings that can change without a restart. The fields are listed, so that a new one leaves stored hashes valid.
fn settings_hash(spec: &JobSpec) -> Option<u128> {
    let service = spec.service.as_ref()?;
    let submitted = spec.as_submitted();
    let settings = (
        (
            service.min_replicas,
            service.max_replicas,
            service.max_concurrency,
        ),
        (service.share_ppm, service.within_ms),
        (service.start_timeout_ms, service.drain_ms, service.in_place),
        (submitted.priority, submitted.time_limit_ms),
    );
    Some(short_hash(&berth_codec::to_vec(Layout::Growing, &settings)))
}

/// The part of a service's spec that only new replicas can have.
fn replica_template(service: &JobSpec) -> JobSpec {
    let mut spec = Arc::unwrap_or_clone(replica_spec(&service.as_submitted()));
    spec.queue.clone_from(&service.queue);
    (spec.priority, spec.notify) = (0, None);
    let mut clearance = Arc::unwrap_or_clone(spec.clearance.unwrap_or_default());
    clearance.is_unprivileged = false;
    spec.clearance = Some(Arc::new(clearance));
    spec.service = spec.service.map(|service| {
        Arc::new(ServiceSpec {
            ready: service.ready.clone(),
            live: service.live.clone(),
            files_digest: service.files_digest,
            ..ServiceSpec::default()
        })
    });
    // The digest stands for the upload, whose archive may hold the edited job file.
    if let Some(upload) = spec
        .setup
        .as_mut()
        .and_then(|setup| Arc::make_mut(setup).upload.as_mut())
    {
        *upload = Default::default();
        if let Some(origin) = &mut spec.origin {
            Arc::make_mut(origin).directory.clear();
        }
    }
    spec
}

/// True if `new` differs from `old` in service-level settings, and in nothing else.
pub(super) fn can_adopt(state: &State, old: &Job, new: &Job) -> bool {
    let (Some(before), Some(after), Some(spec)) = (&old.service, &new.service, &new.spec.service)
    else {
        return false;
    };
    let mut secrets = new.spec.setup.iter().flat_map(|setup| setup.secret_names());
    let has_new_secret = secrets.any(|name| {
        let secret = state.secrets.get(&(new.spec.user.clone(), name.clone()));
        secret.is_none_or(|secret| secret.set_ms > old.submitted_ms)
    });
    // The digest dates from the submission, and a job that this one waited for may have written new weights.
    let starts = &new.spec.starts;
    let is_deferred = !starts.after.is_empty() || starts.held || starts.begin_ms > new.submitted_ms;
    spec.files_digest.is_some()
        && (before.settings_hash != after.settings_hash || old.spec.notify != new.spec.notify)
        && before.failures == 0
        && !has_new_secret
        && !is_deferred
        && replica_template(&old.spec) == replica_template(&new.spec)
}

impl Transition<'_> {
    /// Gives a submitted job its [`ServiceProgress`], if it is a service.
    pub(in crate::apply) fn init_service(&self, job: &mut Job) {
        job.service = job.spec.service.as_ref().map(|_| Box::default());
        let Some(service) = &mut job.service else {
            return;
        };
        if self.state.cluster_version >= RELEASE_0_5 {
            service.settings_hash = settings_hash(&job.spec);
        } else if let Some(spec) = job.spec.without_files_digest() {
            // Older masters drop the field, and all must have the same state.
            job.spec = Arc::new(spec);
        }
    }

    /// Moves the replicas and the progress of `old` to `new`, which has just begun, and ends `old`.
    pub(super) fn adopt_replicas(&mut self, old: &Job, new: &Job) {
        let Some(before) = old.service.as_deref() else {
            return;
        };
        for id in &before.replicas {
            self.amend_spec(*id, |spec| {
                spec.service.clone_from(&new.spec.service);
                spec.notify.clone_from(&new.spec.notify);
                spec.clearance.clone_from(&new.spec.clearance);
                spec.priority = new.spec.own_priority().saturating_add(spec.qos_priority());
            });
            if let Some(of) = self.state.job_mut(*id).and_then(|job| job.replica.as_mut()) {
                of.service = new.id;
            }
        }
        if let Some(service) = self.service_mut(new.id) {
            *service = ServiceProgress {
                begun: service.begun,
                settings_hash: service.settings_hash,
                wanted: inherited_count(&old.spec, before.wanted, &new.spec),
                ..before.clone()
            };
        }
        if let Some(job) = self.state.job_mut(new.id) {
            job.restarts = old.restarts;
        }
        if let Some(service) = self.service_mut(old.id) {
            service.replicas.clear();
        }
        self.retire(old.id, new.id);
        let text = format!(
            "keeps the replicas of job {}: only service-level settings differ",
            old.id
        );
        self.job_event("service.begun", new.id, &text);
        if before.is_proven() {
            self.begin_serving(new.id);
        }
    }

    /// An update fails halfway. Its ready replicas go to `old`, and serve until that has replaced them one by one.
    pub(super) fn hand_back_replicas(&mut self, failed: &Job, old: &Job) {
        let (Some(progress), Some(spec)) = (&failed.service, &failed.spec.service) else {
            return;
        };
        // Otherwise the GPUs that the failed replicas leave may not suffice, and the rollback would never end.
        let has_room = !spec.in_place
            && equivalent_count(&failed.spec, 1, &old.spec)
                == equivalent_count(&old.spec, 1, &failed.spec);
        if self.state.cluster_version < RELEASE_0_5 || !progress.has_passed() || !has_room {
            return;
        }
        let ready = self.state.replicas_of(progress).filter(|job| job.serves());
        let ready = Vec::from_iter(ready.map(|job| job.id));
        for id in &ready {
            if let Some(of) = self.state.job_mut(*id).and_then(|job| job.replica.as_mut()) {
                (of.service, of.is_outdated) = (old.id, true);
            }
        }
        if let Some(service) = self.service_mut(failed.id) {
            service.replicas.retain(|id| !ready.contains(id));
        }
        if let Some(service) = self.service_mut(old.id) {
            service.replicas.extend(ready);
        }
    }

    /// Ends a version that has no replicas left.
    pub(super) fn retire(&mut self, old: JobId, new: JobId) {
        self.stop_service(
            old,
            Outcome::Completed,
            format!("job {new} has replaced it"),
        );
    }
}

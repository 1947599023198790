//! Moves running replicas between the versions of a service.
//!
//! A submission that changes only service-level settings adopts the running replicas. A submission that changes nothing
//! replaces them, since that is how people load code or weights that Berth cannot see.

use std::sync::Arc;

use berth_codec::RecordLayout;
use berth_types::{FinalOutcome, JobId, JobSpec, ServiceSpec};

use super::coverage::{equivalent_count, inherited_count};
use crate::apply::transition::Transition;
use crate::codec::short_hash;
use crate::command::RELEASE_0_5;
use crate::{Job, ServiceStatus, State, replica_spec};

/// A hash of the settings that can change without a restart. The fields are listed, so that a new one leaves stored
/// hashes valid.
fn settings_hash(spec: &JobSpec) -> Option<u128> {
    let service = spec.service.as_ref()?;
    let submitted = spec.as_submitted();
    // The order of these fields is part of the stored hash.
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
    let bytes = berth_codec::to_vec(RecordLayout::Growing, &settings);
    Some(short_hash(&bytes))
}

/// Returns the part of a service's spec that can change only by replacing the replicas.
fn replica_template(service: &JobSpec) -> JobSpec {
    let mut spec = Arc::unwrap_or_clone(replica_spec(&service.as_submitted()));
    spec.queue.clone_from(&service.queue);
    spec.priority = 0;
    spec.notify = None;
    let mut authorization = Arc::unwrap_or_clone(spec.authorization.unwrap_or_default());
    authorization.is_unprivileged = false;
    spec.authorization = Some(Arc::new(authorization));
    spec.service = spec.service.map(|service| {
        Arc::new(ServiceSpec {
            ready: service.ready.clone(),
            live: service.live.clone(),
            files_digest: service.files_digest,
            ..ServiceSpec::default()
        })
    });
    // The digest stands for the upload, whose archive may hold the edited job file.
    if let Some(setup) = &mut spec.setup
        && let Some(upload) = &mut Arc::make_mut(setup).upload
    {
        *upload = Default::default();
        if let Some(origin) = &mut spec.origin {
            Arc::make_mut(origin).directory.clear();
        }
    }
    spec
}

/// True if `new` may keep the replicas of `old`: only service-level settings differ, and a restart would load nothing
/// new.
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
    let has_new_settings =
        before.settings_hash != after.settings_hash || old.spec.notify != new.spec.notify;
    // Without a digest, there is no way to tell that the files are unchanged.
    spec.files_digest.is_some()
        && has_new_settings
        && before.failures == 0
        && !has_new_secret
        && !is_deferred
        && replica_template(&old.spec) == replica_template(&new.spec)
}

impl Transition<'_> {
    /// Gives a submitted job its [`ServiceStatus`], if it is a service.
    pub(in crate::apply) fn init_service(&self, job: &mut Job) {
        if job.spec.service.is_none() {
            return;
        }
        let service = job.service.insert(Box::default());
        if self.state.cluster_version >= RELEASE_0_5 {
            service.settings_hash = settings_hash(&job.spec);
        } else if let Some(spec) = job.spec.without_files_digest() {
            // Older masters drop the field, and all must have the same state.
            job.spec = Arc::new(spec);
        }
    }

    /// Moves the replicas and the status of `old` to `new`, which has just begun, and ends `old`.
    pub(super) fn adopt_replicas(&mut self, old: &Job, new: &Job) {
        let Some(before) = old.service.as_deref() else {
            return;
        };
        for id in &before.replicas {
            self.amend_spec(*id, |spec| {
                spec.service.clone_from(&new.spec.service);
                spec.notify.clone_from(&new.spec.notify);
                spec.authorization.clone_from(&new.spec.authorization);
                spec.priority = new.spec.base_priority().saturating_add(spec.qos_priority());
            });
            if let Some(status) = self.replica_mut(*id) {
                status.service = new.id;
            }
        }
        if let Some(service) = self.service_mut(new.id) {
            *service = ServiceStatus {
                start_order: service.start_order,
                settings_hash: service.settings_hash,
                desired: inherited_count(&old.spec, before.desired, &new.spec),
                ..before.clone()
            };
        }
        if let Some(job) = self.state.job_mut(new.id) {
            job.restarts = old.restarts;
        }

        if let Some(service) = self.service_mut(old.id) {
            service.replicas.clear();
        }
        self.retire_version(old.id, new.id);
        let text = format!(
            "keeps the replicas of job {}: only service-level settings differ",
            old.id
        );
        self.job_event("service.begun", new.id, &text);
        if before.has_been_ready() {
            self.begin_serving(new.id);
        }
    }

    /// Hands the ready replicas of a half-finished, failed update to `old`. They serve until `old` has replaced them
    /// one by one.
    pub(super) fn hand_back_replicas(&mut self, failed: &Job, old: &Job) {
        let (Some(failed_status), Some(spec)) = (&failed.service, &failed.spec.service) else {
            return;
        };
        if self.state.cluster_version < RELEASE_0_5 || !failed_status.can_take_over() {
            return;
        }
        // Counts are rounded up, so they agree in both directions only for replicas of equal size.
        let is_same_size = equivalent_count(&failed.spec, 1, &old.spec)
            == equivalent_count(&old.spec, 1, &failed.spec);
        if spec.in_place || !is_same_size {
            // The GPUs that the failed replicas leave may not suffice, and the rollback would never end.
            return;
        }

        let replicas = self.state.replicas_of(failed_status);
        let ready = replicas.filter(|job| job.is_serving());
        let ready = Vec::from_iter(ready.map(|job| job.id));
        for id in &ready {
            if let Some(status) = self.replica_mut(*id) {
                status.service = old.id;
                status.is_outdated = true;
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
    pub(super) fn retire_version(&mut self, old: JobId, new: JobId) {
        let reason = format!("job {new} has replaced it");
        self.stop_service(old, FinalOutcome::Completed, reason);
    }
}

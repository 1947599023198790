//! Services: what is said about them. `review` makes and cancels their replicas, and `replicas` follows each one's life.

mod adoption;
mod coverage;
mod keys;
mod reconcile;
mod replicas;

use std::ops::RangeInclusive;
use std::sync::Arc;

use berth_types::{JobId, JobSpec, Outcome, ServiceName};

use super::Rejection;
use super::attempts::lifecycle::by;
use super::transition::{Transition, short};
use crate::command::{RELEASE_0_5, ServiceOrder};
use crate::{Job, ServiceProgress};

pub(super) use replicas::pause_ms;

impl Transition<'_> {
    pub(super) fn serve(&mut self, order: &ServiceOrder) -> Result<(), Rejection> {
        match order {
            ServiceOrder::SetReplicas {
                job,
                wanted,
                because,
            } => self.set_replicas(*job, *wanted, because),
            ServiceOrder::RecordReadiness {
                job,
                epoch,
                readiness,
            } => self.record_readiness(*job, *epoch, readiness),
            ServiceOrder::RecordRoleReadiness(key, readiness) => {
                self.record_role_readiness(*key, readiness)
            }
            ServiceOrder::Expire(job) => {
                self.known_job(*job)?;
                self.stop_service(
                    *job,
                    Outcome::TimedOut,
                    "its time limit was reached".to_owned(),
                );
                Ok(())
            }
            ServiceOrder::ChangeKey(key) => self.change_key(key),
            ServiceOrder::UpdateKey(update) => self.update_key(update),
            ServiceOrder::RecordUnresponsive(replica, epoch) => {
                self.record_unresponsive(*replica, *epoch)
            }
            ServiceOrder::Replace(replica) => {
                self.known_job(*replica)?;
                self.replace_replica(*replica);
                Ok(())
            }
            ServiceOrder::RecordKeyUsage(rows) => {
                self.record_key_usage(rows);
                Ok(())
            }
            ServiceOrder::Release { replica, because } => self.release_replica(*replica, because),
            ServiceOrder::SetCanary(job, is_canary) => {
                self.known_job(*job)?;
                let service = self.service_mut(*job).ok_or(Rejection::NoService(*job))?;
                service.is_canary = *is_canary && (service.is_canary || !service.is_proven());
                Ok(())
            }
            ServiceOrder::RollBack(job, why) => {
                let name = ServiceName::of(&self.known_job(*job)?.spec);
                self.roll_back(*job, &name, &short(why));
                Ok(())
            }
        }
    }

    /// To be changed. Its replicas are looked at afterwards.
    fn service_mut(&mut self, id: JobId) -> Option<&mut ServiceProgress> {
        self.look_at_service(id);
        self.state.job_mut(id)?.service.as_deref_mut()
    }

    /// Of a service or a replica; nothing for any other job.
    pub(super) fn look_at_service(&mut self, id: JobId) {
        if self.state.served.is_empty() {
            return;
        }
        let spec = self.state.job(id).map(|job| &job.spec);
        let spec = spec.filter(|spec| spec.service.is_some());
        self.services_due
            .extend(spec.map(|spec| ServiceName::of(spec)));
    }

    /// A node has changed, so replicas may have to leave it.
    pub(super) fn look_at_services(&mut self) {
        self.services_due.extend(self.state.served.keys().cloned());
    }

    fn set_replicas(&mut self, id: JobId, wanted: u32, because: &str) -> Result<(), Rejection> {
        let job = self.known_job(id)?;
        let (Some(spec), Some(service)) = (&job.spec.service, &job.service) else {
            return Err(Rejection::NoService(id));
        };
        let wanted = wanted.max(spec.min_replicas).min(spec.max_replicas);
        let before = service.wanted;
        self.change_wanted(id, (before, wanted), because);
        // The next version takes over with the count that the load needs by then.
        if let Some((old, new)) = self.pending_update(id).filter(|(old, _)| old.id == id)
            && let Some(next) = self.service_mut(new.id)
        {
            next.wanted = coverage::inherited_count(&old.spec, wanted.max(1), &new.spec);
        }
        Ok(())
    }

    /// The serving version and the newest one of a service, while the newest has yet to pass.
    fn pending_update(&self, id: JobId) -> Option<(Arc<Job>, Arc<Job>)> {
        let name = ServiceName::of(&self.state.job(id)?.spec);
        let (old, _) = self.state.scaled_version(&name)?;
        let (new, _) = self.state.versions(&name).pop()?;
        (old.id != new.id).then(|| (Arc::clone(old), Arc::clone(new)))
    }

    fn change_wanted(&mut self, id: JobId, (before, wanted): (u32, u32), because: &str) {
        if let Some(service) = self.service_mut(id).filter(|_| wanted != before) {
            service.wanted = wanted;
            let text = format!(
                "goes from {before} to {wanted} replicas: {}",
                short(because)
            );
            self.job_event("service.scaled", id, &text);
        }
    }

    /// Another range of replicas.
    pub(super) fn scale_service(
        &mut self,
        id: JobId,
        range: RangeInclusive<u32>,
        user: &str,
    ) -> Result<(), Rejection> {
        let job = self.known_job(id)?;
        let (mut spec, wanted) = (
            JobSpec::clone(&job.spec),
            job.service.as_ref().map(|own| own.wanted),
        );
        let (Some(service), Some(wanted)) = (spec.service.as_mut().map(Arc::make_mut), wanted)
        else {
            return Err(Rejection::NoService(id));
        };
        (service.min_replicas, service.max_replicas) = range.clone().into_inner();
        let text = format!("may have {} replicas{}", service.replicas_text(), by(user));
        let faults = spec.faults_at(self.state.cluster_version);
        if !faults.is_empty() {
            return Err(Rejection::BadSpec(faults));
        }
        self.change_spec(id, Arc::new(spec));
        self.job_event("job.scaled", id, &text);
        self.set_replicas(id, wanted, "its range was changed")?;
        // The old version still carries the load, and the count means the same for replicas of the same size.
        if let Some((old, new)) = self.pending_update(id)
            && new.id == id
            && old.spec.min_milligpu() == new.spec.min_milligpu()
        {
            // The range has just passed the checks.
            let _ = self.scale_service(old.id, range, user);
        }
        Ok(())
    }

    /// Each replica gets a successor.
    pub(super) fn renew_replicas(&mut self, id: JobId, user: &str) {
        let replicas = self.service_mut(id).map(|own| own.replicas.clone());
        for replica in replicas.into_iter().flatten() {
            self.replace_replica(replica);
        }
        self.job_event(
            "job.requeued",
            id,
            &format!("gets new replicas{}", by(user)),
        );
    }

    /// A replica that has started gets a successor, and is cancelled once that is ready.
    fn replace_replica(&mut self, replica: JobId) {
        self.look_at_service(replica);
        let job = self
            .state
            .job_mut(replica)
            .filter(|job| job.attempt.is_some());
        if let Some(of) = job.and_then(|job| job.replica.as_mut()) {
            of.is_outdated = true;
        }
    }

    /// It ends so once its replicas have, unless it is ending already.
    pub(super) fn stop_service(&mut self, id: JobId, outcome: Outcome, why: String) {
        if let Some(service) = self.service_mut(id) {
            service.end.get_or_insert((outcome, short(&why)));
        }
    }

    fn release_replica(&mut self, replica: JobId, because: &str) -> Result<(), Rejection> {
        let job = self.known_job(replica)?;
        let of = job.replica.as_ref().ok_or(Rejection::NoService(replica))?;
        let (id, serves) = (of.service, job.serves());
        let job = self.known_job(id)?;
        // The minimum of a version that is being replaced does not hold up its successor.
        let newest = self.state.versions(&ServiceName::of(&job.spec)).pop();
        let is_superseded = self.state.cluster_version >= RELEASE_0_5
            && newest.is_some_and(|(newest, _)| newest.id != id);
        let spare =
            (job.service.as_ref().zip(job.spec.service.as_ref())).filter(|(service, spec)| {
                serves && (is_superseded || service.wanted > spec.min_replicas)
            });
        if let Some((service, _)) = spare {
            self.change_wanted(
                id,
                (service.wanted, service.wanted.saturating_sub(1)),
                because,
            );
            self.cancel_job(replica, "its service")?;
        }
        Ok(())
    }
}

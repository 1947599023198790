//! Services: what is said about them. `review` makes and cancels their replicas, and `replicas` follows each one's life.

mod replicas;
mod review;

use std::ops::RangeInclusive;
use std::sync::Arc;

use berth_types::gateway::MAX_KEYS_OF_USER;
use berth_types::job::name_faults;
use berth_types::{AccessKey, Fault, JobId, JobSpec, Outcome, ServiceName};

use super::Rejection;
use super::attempts::lifecycle::by;
use super::transition::{Transition, short};
use crate::ServiceProgress;
use crate::command::ServiceOrder;

pub(super) use replicas::pause_ms;

/// Most keys of all users.
const MAX_KEYS: usize = 20_000;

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
            ServiceOrder::Replace(replica) => {
                self.known_job(*replica)?;
                self.replace_replica(*replica);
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
        let (before, wanted) = (
            service.wanted,
            wanted.max(spec.min_replicas).min(spec.max_replicas),
        );
        if let Some(service) = self.service_mut(id).filter(|_| wanted != before) {
            service.wanted = wanted;
            let text = format!(
                "goes from {before} to {wanted} replicas: {}",
                short(because)
            );
            self.job_event("service.scaled", id, &text);
        }
        Ok(())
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
        (service.min_replicas, service.max_replicas) = range.into_inner();
        let text = format!("may have {} replicas{}", service.replicas_text(), by(user));
        let faults = spec.faults_at(self.state.cluster_version);
        if !faults.is_empty() {
            return Err(Rejection::BadSpec(faults));
        }
        self.change_spec(id, Arc::new(spec));
        self.job_event("job.scaled", id, &text);
        self.set_replicas(id, wanted, "its range was changed")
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

    fn change_key(&mut self, key: &AccessKey) -> Result<(), Rejection> {
        let mut faults = Vec::new();
        name_faults("user", &key.user, &mut faults);
        name_faults("name", &key.name, &mut faults);
        let at = (key.user.clone(), key.name.clone());
        let (known, hash) = (self.state.keys.get(&at), &key.sha256);
        let is_hash =
            hash.len() == 64 && hash.bytes().all(|c| matches!(c, b'0'..=b'9' | b'a'..=b'f'));
        let is_full = self.state.keys_of(&key.user).count() >= MAX_KEYS_OF_USER
            || self.state.keys.len() >= MAX_KEYS;
        faults.extend(match known {
            _ if hash.is_empty() => None,
            _ if !is_hash => Some(Fault::new(
                "sha256",
                "no SHA-256",
                "64 hexadecimal digits in lower case",
            )),
            Some(known) if known.sha256 == *hash => return Ok(()),
            Some(_) => Some(Fault::new(
                "name",
                "there is such a key",
                "choose another name, or delete that one",
            )),
            None if self.state.keys.values().any(|other| other.sha256 == *hash) => Some(
                Fault::new("sha256", "that is another key", "generate a new one"),
            ),
            None => is_full.then(|| {
                Fault::new(
                    "name",
                    format!("{MAX_KEYS_OF_USER} keys are the limit"),
                    "delete one",
                )
            }),
        });
        if let Some(fault) = faults.into_iter().next() {
            return Err(Rejection::BadKey(fault));
        }
        let created_ms = self.now();
        match hash.is_empty() {
            true => self.state.keys.remove(&at),
            false => self.state.keys.insert(
                at,
                Arc::new(AccessKey {
                    created_ms,
                    ..key.clone()
                }),
            ),
        };
        Ok(())
    }
}

//! The life of one replica: it gets ready, fails, and is started again for as long as its service wants it.

use std::sync::Arc;

use berth_types::service::{MAX_MODEL_BYTES, MAX_MODELS, MAX_MODELS_BEFORE_17};
use berth_types::{AttemptEnd, AttemptPhase, Epoch, JobId, Outcome, Readiness, TaskKey};

use crate::apply::Rejection;
use crate::apply::attempts::tasks::end_of_group;
use crate::apply::transition::{Transition, short};
use crate::command::{RELEASE_0_5, REQUESTS_SINCE};
use crate::{Job, ReplicaOf, replica_spec};

/// After a run of this length, a failure is a first one again.
const STEADY_MS: u64 = 600_000;
const LONGEST_PAUSE_MS: u64 = 300_000;

/// Before a replica that has failed starts again: nothing at first, then doubling.
pub(in crate::apply) fn pause_ms(job: &mut Job) -> u64 {
    let last = job.past.last();
    let was_steady =
        last.is_some_and(|past| past.ended_ms.saturating_sub(past.started_ms) >= STEADY_MS);
    let was_ready = job.replica.as_ref().is_some_and(|of| of.was_ready);
    let before = if was_steady && was_ready {
        0
    } else {
        job.short_runs
    };
    (job.short_runs, job.restarts) = (before.saturating_add(1), job.restarts.saturating_add(1));
    let times = before
        .checked_sub(1)
        .map_or(0, |doublings| 1 << doublings.min(20));
    let backoff_ms = job.spec.restart.backoff_ms;
    backoff_ms
        .saturating_mul(times)
        .min(LONGEST_PAUSE_MS.max(backoff_ms))
}

impl Transition<'_> {
    pub(super) fn add_replicas(&mut self, id: JobId, count: usize) {
        let Some(service) = self.state.job(id).cloned() else {
            return;
        };
        let spec = replica_spec(&service.spec);
        for _ in 0..count.min(self.max_unfinished().saturating_sub(self.state.jobs.len())) {
            let mut job = Job::new(JobId(self.state.next_job), Arc::clone(&spec), self.now());
            self.state.next_job = self.state.next_job.saturating_add(1);
            job.not_before_ms = service.not_before_ms;
            job.replica = Some(Box::new(ReplicaOf {
                service: id,
                ..ReplicaOf::default()
            }));
            let replica = job.id;
            self.state.derive_order(&job);
            self.state.jobs.insert(replica, Arc::new(job));
            self.state.join_pending(replica);
            if let Some(own) = self.state.job_mut(id).and_then(|job| job.service.as_mut()) {
                own.replicas.insert(replica);
                own.last_replica = own
                    .last_replica
                    .filter(|_| own.failures > 0)
                    .or(Some(replica));
            }
            self.job_event(
                "job.submitted",
                replica,
                &format!("is a new replica of service {id}"),
            );
        }
    }

    pub(super) fn record_readiness(
        &mut self,
        id: JobId,
        epoch: Epoch,
        readiness: &Readiness,
    ) -> Result<(), Rejection> {
        let job = Arc::clone(self.known_job(id)?);
        let attempt = job
            .attempt
            .as_ref()
            .filter(|attempt| attempt.epoch == epoch);
        let attempt = attempt.ok_or(Rejection::StaleEpoch { job: id, epoch })?;
        let before = job.replica.as_ref().ok_or(Rejection::NoService(id))?;
        if matches!(attempt.phase, AttemptPhase::Stopping(_)) {
            return Ok(());
        }
        let unready = match readiness {
            Readiness::Ready(_) => None,
            Readiness::NotReady(why) | Readiness::Dead(why) => Some(short(why)),
        };
        if let Some(of) = self.state.job_mut(id).and_then(|job| job.replica.as_mut()) {
            of.was_ready |= unready.is_none();
            of.is_unresponsive &= unready.is_some();
            of.unready.clone_from(&unready);
        }
        self.look_at_service(id);
        let passed = before.was_ready && before.unready.is_none();
        match (readiness, unready) {
            (Readiness::Ready(models), _) if !passed => {
                let took_ms = self.now().saturating_sub(attempt.started_ms);
                self.set_models(id, before.service, models);
                self.got_ready(before.service, (!before.was_ready).then_some(took_ms));
                self.job_event("replica.ready", id, "is ready");
            }
            (Readiness::Ready(models), _) => self.set_models(id, before.service, models),
            (Readiness::NotReady(_), Some(why)) if passed => {
                self.job_event("replica.not_ready", id, &format!("gets no requests: {why}"));
            }
            (Readiness::Dead(_), Some(reason)) => {
                self.job_event("job.hung", id, &format!("is stopped: {reason}"));
                self.stop(id, AttemptEnd::Hung { reason });
                self.review(id);
            }
            _ => {}
        }
        Ok(())
    }

    pub(super) fn record_unresponsive(&mut self, id: JobId, epoch: Epoch) -> Result<(), Rejection> {
        let attempt = self.known_job(id)?.attempt.as_ref();
        if !attempt
            .is_some_and(|attempt| attempt.epoch == epoch && attempt.phase == AttemptPhase::Running)
        {
            return Err(Rejection::StaleEpoch { job: id, epoch });
        }
        let of = self.state.job_mut(id).and_then(|job| job.replica.as_mut());
        let of = of.ok_or(Rejection::NoService(id))?;
        of.is_unresponsive = of.unready.is_some();
        self.look_at_service(id);
        Ok(())
    }

    /// A task has exited 0. If that ends a replica's server unasked, the attempt has failed: vLLM exits so when its engine dies.
    pub(in crate::apply) fn replica_task_done(&mut self, TaskKey { job: id, rank, .. }: TaskKey) {
        if self.state.served.is_empty() || self.state.cluster_version < RELEASE_0_5 {
            return;
        }
        if let Some(job) = self.state.job(id).filter(|job| job.replica.is_some())
            && job
                .attempt
                .as_ref()
                .is_some_and(|attempt| !matches!(attempt.phase, AttemptPhase::Stopping(_)))
            && (rank.0 == 0 || end_of_group(self.state, job) == Some(AttemptEnd::Completed))
        {
            let reason = "a server must run until it is stopped".to_owned();
            self.stop(
                id,
                AttemptEnd::Failed {
                    rank,
                    code: 0,
                    reason,
                },
            );
        }
    }

    /// Counts a replica's failure in its service, which outlives the replica.
    pub(super) fn count_restart(&mut self, service: JobId, replica: JobId, why: &str) {
        if self.state.cluster_version >= RELEASE_0_5
            && let Some(job) = self.state.job_mut(service)
            && let Some(progress) = &mut job.service
        {
            job.restarts = job.restarts.saturating_add(1);
            progress.last_restart_cause = short(&format!("replica {replica}: {why}"));
        }
    }

    fn got_ready(&mut self, id: JobId, took_ms: Option<u64>) {
        let Some(service) = self.service_mut(id) else {
            return;
        };
        let was_proven = service.is_proven();
        if let Some(took_ms) = took_ms {
            service.start_ms = Some(
                service
                    .start_ms
                    .map_or(took_ms, |ms| ms - ms / 4 + took_ms / 4),
            );
        }
        (service.failures, service.failure) = (0, String::new());
        if !was_proven {
            self.begin_serving(id);
        }
    }

    /// A service has its first ready replica: its time limit and its dependents start.
    pub(super) fn begin_serving(&mut self, id: JobId) {
        let now = self.now();
        if let Some(job) = self.state.job_mut(id) {
            job.first_started_ms = Some(now);
            self.ended.push(id);
            self.job_event("service.ready", id, "serves");
        }
    }

    fn set_models(&mut self, replica: JobId, service: JobId, models: &[String]) {
        if models.is_empty() {
            return;
        }
        let is_by_replica = self.state.cluster_version >= REQUESTS_SINCE;
        let most = match is_by_replica {
            true => MAX_MODELS,
            false => MAX_MODELS_BEFORE_17,
        };
        let valid = models.iter().filter(|model| model.len() <= MAX_MODEL_BYTES);
        let valid = Vec::from_iter(valid.take(most).cloned());
        if is_by_replica && valid.len() < models.len() {
            let text = format!(
                "lists models that get no requests by name: the limits are {most} names of {MAX_MODEL_BYTES} bytes"
            );
            self.job_event("replica.models_left_out", replica, &text);
        }
        let job = self.state.job_mut(replica).filter(|_| is_by_replica);
        if let Some(of) = job.and_then(|job| job.replica.as_mut()) {
            of.models.clone_from(&valid);
        }
        if let Some(service) = self.service_mut(service) {
            service.models = valid;
        }
    }

    /// An attempt is over. One that has failed before it was ready counts against its service.
    pub(in crate::apply) fn replica_stopped(&mut self, id: JobId, end: &AttemptEnd, why: &str) {
        let Some(of) = self.state.job(id).and_then(|job| job.replica.as_deref()) else {
            return;
        };
        let failures = match end {
            _ if of.was_ready => 0,
            AttemptEnd::Completed | AttemptEnd::Failed { .. } => 1,
            // It has had all the time that a start gets.
            AttemptEnd::Hung { .. } => u32::MAX,
            _ => 0,
        };
        let service = of.service;
        self.count_failures(service, id, failures, why);
        if !matches!(end, AttemptEnd::Cancelled | AttemptEnd::Evicted { .. }) {
            self.count_restart(service, id, why);
        }
        if let Some(of) = self.state.job_mut(id).and_then(|job| job.replica.as_mut()) {
            of.is_unresponsive = false;
        }
    }

    fn count_failures(&mut self, service: JobId, replica: JobId, failures: u32, why: &str) {
        if let Some(service) = self.service_mut(service).filter(|_| failures > 0) {
            service.failures = service.failures.saturating_add(failures);
            service.failure = short(&format!("replica {replica}: {why}"));
            service.last_replica = Some(replica);
        }
    }

    /// A job is about to leave the state.
    pub(in crate::apply) fn leave_service(&mut self, id: JobId, outcome: Outcome, why: &str) {
        if self.state.served.is_empty() {
            return;
        }
        self.look_at_service(id);
        let Some(of) = self.state.job(id).and_then(|job| job.replica.as_deref()) else {
            return;
        };
        let service = of.service;
        self.count_failures(
            service,
            id,
            if outcome == Outcome::Cancelled {
                0
            } else {
                u32::MAX
            },
            why,
        );
        if let Some(service) = self.service_mut(service) {
            service.replicas.remove(&id);
        }
    }
}

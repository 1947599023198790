//! The leader's control loop for inference services: it processes gateway reports, sets replica counts, and drains
//! replicas.
//!
//! The replicated state decides which replicas to start or stop for a given count.

mod explain;
mod gateways;
mod health;
mod idle;
mod load;
mod minute_stats;
mod outcomes;
mod reservations;
mod updates;
mod usage;

use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use berth_api::{GatewayReport, Response, WhyView};
use berth_state::command::{Command, ServiceCommand};
use berth_state::{Job, JobConcern, query};
use berth_types::{AttemptPhase, Epoch, JobId, ProbeStatus, ServiceName, ServiceView};

use crate::leader::Leader;
use crate::reads::ReadSnapshot;
pub(crate) use gateways::GatewayTracker;
pub use load::{LearnedScaling, learned_scaling, request_history};
use load::{ServiceLoad, ServiceLoadView};
use outcomes::OutcomesByReplica;
use usage::KeyUsageBuffer;

/// The interval for checking requests in flight, failing replicas and idle replicas.
const POLL_INTERVAL_MS: u64 = 500;

/// The leader's in-memory state about services.
#[derive(Default)]
pub(crate) struct ServiceManager {
    pub(crate) gateways: GatewayTracker,
    /// Replicas whose first successful probe is being logged. Their start timeout is suspended meanwhile.
    pub(crate) becoming_ready: BTreeSet<(JobId, Epoch)>,
    loads: BTreeMap<ServiceName, ServiceLoad>,
    outcomes: OutcomesByReplica,
    usage: KeyUsageBuffer,
    polled_ms: u64,
    /// When replicas were last released for a service.
    released_ms: BTreeMap<ServiceName, u64>,
    /// Shared by the reads until the next report or tick.
    view: OnceCell<Arc<ServicesView>>,
}

/// The part of [`ServiceManager`] that reads need.
pub(crate) struct ServicesView {
    gateways: GatewayTracker,
    loads: BTreeMap<ServiceName, ServiceLoadView>,
    /// A description of the failures that gateways have seen at each failing replica.
    failures: BTreeMap<JobId, String>,
}

impl ServiceManager {
    pub(crate) fn view(&self) -> Arc<ServicesView> {
        let loads = self
            .loads
            .iter()
            .map(|(name, load)| (name.clone(), load.view(self.gateways.queued_requests(name))));
        Arc::clone(self.view.get_or_init(|| {
            Arc::new(ServicesView {
                gateways: self.gateways.clone(),
                loads: loads.collect(),
                failures: self.outcomes.failures(),
            })
        }))
    }
}

impl Leader<'_> {
    pub(crate) fn on_gateway_report(&mut self, report: &GatewayReport) -> Response {
        self.services.view.take();
        if self.services.gateways.has_new_usage(report) {
            self.services.usage.add(&report.usage);
        }
        if self
            .services
            .gateways
            .record_report(report, self.clock.steady_ms)
        {
            for counts in &report.counts {
                self.record_counts(counts);
            }
            self.services
                .outcomes
                .record_report(self.state, &report.holds, self.clock.steady_ms);
        }
        let mut routes = query::routes(self.state);
        self.services
            .gateways
            .annotate_routes(report.gateway, &mut routes, self.clock.steady_ms);
        self.end_drains();
        Response::Routes(routes)
    }

    pub(crate) fn reconcile_services(&mut self) {
        self.services.view.take();
        let state = self.state;
        let now_ms = self.now_ms;
        self.services.gateways.forget_silent(self.clock.steady_ms);
        self.services
            .loads
            .retain(|name, _| state.services.contains_key(name));
        self.services.becoming_ready.retain(|(id, epoch)| {
            let job = state.job(*id).filter(|job| job.epoch == *epoch);
            job.is_some_and(|job| {
                job.replica
                    .as_ref()
                    .is_some_and(|replica| !replica.was_ready)
            })
        });
        self.end_drains();
        if self.clock.steady_ms.abs_diff(self.services.polled_ms) >= POLL_INTERVAL_MS {
            self.services.polled_ms = self.clock.steady_ms;
            self.sample_loads();
            self.check_replica_health();
            self.release_idle_replicas();
            self.unblock_updates();
            self.record_key_usage();
        }
        self.scale_services();
        let has_reservations = state
            .node_reservations
            .values()
            .any(|reservation| now_ms < reservation.until_ms);
        let services = state
            .services
            .values()
            .flatten()
            .filter_map(|id| state.job(*id));
        for (job, service) in services.filter_map(|job| Some((job, job.service.as_ref()?))) {
            let limit_ms =
                Some(job.spec.time_limit_ms).filter(|ms| *ms > 0 && service.end.is_none());
            if job
                .first_started_ms
                .zip(limit_ms)
                .is_some_and(|(from_ms, ms)| from_ms.saturating_add(ms) <= now_ms)
            {
                self.proposals
                    .push(Command::Serve(ServiceCommand::Expire(job.id)), None);
            }
            if has_reservations {
                for command in state.replicas_of(service).filter_map(|replica| {
                    reservations::vacate_reserved_nodes(state, replica, now_ms)
                }) {
                    self.proposals.push(command, None);
                }
            }
        }
        for order in state
            .jobs_with(JobConcern::ReplicaStart)
            .filter(|replica| {
                !self
                    .services
                    .becoming_ready
                    .contains(&(replica.id, replica.epoch))
            })
            .filter_map(|replica| start_timeout_order(replica, now_ms))
        {
            self.proposals.push(Command::Serve(order), None);
        }
    }

    /// Stops the tasks of replicas that have drained.
    fn end_drains(&mut self) {
        for job in self
            .services
            .gateways
            .take_drained(self.state, self.clock.steady_ms)
        {
            self.agents.mark_job_dirty(self.state, job);
        }
    }
}

impl ReadSnapshot {
    /// Adds the URLs, traffic and replica details that only the leader knows.
    pub(crate) fn add_service_data(&self, job: &Job, view: &mut ServiceView) {
        let name = ServiceName::from_spec(&job.spec);
        let gateways = &self.services.gateways;
        view.urls = gateways
            .urls()
            .filter(|url| !url.is_empty())
            .map(|url| format!("{url}/services/{name}"))
            .collect();
        let load = self
            .services
            .loads
            .get(&name)
            .filter(|_| gateways.urls().next().is_some());
        view.traffic = load.map(|load| load.traffic);
        for replica in &mut view.replicas {
            replica.open = gateways.open_requests(replica.job);
            if let Some(reason) = self.wait_reasons.get(&replica.job) {
                replica.text = reason.text.to_string();
            }
            if let Some(failures) = self.services.failures.get(&replica.job)
                && replica.text.is_empty()
            {
                replica.text.clone_from(failures);
            }
        }
    }

    /// Explains a started service's replica count; `None` for any other job.
    pub(crate) fn explain_service(&self, job: &Job) -> Option<WhyView> {
        let service = job
            .service
            .as_ref()
            .filter(|service| service.begun.is_some())?;
        let view = query::job_view(&self.state, job, None);
        let mut details = view.service?;
        self.add_service_data(job, &mut details);
        let name = ServiceName::from_spec(&job.spec);
        let mut evidence = match self.services.loads.get(&name).filter(|_| details.traffic.is_some()) {
            Some(load) => explain::scaling_evidence(load, job.spec.service.as_ref()?),
            None => vec!["no gateway counts its requests, so the number of replicas stays; `berth gateway` starts one".to_owned()],
        };
        let with_text = details
            .replicas
            .iter()
            .filter(|replica| !replica.text.is_empty());
        evidence.extend(with_text.take(8).map(|replica| {
            format!(
                "replica {} ({}): {}",
                replica.job,
                replica.state.name(),
                replica.text
            )
        }));
        let pending = self
            .state
            .replicas_of(service)
            .find(|replica| replica.is_pending());
        let mut unblock = pending
            .map(|replica| self.explain(replica).unblock)
            .unwrap_or_default();
        if pending.is_some() && self.state.service_versions(&name).len() > 1 {
            unblock += "; or `update = \"in-place\"`, which stops an old replica first";
        }
        Some(WhyView {
            job: job.id,
            state: view.state,
            reason: "Replicas".to_owned(),
            text: view.reason_text,
            unblock,
            ahead: None,
            evidence,
            ranking: String::new(),
            expected: None,
        })
    }
}

/// Declares a replica dead if it has exceeded its start timeout.
fn start_timeout_order(job: &Job, now_ms: u64) -> Option<ServiceCommand> {
    let replica = job.replica.as_ref().filter(|replica| !replica.was_ready)?;
    let attempt = job.attempt.as_ref()?;
    let berth_types::TaskPhase::Running { since_ms } = attempt.tasks.first()?.phase else {
        return None;
    };
    let timeout_ms = job.spec.service.as_ref()?.start_timeout_ms;
    let has_timed_out = now_ms
        .saturating_sub(since_ms)
        .saturating_sub(job.uncounted_ms)
        >= timeout_ms;
    (has_timed_out && attempt.phase == AttemptPhase::Running).then(|| {
        let timeout = berth_types::units::exact_duration(timeout_ms);
        let detail = replica
            .unready
            .as_deref()
            .unwrap_or("no readiness check was answered");
        ServiceCommand::RecordReadiness {
            job: job.id,
            epoch: attempt.epoch,
            readiness: ProbeStatus::Dead(format!(
                "not ready within its `start_timeout` of {timeout}: {detail}"
            )),
        }
    })
}

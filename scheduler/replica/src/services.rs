//! What a leader does for services: it hears their gateways, decides how many replicas each needs, and lets replicas drain.
//!
//! Which replicas follow from that number is the state's to say.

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
use berth_state::command::{Command, ServiceOrder};
use berth_state::{Concern, Job, query};
use berth_types::{AttemptPhase, Epoch, JobId, Readiness, ServiceName, ServiceView};

use crate::leader::Leader;
use crate::reads::Snapshot;
pub(crate) use gateways::Gateways;
pub use load::{Learnt, history_of, learnt_of};
use load::{Load, LoadView};
use outcomes::Outcomes;
use usage::Unrecorded;

/// Between two looks at the requests in flight, at failing replicas and at idle ones.
const LOOK_EVERY_MS: u64 = 500;

/// What a leader remembers of services.
#[derive(Default)]
pub(crate) struct Services {
    pub(crate) gateways: Gateways,
    /// Replicas whose first passed check is on its way into the log. Their time to start does not run out meanwhile.
    pub(crate) passed: BTreeSet<(JobId, Epoch)>,
    loads: BTreeMap<ServiceName, Load>,
    outcomes: Outcomes,
    usage: Unrecorded,
    looked_ms: u64,
    /// When replicas were last released for a service.
    released_ms: BTreeMap<ServiceName, u64>,
    /// Shared by the reads until the next report or tick.
    view: OnceCell<Arc<ServicesView>>,
}

/// What reads need of [`Services`].
pub(crate) struct ServicesView {
    gateways: Gateways,
    loads: BTreeMap<ServiceName, LoadView>,
    /// For replicas that fail requests, what gateways have seen.
    failures: BTreeMap<JobId, String>,
}

impl Services {
    pub(crate) fn view(&self) -> Arc<ServicesView> {
        let loads = self
            .loads
            .iter()
            .map(|(name, load)| (name.clone(), load.view(self.gateways.held(name))));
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
        if self.services.gateways.hear(report, self.clock.steady_ms) {
            for counts in &report.counts {
                self.count(counts);
            }
            (self.services.outcomes).hear(self.state, &report.holds, self.clock.steady_ms);
        }
        let mut routes = query::routes(self.state);
        self.services
            .gateways
            .tell(report.gateway, &mut routes, self.clock.steady_ms);
        self.end_drains();
        Response::Routes(routes)
    }

    pub(crate) fn tend_services(&mut self) {
        self.services.view.take();
        let (state, now_ms) = (self.state, self.now_ms);
        self.services.gateways.forget_silent(self.clock.steady_ms);
        self.services
            .loads
            .retain(|name, _| state.served.contains_key(name));
        self.services.passed.retain(|(id, epoch)| {
            let job = state.job(*id).filter(|job| job.epoch == *epoch);
            job.is_some_and(|job| job.replica.as_ref().is_some_and(|of| !of.was_ready))
        });
        self.end_drains();
        if self.clock.steady_ms.abs_diff(self.services.looked_ms) >= LOOK_EVERY_MS {
            self.services.looked_ms = self.clock.steady_ms;
            self.look_at_loads();
            self.judge_replicas();
            self.release_idle_replicas();
            self.unblock_updates();
            self.record_key_usage();
        }
        self.scale_services();
        let has_reservations = state
            .windows
            .values()
            .any(|window| now_ms < window.until_ms);
        let services = state
            .served
            .values()
            .flatten()
            .filter_map(|id| state.job(*id));
        for (job, service) in services.filter_map(|job| Some((job, job.service.as_ref()?))) {
            let limit_ms =
                Some(job.spec.time_limit_ms).filter(|ms| *ms > 0 && service.end.is_none());
            if (job.first_started_ms.zip(limit_ms))
                .is_some_and(|(from_ms, ms)| from_ms.saturating_add(ms) <= now_ms)
            {
                self.proposals
                    .push(Command::Serve(ServiceOrder::Expire(job.id)), None);
            }
            if has_reservations {
                for command in state
                    .replicas_of(service)
                    .filter_map(|replica| reservations::vacate(state, replica, now_ms))
                {
                    self.proposals.push(command, None);
                }
            }
        }
        for order in state
            .jobs_with(Concern::ReplicaStart)
            .filter(|replica| !self.services.passed.contains(&(replica.id, replica.epoch)))
            .filter_map(|replica| too_slow(replica, now_ms))
        {
            self.proposals.push(Command::Serve(order), None);
        }
    }

    /// Tasks of replicas that have drained are told to stop.
    fn end_drains(&mut self) {
        for job in self
            .services
            .gateways
            .drained(self.state, self.clock.steady_ms)
        {
            self.agents.touch_job(self.state, job);
        }
    }
}

impl Snapshot {
    /// Adds what only a leader knows.
    pub(crate) fn complete_service(&self, job: &Job, view: &mut ServiceView) {
        let (name, gateways) = (ServiceName::of(&job.spec), &self.services.gateways);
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
            replica.open = gateways.open(replica.job);
            if let Some(reason) = self.waiting.get(&replica.job) {
                replica.text = reason.text.to_string();
            }
            if let Some(failures) = self.services.failures.get(&replica.job)
                && replica.text.is_empty()
            {
                replica.text.clone_from(failures);
            }
        }
    }

    /// For a service that has begun.
    pub(crate) fn why_replicas(&self, job: &Job) -> Option<WhyView> {
        let service = job
            .service
            .as_ref()
            .filter(|service| service.begun.is_some())?;
        let view = query::job_view(&self.state, job, None);
        let mut own = view.service?;
        self.complete_service(job, &mut own);
        let name = ServiceName::of(&job.spec);
        let mut evidence = match self.services.loads.get(&name).filter(|_| own.traffic.is_some()) {
            Some(load) => explain::evidence(load, job.spec.service.as_ref()?),
            None => vec!["no gateway counts its requests, so the number of replicas stays; `berth gateway` starts one".to_owned()],
        };
        let told = own
            .replicas
            .iter()
            .filter(|replica| !replica.text.is_empty());
        evidence.extend(
            told.take(8)
                .map(|one| format!("replica {} ({}): {}", one.job, one.state.name(), one.text)),
        );
        let waits = self
            .state
            .replicas_of(service)
            .find(|replica| replica.is_pending());
        let mut unblock = waits
            .map(|replica| self.why(replica).unblock)
            .unwrap_or_default();
        if waits.is_some() && self.state.versions(&name).len() > 1 {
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
            turn: String::new(),
            expected: None,
        })
    }
}

/// The end of a replica that has had all the time for its start.
fn too_slow(job: &Job, now_ms: u64) -> Option<ServiceOrder> {
    let (of, attempt) = (
        job.replica.as_ref().filter(|of| !of.was_ready)?,
        job.attempt.as_ref()?,
    );
    let berth_types::TaskPhase::Running { since_ms } = attempt.tasks.first()?.phase else {
        return None;
    };
    let timeout_ms = job.spec.service.as_ref()?.start_timeout_ms;
    let is_over = now_ms
        .saturating_sub(since_ms)
        .saturating_sub(job.uncounted_ms)
        >= timeout_ms;
    (is_over && attempt.phase == AttemptPhase::Running).then(|| {
        let timeout = berth_types::units::exact_duration(timeout_ms);
        let seen = of
            .unready
            .as_deref()
            .unwrap_or("no readiness check was answered");
        ServiceOrder::RecordReadiness {
            job: job.id,
            epoch: attempt.epoch,
            readiness: Readiness::Dead(format!(
                "not ready within its `start_timeout` of {timeout}: {seen}"
            )),
        }
    })
}

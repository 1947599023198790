//! Service autoscaling: turns the gateways' request counts into replica counts, and persists the autoscalers' learned
//! state in the log.

use std::collections::{BTreeSet, VecDeque};

use berth_api::gateway::RequestCounts;
use berth_codec::RecordLayout;
use berth_scaling::autoscaler::{ServiceAutoscaler, ServiceConditions};
use berth_scaling::capacity::{CapacityEstimator, ReplicaCapacity};
use berth_scaling::history::{RETAINED_DAYS, RequestHistory};
use berth_scaling::network::{ScalerNetwork, TENSOR_PREFIX};
use berth_scaling::observer::LoadObserver;
use berth_scaling::scaler::{SafetyMargin, ScalingDecision, ScalingParams, ScalingReason};
use berth_scaling::{MINUTES_PER_DAY, TICK_S, TICKS_PER_MINUTE};
use berth_state::command::{Command, ServiceCommand};
use berth_state::{Job, ServiceStatus, State};
use berth_types::service::ServiceTraffic;
use berth_types::{GpuDigest, JobId, PolicyMode, PolicyStage, ServiceName};
use serde::{Deserialize, Serialize};

use super::explain;
use super::minute_stats::MinuteStats;
use crate::leader::Leader;

const TICK_MS: u64 = TICK_S * 1_000;
/// Bounds how much request history is lost when the leader dies.
const PERSIST_EVERY_TICKS: u64 = 5 * TICKS_PER_MINUTE as u64;
/// Number of ticks that [`ServiceTraffic`] covers: one hour.
const TRAFFIC_WINDOW_TICKS: usize = 60 * TICKS_PER_MINUTE;
/// Weight that earlier capacity measurements keep after a service update.
const CAPACITY_FADE_FACTOR: f64 = 0.02;
/// Limit on the search for a pending job that needs GPUs.
const MAX_PENDING_SCANNED: usize = 64;
/// Key prefixes in the learned state.
const REQUESTS_PREFIX: &str = "requests";
const SCALERS_PREFIX: &str = "scalers";

/// A service's persisted autoscaler state, apart from its request history.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct LearnedScaling {
    pub margin: SafetyMargin,
    /// Measured capacity of one replica.
    pub capacity: CapacityEstimator,
    /// The service version on which `capacity` was measured.
    pub job: JobId,
}

/// Reads a service's request history from the learned state.
pub fn request_history(state: &State, name: &ServiceName) -> RequestHistory {
    RequestHistory::decode(
        state
            .learned_state
            .entries_for(&format!("{REQUESTS_PREFIX}/{name}"))
            .map(|(_, day)| day),
    )
}

/// Reads a service's autoscaler state. Returns the default if it is missing or invalid.
pub fn learned_scaling(state: &State, name: &ServiceName) -> LearnedScaling {
    let prefix = format!("{SCALERS_PREFIX}/{}", name.user);
    let entry = state
        .learned_state
        .entries_for(&prefix)
        .find(|(key, _)| *key == name.name);
    let learned = entry.and_then(|(_, bytes)| {
        berth_codec::from_slice::<LearnedScaling>(RecordLayout::Growing, bytes).ok()
    });
    learned
        .filter(|learned| learned.margin.0.is_finite())
        .unwrap_or_default()
}

/// The autoscaler and recent traffic of one service.
pub(super) struct ServiceLoad {
    autoscaler: ServiceAutoscaler,
    /// The service version on which the capacity was measured.
    measured_version: JobId,
    /// The latency target at the last tick.
    latency_target_ms: Option<u64>,
    by_minute: MinuteStats,
    /// The deciding artifact's version, and its network for this service (all zeros if it has none, which leaves the
    /// forecast alone to decide).
    weights: Option<(String, ScalerNetwork)>,
    /// The current tick, counted from the Unix epoch.
    tick: u64,
    /// Requests and misses by tick, the newest first.
    counts: VecDeque<(u64, u64)>,
    /// Time of the last scale-up from zero replicas.
    woken_ms: u64,
    pub(super) last_decision: Option<(ScalingDecision, ScalingParams, Option<ReplicaCapacity>)>,
}

/// The part of a [`ServiceLoad`] that read requests need.
pub(super) struct ServiceLoadView {
    pub(super) traffic: ServiceTraffic,
    pub(super) history_minutes: usize,
    pub(super) last_decision: Option<(ScalingDecision, ScalingParams, Option<ReplicaCapacity>)>,
}

impl ServiceLoad {
    fn new(state: &State, name: &ServiceName, now_ms: u64) -> Self {
        let learned = learned_scaling(state, name);
        let mut autoscaler = ServiceAutoscaler::default();
        autoscaler.observer = LoadObserver::new(request_history(state, name));
        autoscaler.scaler.margin = learned.margin;
        autoscaler.capacity = learned.capacity;
        Self {
            autoscaler,
            measured_version: learned.job,
            latency_target_ms: None,
            by_minute: MinuteStats::restore(state, name),
            weights: None,
            tick: now_ms / TICK_MS,
            counts: VecDeque::from([(0, 0)]),
            woken_ms: 0,
            last_decision: None,
        }
    }

    /// True if the service received a request in the last minute.
    pub(super) fn has_traffic(&self) -> bool {
        self.counts
            .iter()
            .take(TICKS_PER_MINUTE + 1)
            .any(|(requests, _)| *requests > 0)
    }

    /// The replicas that the recent load needs, whatever the service's range; `None` until that is measured.
    pub(super) fn needed_replicas(&self) -> Option<u32> {
        let (decision, params, measure) = self
            .last_decision
            .filter(|_| self.counts.len() > TICKS_PER_MINUTE / 2)?;
        match (measure, decision.reason) {
            (_, ScalingReason::Idle) => Some(0),
            (_, ScalingReason::BacklogState | ScalingReason::Misses) => None,
            (None, _) => (!self.has_traffic()).then_some(0),
            (Some(measure), _) => Some(
                (f64::from(decision.band.1) * params.replica_rpm / measure.observed_rpm).ceil()
                    as u32,
            ),
        }
    }

    pub(super) fn view(&self, held: u32) -> ServiceLoadView {
        let traffic = ServiceTraffic {
            span_ms: self.counts.len() as u64 * TICK_MS,
            requests: self.counts.iter().map(|counts| counts.0).sum(),
            missed: self.counts.iter().map(|counts| counts.1).sum(),
            held,
        };
        ServiceLoadView {
            traffic,
            history_minutes: self.autoscaler.observer.history().counts().len(),
            last_decision: self.last_decision,
        }
    }

    fn end_tick(
        &mut self,
        tick: u64,
        counts: (u64, u64),
        ready: u32,
        last_decision: (ScalingDecision, ScalingParams, Option<ReplicaCapacity>),
    ) {
        let (decision, params, _) = *self.last_decision.insert(last_decision);
        self.by_minute
            .record(tick / TICKS_PER_MINUTE as u64, counts, ready);
        if decision.reason == ScalingReason::Learned {
            let ready_minute =
                (tick + params.startup_s as u64 / TICK_S) / TICKS_PER_MINUTE as u64 + 1;
            self.by_minute.record_forecast(
                ready_minute,
                (decision.expected * params.replica_rpm) as u64,
            );
        }
    }

    /// Discounts the capacity that was measured on an earlier version, once `version` has been ready.
    fn fade_stale_capacity(&mut self, version: JobId, service: &ServiceStatus, target_ms: u64) {
        // Replicas that are older than their service were adopted, and are as fast as before.
        let has_adopted = service.replicas.first().is_some_and(|id| *id < version);
        let old_target_ms = self.latency_target_ms.replace(target_ms);
        let has_new_target = old_target_ms.is_some_and(|ms| ms != target_ms);
        if service.has_been_ready()
            && std::mem::replace(&mut self.measured_version, version) != version
            && (!has_adopted || has_new_target)
        {
            self.autoscaler.capacity.decay(CAPACITY_FADE_FACTOR);
        }
    }

    /// Selects the autoscaler's weights, following the rollout of the job scheduling policy.
    fn choose_weights(&mut self, state: &State, job: &Job, name: &ServiceName) {
        let decides = |stage: &&PolicyStage| match &stage.mode {
            PolicyMode::Canary(canary) => canary.covers(job.id, &job.spec.queue),
            mode => mode.decides(),
        };
        let trial = state.rollout.trial.iter().map(|trial| &trial.stage);
        let version = trial
            .chain([&state.rollout.stage])
            .find(decides)
            .map(|stage| &stage.artifact);
        if version != self.weights.as_ref().map(|(version, _)| version) {
            self.weights = version.map(|version| {
                let artifact = state.rollout.artifact(version);
                let network = artifact.and_then(|artifact| {
                    ScalerNetwork::from_safetensors(
                        &artifact.file,
                        &format!("{TENSOR_PREFIX}{name}"),
                    )
                });
                (
                    version.clone(),
                    network.unwrap_or_else(ScalerNetwork::zeros),
                )
            });
        }
    }

    fn export_state(&mut self, name: &ServiceName) -> Vec<(String, Vec<u8>)> {
        let history = self.autoscaler.observer.history();
        let days = [2 * PERSIST_EVERY_TICKS / TICKS_PER_MINUTE as u64, 1].map(|minutes_ago| {
            history.end_minute().saturating_sub(minutes_ago) / MINUTES_PER_DAY as u64
        });
        let day = |day: u64| {
            (
                format!("{REQUESTS_PREFIX}/{name}/{}", day % RETAINED_DAYS as u64),
                history.encode_day(day),
            )
        };
        let learned = LearnedScaling {
            margin: self.autoscaler.scaler.margin,
            capacity: self.autoscaler.capacity.clone(),
            job: self.measured_version,
        };
        let learned = (
            format!("{SCALERS_PREFIX}/{name}"),
            berth_codec::to_vec(RecordLayout::Growing, &learned),
        );
        let hours = [2 * PERSIST_EVERY_TICKS / TICKS_PER_MINUTE as u64, 0].map(|minutes_ago| {
            (self.tick / TICKS_PER_MINUTE as u64).saturating_sub(minutes_ago) / 60
        });
        let hours = BTreeSet::from(hours).into_iter();
        BTreeSet::from(days)
            .into_iter()
            .map(day)
            .chain(hours.map(|hour| self.by_minute.export_hour(name, hour * 60)))
            .chain([learned])
            .collect()
    }
}

impl Leader<'_> {
    /// Records a gateway's counts. A service without replicas gets one as soon as a request waits.
    pub(super) fn record_counts(&mut self, counts: &RequestCounts) {
        let name = &counts.service;
        let now_ms = self.now_ms;
        let Some((job, service)) = self.state.scaled_version(name) else {
            return;
        };
        let load = self.services.loads.entry(name.clone());
        let load = load.or_insert_with(|| ServiceLoad::new(self.state, name, now_ms));
        if let Some((requests, missed)) = load.counts.front_mut() {
            *requests = *requests + u64::from(counts.requests);
            *missed = *missed + u64::from(counts.missed);
        }
        load.autoscaler.record_report(counts);
        if counts.held > 0 && service.desired == 0 && now_ms.abs_diff(load.woken_ms) >= 1_000 {
            load.woken_ms = now_ms;
            self.set_replicas(job.id, 1, "a request waits".to_owned());
        }
    }

    /// Passes the numbers of in-flight and queued requests to the autoscalers.
    pub(super) fn sample_loads(&mut self) {
        let gateways = &self.services.gateways;
        for (name, load) in &mut self.services.loads {
            let versions = self.state.service_versions(name).into_iter();
            let replicas = versions.flat_map(|(_, service)| &service.replicas);
            load.autoscaler.sample(
                replicas.map(|id| gateways.open_requests(*id)),
                gateways.queued_requests(name),
            );
        }
    }

    pub(crate) fn minute_stats(&self, name: &ServiceName) -> Vec<berth_api::views::ServiceMinute> {
        let load = self.services.loads.get(name);
        load.map_or_else(Vec::new, |load| load.by_minute.before(self.now_ms / 60_000))
    }

    fn set_replicas(&mut self, job: JobId, replicas: u32, reason: String) {
        let order = ServiceCommand::SetReplicas {
            job,
            desired: replicas,
            reason,
        };
        self.proposals.push(Command::Serve(order), None);
    }

    pub(super) fn scale_services(&mut self) {
        let state = self.state;
        let now_ms = self.now_ms;
        // Fitting a forecast takes milliseconds, so each call handles a limited number of services.
        let mut budget = 32;
        for name in state.services.keys() {
            let load = self.services.loads.get(name);
            if load.is_some_and(|load| load.tick == now_ms / TICK_MS) || budget == 0 {
                continue;
            }
            budget -= 1;
            let mut load = self
                .services
                .loads
                .remove(name)
                .unwrap_or_else(|| ServiceLoad::new(state, name, now_ms));
            let tick = std::mem::replace(&mut load.tick, now_ms / TICK_MS);
            if tick != load.tick
                && self
                    .services
                    .gateways
                    .any_reported_since(self.clock.steady_ms.saturating_sub(TICK_MS))
            {
                self.end_tick(name, &mut load, tick);
            }
            self.services.loads.insert(name.clone(), load);
        }
    }

    fn end_tick(&mut self, name: &ServiceName, load: &mut ServiceLoad, tick: u64) {
        let versions = self.state.service_versions(name);
        let Some((job, service, spec)) = self
            .state
            .scaled_version(name)
            .and_then(|(job, service)| Some((job, service, job.spec.service.as_ref()?)))
        else {
            return;
        };
        load.counts.push_front((0, 0));
        load.counts.truncate(TRAFFIC_WINDOW_TICKS);
        let start_ms = versions
            .iter()
            .rev()
            .find_map(|(_, service)| service.start_ms);
        load.fade_stale_capacity(job.id, service, spec.within_ms);
        load.choose_weights(self.state, job, name);
        let (ready, [gpu_percent, gpu_milliwatts]) =
            self.serving_replica_stats(versions.iter().map(|(_, service)| *service));
        // While versions share the load, the measured capacity is that of neither, and no reason to scale down.
        let is_rolling = versions
            .iter()
            .any(|(_, older)| older.begun < service.begun);
        let min_replicas = match is_rolling && !self.is_stalled(name) {
            true => service.desired,
            // An old version may have released replicas below its minimum.
            false => spec.min_replicas.min(service.desired),
        };
        let inputs = ServiceConditions {
            replica_range: (min_replicas.min(spec.max_replicas), spec.max_replicas),
            latency_target_s: spec.within_ms as f64 / 1_000.0,
            miss_budget: spec.error_budget(),
            startup_s: start_ms.unwrap_or(120_000).max(1_000) as f64 / 1_000.0,
            ready,
            desired: service.desired,
            max_concurrency: spec.max_concurrency,
            gpu_utilisation: gpu_percent.map(|percent| (percent / 100.0).min(1.0)),
            gpu_watts: gpu_milliwatts.map(|milliwatts| milliwatts / 1_000.0),
            gpu_price: f64::from(u8::from(self.jobs_wait_for_gpus())),
        };
        let review = load.autoscaler.end_tick(tick, &inputs);
        let network = load.weights.as_ref().map(|(_, network)| network);
        let decision = load.autoscaler.decide(&review, network);
        let params = review.params;
        let counts = (review.requests, review.missed);
        load.end_tick(tick, counts, ready, (decision, params, review.capacity));
        // Do not scale down before the first replica has become ready.
        if decision.replicas != service.desired
            && (start_ms.is_some() || decision.replicas > service.desired)
        {
            self.set_replicas(
                job.id,
                decision.replicas,
                explain::scaling_reason(&decision, &params),
            );
        }
        if (tick + job.id.0).is_multiple_of(PERSIST_EVERY_TICKS) {
            self.proposals
                .push(Command::RecordNotes(load.export_state(name)), None);
        }
    }

    /// Returns the number of replicas that receive requests, and the mean utilisation (percent) and power (milliwatts) of their GPUs.
    fn serving_replica_stats<'s>(
        &self,
        versions: impl Iterator<Item = &'s ServiceStatus>,
    ) -> (u32, [Option<f64>; 2]) {
        let replicas = versions.flat_map(|service| self.state.replicas_of(service));
        let ready = Vec::from_iter(replicas.filter(|replica| replica.is_serving()));
        let tasks = ready
            .iter()
            .flat_map(|replica| &replica.attempt)
            .flat_map(|attempt| &attempt.tasks);
        let digests: Vec<_> = tasks
            .map(|task| &task.placement)
            .flat_map(|placement| {
                let telemetry = self.agents.telemetry().get(&placement.node).into_iter();
                telemetry
                    .flat_map(|digests| digests.iter())
                    .filter(|digest| placement.gpus.iter().any(|share| share.gpu == digest.gpu))
            })
            .collect();
        let mean = |reading: fn(&GpuDigest) -> Option<u64>| {
            let values: Vec<_> = digests
                .iter()
                .filter_map(|digest| reading(digest))
                .collect();
            let sum: f64 = values.iter().map(|value| *value as f64).sum();
            (!values.is_empty()).then(|| sum / values.len() as f64)
        };
        let outcomes = &self.services.outcomes;
        let ejected = ready.iter().filter(|job| outcomes.is_failing(job)).count();
        // Gateways eject no replica while all of them are failing.
        let working = if ejected < ready.len() {
            ready.len() - ejected
        } else {
            ready.len()
        };
        (
            working as u32,
            [mean(|gpu| gpu.util_pct), mean(|gpu| gpu.power_mw)],
        )
    }

    fn jobs_wait_for_gpus(&self) -> bool {
        let waiting = self.state.pending.iter().take(MAX_PENDING_SCANNED);
        let mut waiting = waiting.filter_map(|key| self.state.job(key.job));
        waiting.any(|job| job.replica.is_none() && job.spec.min_milligpu() > 0)
    }
}

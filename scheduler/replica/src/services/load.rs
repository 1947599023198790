//! From what gateways count to a number of replicas. What is learned on the way goes into the log as notes.

use std::collections::{BTreeSet, VecDeque};

use berth_api::gateway::Counts;
use berth_codec::Layout;
use berth_scaling::autoscaler::{Autoscaler, Facts};
use berth_scaling::capacity::{Capacity, Measure};
use berth_scaling::history::{DAYS, History};
use berth_scaling::network::{Network, PREFIX};
use berth_scaling::observer::Observer;
use berth_scaling::scaler::{Basis, Decision, Margin, Terms};
use berth_scaling::{DAY, MINUTE, TICK_S};
use berth_state::command::{Command, ServiceOrder};
use berth_state::{Job, ServiceProgress, State};
use berth_types::service::Traffic;
use berth_types::{GpuDigest, JobId, PolicyMode, PolicyStage, ServiceName};
use serde::{Deserialize, Serialize};

use super::explain;
use super::minute_stats::Minutes;
use crate::leader::Leader;

const TICK_MS: u64 = TICK_S * 1_000;
/// What a leader that dies can lose of a history.
const NOTE_EVERY: u64 = 5 * MINUTE as u64;
/// Ticks that [`Traffic`] sums up.
const HOUR: usize = 60 * MINUTE;
/// What stays of a measured capacity after an update.
const KEPT: f64 = 0.02;
/// Waiting jobs that are looked at for one that wants GPUs.
const MOST_WAITING: usize = 64;
/// Subjects of notes.
const REQUESTS: &str = "requests";
const SCALERS: &str = "scalers";

/// What was learned of a service beside its history.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Learnt {
    /// Of the scaler.
    pub margin: Margin,
    /// Of a replica.
    pub capacity: Capacity,
    /// The version that it was measured on.
    pub job: JobId,
}

/// The requests that the log has of a service.
pub fn history_of(state: &State, name: &ServiceName) -> History {
    History::read(
        state
            .notes
            .about(&format!("{REQUESTS}/{name}"))
            .map(|(_, day)| day),
    )
}

/// What else it has.
pub fn learnt_of(state: &State, name: &ServiceName) -> Learnt {
    let subject = format!("{SCALERS}/{}", name.user);
    let note = state
        .notes
        .about(&subject)
        .find(|(key, _)| *key == name.name);
    let learnt =
        note.and_then(|(_, bytes)| berth_codec::from_slice::<Learnt>(Layout::Growing, bytes).ok());
    learnt
        .filter(|learnt| learnt.margin.0.is_finite())
        .unwrap_or_default()
}

/// Of one service.
pub(super) struct Load {
    autoscaler: Autoscaler,
    /// The version that the capacity was measured on.
    measured_on: JobId,
    /// The latency target at the last tick.
    within_ms: Option<u64>,
    by_minute: Minutes,
    /// The artifact that decides, and its weights for this service. Without any, the forecast decides alone.
    weights: Option<(String, Network)>,
    /// The tick that is being counted, since 1970.
    tick: u64,
    /// Requests and misses by tick, the newest first.
    counts: VecDeque<(u64, u64)>,
    /// When a first replica was asked for last.
    woken_ms: u64,
    pub(super) last: Option<(Decision, Terms, Option<Measure>)>,
}

/// What reads need of a [`Load`].
pub(super) struct LoadView {
    pub(super) traffic: Traffic,
    /// The length of its history.
    pub(super) minutes: usize,
    pub(super) last: Option<(Decision, Terms, Option<Measure>)>,
}

impl Load {
    fn new(state: &State, name: &ServiceName, now_ms: u64) -> Self {
        let (learnt, mut autoscaler) = (learnt_of(state, name), Autoscaler::default());
        autoscaler.observer = Observer::new(history_of(state, name));
        (autoscaler.scaler.margin, autoscaler.capacity) = (learnt.margin, learnt.capacity);
        Self {
            autoscaler,
            measured_on: learnt.job,
            within_ms: None,
            by_minute: Minutes::read(state, name),
            weights: None,
            tick: now_ms / TICK_MS,
            counts: VecDeque::from([(0, 0)]),
            woken_ms: 0,
            last: None,
        }
    }

    /// True if the service was asked anything in the last minute.
    pub(super) fn has_traffic(&self) -> bool {
        (self.counts.iter().take(MINUTE + 1)).any(|(requests, _)| *requests > 0)
    }

    /// The replicas that the recent load needs, whatever the service's range; `None` until that is measured.
    pub(super) fn needed_replicas(&self) -> Option<u32> {
        let (decision, terms, measure) = self.last.filter(|_| self.counts.len() > MINUTE / 2)?;
        match (measure, decision.basis) {
            (_, Basis::Idle) => Some(0),
            (_, Basis::Backlog | Basis::Misses) => None,
            (None, _) => (!self.has_traffic()).then_some(0),
            (Some(measure), _) => {
                Some((f64::from(decision.band.1) * terms.each / measure.observed).ceil() as u32)
            }
        }
    }

    pub(super) fn view(&self, held: u32) -> LoadView {
        let traffic = Traffic {
            span_ms: self.counts.len() as u64 * TICK_MS,
            requests: self.counts.iter().map(|counts| counts.0).sum(),
            missed: self.counts.iter().map(|counts| counts.1).sum(),
            held,
        };
        LoadView {
            traffic,
            minutes: self.autoscaler.observer.history().counts().len(),
            last: self.last,
        }
    }

    fn end_tick(
        &mut self,
        tick: u64,
        counts: (u64, u64),
        ready: u32,
        last: (Decision, Terms, Option<Measure>),
    ) {
        let (decision, terms, _) = *self.last.insert(last);
        self.by_minute.count(tick / MINUTE as u64, counts, ready);
        if decision.basis == Basis::Learned {
            let ahead = (tick + terms.start_s as u64 / TICK_S) / MINUTE as u64 + 1;
            (self.by_minute).expect(ahead, (decision.expected * terms.each) as u64);
        }
    }

    /// By the same rollout as the policy for jobs.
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
                let own = artifact
                    .and_then(|artifact| Network::read(&artifact.file, &format!("{PREFIX}{name}")));
                (version.clone(), own.unwrap_or_else(Network::zeros))
            });
        }
    }

    fn notes(&mut self, name: &ServiceName) -> Vec<(String, Vec<u8>)> {
        let history = self.autoscaler.observer.history();
        let days = [2 * NOTE_EVERY / MINUTE as u64, 1]
            .map(|back| history.end().saturating_sub(back) / DAY as u64);
        let day = |day: u64| {
            (
                format!("{REQUESTS}/{name}/{}", day % DAYS as u64),
                history.write_day(day),
            )
        };
        let learnt = Learnt {
            margin: self.autoscaler.scaler.margin,
            capacity: self.autoscaler.capacity.clone(),
            job: self.measured_on,
        };
        let learnt = (
            format!("{SCALERS}/{name}"),
            berth_codec::to_vec(Layout::Growing, &learnt),
        );
        let hours = [2 * NOTE_EVERY / MINUTE as u64, 0]
            .map(|back| (self.tick / MINUTE as u64).saturating_sub(back) / 60);
        let hours = BTreeSet::from(hours).into_iter();
        (BTreeSet::from(days).into_iter().map(day))
            .chain(hours.map(|hour| self.by_minute.note(name, hour * 60)))
            .chain([learnt])
            .collect()
    }
}

impl Leader<'_> {
    /// A service without replicas gets one as soon as a request waits.
    pub(super) fn count(&mut self, counts: &Counts) {
        let (name, now_ms) = (&counts.service, self.now_ms);
        let Some((job, service)) = self.state.scaled_version(name) else {
            return;
        };
        let load = self.services.loads.entry(name.clone());
        let load = load.or_insert_with(|| Load::new(self.state, name, now_ms));
        if let Some((requests, missed)) = load.counts.front_mut() {
            (*requests, *missed) = (
                *requests + u64::from(counts.requests),
                *missed + u64::from(counts.missed),
            );
        }
        load.autoscaler.count(counts);
        if counts.held > 0 && service.wanted == 0 && now_ms.abs_diff(load.woken_ms) >= 1_000 {
            load.woken_ms = now_ms;
            self.set_replicas(job.id, 1, "a request waits".to_owned());
        }
    }

    /// Shows the autoscalers what is in flight.
    pub(super) fn look_at_loads(&mut self) {
        let gateways = &self.services.gateways;
        for (name, load) in &mut self.services.loads {
            let versions = self.state.versions(name).into_iter();
            let replicas = versions.flat_map(|(_, service)| &service.replicas);
            load.autoscaler
                .look(replicas.map(|id| gateways.open(*id)), gateways.held(name));
        }
    }

    pub(crate) fn minutes_of(&self, name: &ServiceName) -> Vec<berth_api::views::ServiceMinute> {
        let load = self.services.loads.get(name);
        load.map_or_else(Vec::new, |load| load.by_minute.before(self.now_ms / 60_000))
    }

    fn set_replicas(&mut self, job: JobId, wanted: u32, because: String) {
        let order = ServiceOrder::SetReplicas {
            job,
            wanted,
            because,
        };
        self.proposals.push(Command::Serve(order), None);
    }

    pub(super) fn scale_services(&mut self) {
        let (state, now_ms) = (self.state, self.now_ms);
        // A fit takes some milliseconds, so services do not all have their turn at once.
        let mut turns = 32;
        for name in state.served.keys() {
            let load = self.services.loads.get(name);
            if load.is_some_and(|load| load.tick == now_ms / TICK_MS) || turns == 0 {
                continue;
            }
            turns -= 1;
            let mut load = (self.services.loads.remove(name))
                .unwrap_or_else(|| Load::new(state, name, now_ms));
            let tick = std::mem::replace(&mut load.tick, now_ms / TICK_MS);
            if tick != load.tick
                && self
                    .services
                    .gateways
                    .count_since(self.clock.steady_ms.saturating_sub(TICK_MS))
            {
                self.end_tick(name, &mut load, tick);
            }
            self.services.loads.insert(name.clone(), load);
        }
    }

    fn end_tick(&mut self, name: &ServiceName, load: &mut Load, tick: u64) {
        let versions = self.state.versions(name);
        let Some((job, service, spec)) = self
            .state
            .scaled_version(name)
            .and_then(|(job, own)| Some((job, own, job.spec.service.as_ref()?)))
        else {
            return;
        };
        load.counts.push_front((0, 0));
        load.counts.truncate(HOUR);
        let start_ms = versions.iter().rev().find_map(|(_, own)| own.start_ms);
        // Replicas that are older than their service were adopted, and are as fast as before.
        let has_adopted = service.replicas.first().is_some_and(|id| *id < job.id);
        let has_new_target = load
            .within_ms
            .replace(spec.within_ms)
            .is_some_and(|ms| ms != spec.within_ms);
        if service.is_proven()
            && std::mem::replace(&mut load.measured_on, job.id) != job.id
            && (!has_adopted || has_new_target)
        {
            load.autoscaler.capacity.fade(KEPT);
        }
        load.choose_weights(self.state, job, name);
        let (ready, [gpu_percent, gpu_milliwatts]) =
            self.replicas_at_work(versions.iter().map(|(_, own)| *own));
        // While versions share the load, the measured capacity is that of neither, and no reason to scale down.
        let is_rolling = versions
            .iter()
            .any(|(_, older)| older.begun < service.begun);
        let least = match is_rolling && !self.is_stalled(name) {
            true => service.wanted,
            // An old version may have released replicas below its minimum.
            false => spec.min_replicas.min(service.wanted),
        };
        let facts = Facts {
            range: (least.min(spec.max_replicas), spec.max_replicas),
            within_s: spec.within_ms as f64 / 1_000.0,
            budget: spec.budget(),
            start_s: start_ms.unwrap_or(120_000).max(1_000) as f64 / 1_000.0,
            ready,
            wanted: service.wanted,
            max_concurrency: spec.max_concurrency,
            gpu_utilisation: gpu_percent.map(|percent| (percent / 100.0).min(1.0)),
            gpu_watts: gpu_milliwatts.map(|milliwatts| milliwatts / 1_000.0),
            worth: f64::from(u8::from(self.jobs_wait_for_gpus())),
        };
        let review = load.autoscaler.review(tick, &facts);
        let network = load.weights.as_ref().map(|(_, network)| network);
        let (decision, terms) = (load.autoscaler.decide(&review, network), review.terms);
        let counts = (review.requests, review.missed);
        load.end_tick(tick, counts, ready, (decision, terms, review.measure));
        // The first replica has yet to show that it works.
        if decision.replicas != service.wanted
            && (start_ms.is_some() || decision.replicas > service.wanted)
        {
            self.set_replicas(
                job.id,
                decision.replicas,
                explain::because(&decision, &terms),
            );
        }
        if (tick + job.id.0).is_multiple_of(NOTE_EVERY) {
            self.proposals
                .push(Command::RecordNotes(load.notes(name)), None);
        }
    }

    /// The replicas that get requests, and the mean utilisation (percent) and power (milliwatts) of their GPUs.
    fn replicas_at_work<'s>(
        &self,
        versions: impl Iterator<Item = &'s ServiceProgress>,
    ) -> (u32, [Option<f64>; 2]) {
        let replicas = versions.flat_map(|service| self.state.replicas_of(service));
        let ready = Vec::from_iter(replicas.filter(|replica| replica.serves()));
        let tasks = (ready.iter().flat_map(|replica| &replica.attempt)).flat_map(|own| &own.tasks);
        let digests = Vec::from_iter(tasks.map(|task| &task.placement).flat_map(|placement| {
            let of_node = self.agents.telemetry().get(&placement.node).into_iter();
            (of_node.flat_map(|all| all.iter()))
                .filter(|digest| placement.gpus.iter().any(|share| share.gpu == digest.gpu))
        }));
        let mean = |reading: fn(&GpuDigest) -> Option<u64>| {
            let values = Vec::from_iter(digests.iter().filter_map(|digest| reading(digest)));
            let sum: f64 = values.iter().map(|value| *value as f64).sum();
            (!values.is_empty()).then(|| sum / values.len() as f64)
        };
        let outcomes = &self.services.outcomes;
        let ejected = ready.iter().filter(|job| outcomes.is_failing(job)).count();
        // Gateways eject none while all fail.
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
        let waiting = self.state.pending.iter().take(MOST_WAITING);
        let mut waiting = waiting.filter_map(|key| self.state.job(key.job));
        waiting.any(|job| job.replica.is_none() && job.spec.min_milligpu() > 0)
    }
}

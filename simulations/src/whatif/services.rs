//! Services in a what-if: each keeps a number of replicas for good, which are jobs that never end.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use anyhow::{Context, bail};
use berth_state::{Job, State};
use berth_types::service::MAX_REPLICAS;
use berth_types::{JobSpec, ServiceName, StartRules};
use berth_world::workload_sim::Outcome;
use serde::Serialize;

use super::change::Change;
use super::scenario::Situation;

/// What a service is to have.
pub(super) struct Wanted<'s> {
    pub(super) spec: Arc<JobSpec>,
    pub(super) count: u32,
    /// Its replicas that may stay where they are.
    pub(super) there: Vec<&'s Arc<Job>>,
}

/// One service.
#[derive(Clone, Debug, Serialize)]
pub struct ServiceAnswer {
    /// `USER/NAME`.
    pub service: String,
    /// As things are.
    pub now: Replicas,
    /// With the change.
    pub changed: Replicas,
}

/// The replicas of a service on one side.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
pub struct Replicas {
    /// How many it is to have.
    pub wanted: usize,
    /// Those that get a place at some time.
    pub placed: usize,
    /// Until the last of these has one.
    pub wait_s: f64,
}

/// Reads `SERVICE=COUNT`.
pub(super) fn count_of(
    state: &State,
    submitted: &[JobSpec],
    text: &str,
) -> anyhow::Result<(ServiceName, u32)> {
    let parts = text
        .rsplit_once('=')
        .and_then(|(name, count)| Some((name, count.parse().ok()?)));
    let (name, count) = (parts.filter(|(_, count)| *count <= MAX_REPLICAS)).with_context(|| {
        format!("--replicas {text}: not SERVICE=COUNT; hint: such as chat=8, up to {MAX_REPLICAS}")
    })?;
    let mut all = BTreeMap::from_iter(state.served.clone());
    for spec in submitted.iter().filter(|spec| spec.service.is_some()) {
        all.entry(ServiceName::of(spec)).or_default();
    }
    all.retain(|own, ids| {
        own.name == name || own.to_string() == name || ids.iter().any(|id| id.to_string() == name)
    });
    match Vec::from_iter(all.into_keys()).as_slice() {
        [one] => Ok((one.clone(), count)),
        [] => bail!("--replicas: there is no service `{name}`; hint: `berth services` lists them"),
        [first, ..] => bail!(
            "--replicas: several users have a service `{name}`; hint: such as {first}={count}"
        ),
    }
}

fn as_job(service: &JobSpec) -> Arc<JobSpec> {
    Arc::new(JobSpec {
        service: None,
        starts: StartRules::default(),
        time_limit_ms: 0,
        expected_ms: 0,
        ..service.clone()
    })
}

/// A service that is submitted takes the place of the one of its name.
pub(super) fn wanted<'s>(state: &'s State, change: &Change) -> BTreeMap<ServiceName, Wanted<'s>> {
    let stays = |job: &&Arc<Job>| {
        let nodes = job.attempt.iter().flat_map(|attempt| &attempt.tasks);
        let mut nodes = nodes.filter_map(|task| state.nodes.get(&task.placement.node));
        state.why_to_leave(job).is_none() && !nodes.any(|node| change.drained.contains(node.name()))
    };
    let mut all = BTreeMap::new();
    for name in state.served.keys() {
        if let Some((job, service)) = state.versions(name).pop() {
            let there = state.replicas_of(service).filter(stays).collect();
            all.insert(
                name.clone(),
                Wanted {
                    spec: as_job(&job.spec),
                    count: service.wanted,
                    there,
                },
            );
        }
    }
    for (spec, service) in change
        .submitted
        .iter()
        .filter_map(|spec| Some((spec, spec.service.as_ref()?)))
    {
        let name = ServiceName::of(spec);
        let count = all
            .get(&name)
            .map_or(1, |before: &Wanted<'_>| before.count.max(1));
        let count = count.max(service.min_replicas).min(service.max_replicas);
        all.insert(
            name,
            Wanted {
                spec: as_job(spec),
                count,
                there: Vec::new(),
            },
        );
    }
    for (name, service) in &mut all {
        service.count = change.replicas.get(name).copied().unwrap_or(service.count);
    }
    all
}

/// Of every service that there is with the change.
pub(super) fn answers(
    now: (&Situation, &Outcome),
    changed: (&Situation, &Outcome),
) -> Vec<ServiceAnswer> {
    let of = |(situation, outcome): (&Situation, &Outcome), name: &ServiceName| {
        let places: Range<usize> = situation.replicas.get(name).cloned().unwrap_or_default();
        let starts = outcome.jobs[places.clone()]
            .iter()
            .filter_map(|job| job.first_start_ms);
        Replicas {
            wanted: places.len(),
            placed: starts.clone().count(),
            wait_s: starts.max().unwrap_or(0).saturating_sub(situation.now_ms) as f64 / 1_000.0,
        }
    };
    let answer = |name: &ServiceName| ServiceAnswer {
        service: name.to_string(),
        now: of(now, name),
        changed: of(changed, name),
    };
    changed.0.replicas.keys().map(answer).collect()
}

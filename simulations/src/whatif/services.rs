//! Services in a what-if run. Each has a fixed number of replicas, modelled as jobs that never end.

use std::collections::BTreeMap;
use std::sync::Arc;

use anyhow::bail;
use berth_state::{Job, State};
use berth_types::service::MAX_REPLICAS;
use berth_types::{JobSpec, ServiceName, StartRules};
use serde::Serialize;

use super::change::ClusterChange;
use super::scenario::ScenarioRun;

pub(super) struct DesiredService<'s> {
    pub(super) spec: Arc<JobSpec>,
    pub(super) count: u32,
    /// Current replicas that can keep their placement.
    pub(super) existing: Vec<&'s Arc<Job>>,
}

/// A service's replicas with and without the change.
#[derive(Clone, Debug, Serialize)]
pub struct ServiceComparison {
    /// `USER/NAME`.
    pub service: String,
    pub now: ReplicaSummary,
    pub changed: ReplicaSummary,
}

/// A service's replicas in one scenario.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
pub struct ReplicaSummary {
    /// The desired replica count.
    pub wanted: usize,
    /// Replicas that are eventually placed.
    pub placed: usize,
    /// Time until the last placement.
    pub wait_s: f64,
}

/// Parses `SERVICE=COUNT`, where `SERVICE` is a name, `USER/NAME` or an id.
pub(super) fn parse_replica_count(
    state: &State,
    submitted: &[JobSpec],
    text: &str,
) -> anyhow::Result<(ServiceName, u32)> {
    let parts = text
        .rsplit_once('=')
        .and_then(|(name, count)| Some((name, count.parse::<u32>().ok()?)));
    let Some((name, count)) = parts.filter(|(_, count)| *count <= MAX_REPLICAS) else {
        bail!("--replicas {text}: not SERVICE=COUNT; hint: such as chat=8, up to {MAX_REPLICAS}");
    };

    let mut services = BTreeMap::from_iter(state.services.clone());
    for spec in submitted.iter().filter(|spec| spec.service.is_some()) {
        services.entry(ServiceName::from_spec(spec)).or_default();
    }
    services.retain(|service, ids| {
        service.name == name
            || service.to_string() == name
            || ids.iter().any(|id| id.to_string() == name)
    });
    match services.into_keys().collect::<Vec<_>>().as_slice() {
        [service] => Ok((service.clone(), count)),
        [] => bail!("--replicas: there is no service `{name}`; hint: `berth services` lists them"),
        [first, ..] => bail!(
            "--replicas: several users have a service `{name}`; hint: such as {first}={count}"
        ),
    }
}

/// Turns a service's spec into that of an ordinary job that may start at once and has no time limit.
fn replica_spec(service: &JobSpec) -> Arc<JobSpec> {
    Arc::new(JobSpec {
        service: None,
        starts: StartRules::default(),
        time_limit_ms: 0,
        expected_ms: 0,
        ..service.clone()
    })
}

/// Returns the services after `change`. A submitted service replaces one of the same name.
pub(super) fn desired<'s>(
    state: &'s State,
    change: &ClusterChange,
) -> BTreeMap<ServiceName, DesiredService<'s>> {
    let can_stay = |job: &&Arc<Job>| {
        let tasks = job.attempt.iter().flat_map(|attempt| &attempt.tasks);
        let mut nodes = tasks.filter_map(|task| state.nodes.get(&task.placement.node));
        state.replacement_reason(job).is_none()
            && !nodes.any(|node| change.drained.contains(node.name()))
    };
    let mut services = BTreeMap::new();
    for name in state.services.keys() {
        // The last version is the current one.
        if let Some((job, service)) = state.service_versions(name).pop() {
            let current = DesiredService {
                spec: replica_spec(&job.spec),
                count: service.desired,
                existing: state.replicas_of(service).filter(can_stay).collect(),
            };
            services.insert(name.clone(), current);
        }
    }

    for spec in &change.submitted {
        let Some(service) = &spec.service else {
            continue;
        };
        let name = ServiceName::from_spec(spec);
        // An update keeps the current replica count, but starts at least one replica.
        let count = services.get(&name).map_or(1, |old| old.count.max(1));
        let submitted = DesiredService {
            spec: replica_spec(spec),
            count: count.max(service.min_replicas).min(service.max_replicas),
            existing: Vec::new(),
        };
        services.insert(name, submitted);
    }

    for (name, service) in &mut services {
        service.count = change.replicas.get(name).copied().unwrap_or(service.count);
    }
    services
}

/// Compares every service that exists after the change.
pub(super) fn compare(baseline: &ScenarioRun, changed: &ScenarioRun) -> Vec<ServiceComparison> {
    let summarise = |run: &ScenarioRun, name: &ServiceName| {
        let indices = run.scenario.replicas.get(name).cloned().unwrap_or_default();
        let replicas = &run.outcome.jobs[indices];
        let starts = replicas.iter().filter_map(|job| job.first_start_ms);
        let last_start_ms = starts.clone().max().unwrap_or(0);
        ReplicaSummary {
            wanted: replicas.len(),
            placed: starts.count(),
            wait_s: last_start_ms.saturating_sub(run.scenario.now_ms) as f64 / 1_000.0,
        }
    };
    let comparison = |name: &ServiceName| ServiceComparison {
        service: name.to_string(),
        now: summarise(baseline, name),
        changed: summarise(changed, name),
    };
    changed.scenario.replicas.keys().map(comparison).collect()
}

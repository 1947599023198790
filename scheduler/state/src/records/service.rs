//! Services and their replicas.

use std::collections::BTreeSet;
use std::sync::Arc;

use berth_types::{
    AttemptEnd, AttemptPhase, FinalOutcome, JobId, JobSpec, NodeId, ServiceName, StartRules,
    TaskPlacement,
};
use serde::{Deserialize, Serialize};

use super::{Job, State};
use crate::command::RELEASE_0_5;

/// The status of one version of a service.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceStatus {
    /// Orders the versions of a service: the last to begin takes over. `None` while the version is blocked.
    #[serde(rename = "begun")]
    pub start_order: Option<u64>,
    /// The number of replicas that the load needs.
    #[serde(rename = "wanted")]
    pub desired: u32,
    /// The unfinished replicas.
    pub replicas: BTreeSet<JobId>,
    /// The replica that failed last, or else the newest.
    pub last_replica: Option<JobId>,
    /// The number of failed starts since a replica last became ready.
    pub failures: u32,
    /// The reason for the last failed start.
    pub failure: String,
    /// How long a replica takes to get ready; `None` until one has.
    pub start_ms: Option<u64>,
    /// The models that the replicas list.
    pub models: Vec<String>,
    /// Set while the service is ending: the outcome and reason that it gets once its last replica has ended.
    pub end: Option<(FinalOutcome, String)>,
    /// True while the version may not take over, because its first replica has yet to answer real requests.
    #[serde(default)]
    pub is_canary: bool,
    /// A hash of the service-level settings as submitted, before any `berth scale`. `None` before cluster version 18.
    #[serde(default)]
    pub settings_hash: Option<u128>,
    /// Why a replica was last restarted.
    #[serde(default)]
    pub last_restart_cause: String,
    /// The range of replicas before a pause scaled it to zero.
    #[serde(default)]
    pub paused_replicas: Option<std::ops::RangeInclusive<u32>>,
}

/// The status of a job that is a replica of a service.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaStatus {
    pub service: JobId,
    /// True once the current attempt has passed its readiness probe.
    pub was_ready: bool,
    /// The reason why the readiness probe fails now, if it does.
    #[serde(rename = "unready")]
    pub unready_reason: Option<String>,
    /// True if a replacement has been requested.
    pub is_outdated: bool,
    /// The models that the current attempt lists.
    #[serde(default)]
    pub models: Vec<String>,
    /// True if the current attempt has failed its liveness probe, and has not been ready since.
    #[serde(default)]
    pub is_unresponsive: bool,
}

impl ServiceStatus {
    /// True once a replica has been ready.
    pub fn has_been_ready(&self) -> bool {
        self.start_ms.is_some()
    }

    /// True once the version may replace an earlier one.
    pub fn can_take_over(&self) -> bool {
        self.has_been_ready() && !self.is_canary
    }
}

/// Returns the spec of a service's replicas: the service's spec with a port, and without the fields that apply to the
/// service as a whole.
pub(crate) fn replica_spec(service: &JobSpec) -> Arc<JobSpec> {
    let mut spec = service.clone();
    spec.starts = StartRules::default();
    spec.time_limit_ms = 0;
    spec.expected_ms = 0;
    spec.restart.after_time_limit = None;
    // Replicas share GPUs only if the service opts in, whatever the queue's default.
    spec.share_gpus = Some(spec.share_gpus == Some(true));
    if let Some(first) = spec.groups.first_mut() {
        first.resources.ports = first.resources.ports.max(1);
    }
    Arc::new(spec)
}

impl Job {
    /// Returns the array or the service that the job belongs to.
    pub fn parent(&self) -> Option<JobId> {
        let service = self.replica.as_ref().map(|replica| replica.service);
        self.element.map(|element| element.array).or(service)
    }

    pub(crate) fn attempt_phase(&self) -> Option<&AttemptPhase> {
        self.attempt.as_ref().map(|attempt| &attempt.phase)
    }

    /// True for a replica that should receive requests.
    pub fn is_serving(&self) -> bool {
        let is_running = self.attempt_phase() == Some(&AttemptPhase::Running);
        let replica = self.replica.as_ref();
        let is_ready =
            replica.is_some_and(|status| status.was_ready && status.unready_reason.is_none());
        is_running && is_ready && self.fencing.is_none()
    }

    /// True for a stopping replica that can still answer its open requests.
    pub fn is_draining(&self) -> bool {
        let Some(AttemptPhase::Stopping(end)) = self.attempt_phase() else {
            return false;
        };
        let is_graceful = matches!(end, AttemptEnd::Cancelled | AttemptEnd::Evicted { .. });
        is_graceful && self.replica.as_ref().is_some_and(|status| status.was_ready)
    }

    /// See [`ReplicaStatus::is_unresponsive`].
    pub fn is_unresponsive(&self) -> bool {
        self.replica
            .as_ref()
            .is_some_and(|replica| replica.is_unresponsive)
    }

    /// Node and port of a replica's first task.
    pub fn endpoint(&self) -> Option<(NodeId, u16)> {
        let (Some(attempt), Some(_)) = (&self.attempt, &self.replica) else {
            return None;
        };
        let node = attempt.tasks.first()?.placement.node;
        Some((node, *attempt.ports.first()?))
    }

    pub fn is_being_cancelled(&self) -> bool {
        self.attempt_phase() == Some(&AttemptPhase::Stopping(AttemptEnd::Cancelled))
    }
}

impl State {
    /// Returns the versions of a service that have begun and are not ending, oldest first. The last is the current one.
    pub fn service_versions(&self, name: &ServiceName) -> Vec<(&Arc<Job>, &ServiceStatus)> {
        let ids = self.services.get(name).into_iter().flatten();
        let mut versions: Vec<_> = ids
            .filter_map(|id| self.jobs.get(id))
            .filter_map(|job| Some((job, job.service.as_deref()?)))
            .filter(|(_, service)| service.start_order.is_some() && service.end.is_none())
            .collect();
        versions.sort_by_key(|(_, service)| service.start_order);
        versions
    }

    /// The version whose replica count follows the load: during an update, the old one until the new one can take over.
    pub fn scaled_version(&self, name: &ServiceName) -> Option<(&Arc<Job>, &ServiceStatus)> {
        let versions = self.service_versions(name);
        if self.cluster_version >= RELEASE_0_5
            && let Some(serving) = versions.iter().rfind(|(_, status)| status.can_take_over())
        {
            return Some(*serving);
        }
        versions.last().copied()
    }

    /// Returns a version's replicas, oldest first.
    pub fn replicas_of<'a>(
        &'a self,
        service: &'a ServiceStatus,
    ) -> impl Iterator<Item = &'a Arc<Job>> {
        service.replicas.iter().filter_map(|id| self.jobs.get(id))
    }

    /// Returns the `host:port` of a placed replica.
    pub fn address_of(&self, replica: &Job) -> Option<String> {
        let (node, port) = replica.endpoint()?;
        let host = &self.nodes.get(&node)?.spec.address;
        Some(berth_types::service::address(host, port))
    }

    /// Returns why a replica must be replaced, if it must.
    pub fn replacement_reason(&self, replica: &Job) -> Option<String> {
        if replica.replica.as_ref()?.is_outdated {
            return Some("it was asked to start anew".to_owned());
        }
        if replica.is_unresponsive() {
            return Some("it fails its liveness probe".to_owned());
        }
        if replica.fencing.is_some() {
            return Some("its node is out of contact".to_owned());
        }
        replica.attempt.as_ref()?.tasks.iter().find_map(|task| {
            // A problem with any one task's node affects the whole replica.
            let node = self.nodes.get(&task.placement.node)?;
            match node.drain {
                Some(_) => Some(format!("node {} drains", node.name())),
                None => self.evacuation_reason(&task.placement),
            }
        })
    }

    /// Returns why the health of its GPUs or node requires a task to move, if it does.
    pub(crate) fn evacuation_reason(&self, placement: &TaskPlacement) -> Option<String> {
        let health = self.health.get(&placement.node)?;
        let name = self.nodes.get(&placement.node)?.name();
        for gpu in placement.gpus.iter().map(|share| share.gpu) {
            if let Some(record) = health.gpus.get(&gpu)
                && !record.stage.is_usable()
            {
                return Some(format!("GPU {gpu} of node {name} is {}", record.reason()));
            }
        }
        let machine = &health.machine;
        // A quarantine with an end time only keeps new work away.
        let is_out_indefinitely = !machine.stage.is_usable() && machine.until_ms == u64::MAX;
        is_out_indefinitely.then(|| format!("node {name} is {}", machine.reason()))
    }
}

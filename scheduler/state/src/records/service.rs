//! Services and their replicas.

use std::collections::BTreeSet;
use std::sync::Arc;

use berth_types::{
    AttemptEnd, AttemptPhase, JobId, JobSpec, NodeId, Outcome, ServiceName, StartRules,
    TaskPlacement,
};
use serde::{Deserialize, Serialize};

use super::{Job, State};
use crate::command::RELEASE_0_5;

/// How far a service is.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceProgress {
    /// Orders the services of one name: the last to begin takes over. `None` while it waits for something.
    pub begun: Option<u64>,
    /// Replicas that the load needs.
    pub wanted: u32,
    /// Those that are not over.
    pub replicas: BTreeSet<JobId>,
    /// The one that has failed last, or else the newest.
    pub last_replica: Option<JobId>,
    /// Starts that have failed since a replica got ready.
    pub failures: u32,
    /// How the last of them did.
    pub failure: String,
    /// How long a replica takes to get ready; `None` until one has.
    pub start_ms: Option<u64>,
    /// As its replicas list them.
    pub models: Vec<String>,
    /// How it ends once its replicas have.
    pub end: Option<(Outcome, String)>,
    /// It takes over only once its first replica has answered real requests.
    #[serde(default)]
    pub is_canary: bool,
    /// A hash of its service-level settings as submitted, before any `berth scale`. `None` before cluster version 18.
    #[serde(default)]
    pub settings_hash: Option<u128>,
    /// Why a replica was last restarted.
    #[serde(default)]
    pub last_restart_cause: String,
}

/// What makes a job a replica.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaOf {
    /// Its service.
    pub service: JobId,
    /// Its current attempt has passed its check at some time.
    pub was_ready: bool,
    /// Why that fails now, if it does.
    pub unready: Option<String>,
    /// Somebody wants another in its place.
    pub is_outdated: bool,
    /// The models that its current attempt lists.
    #[serde(default)]
    pub models: Vec<String>,
    /// Its current attempt has failed its liveness probe, and has not been ready since.
    #[serde(default)]
    pub is_unresponsive: bool,
}

impl ServiceProgress {
    /// True once a replica has been ready.
    pub fn is_proven(&self) -> bool {
        self.start_ms.is_some()
    }

    /// True once it may replace an earlier version.
    pub fn has_passed(&self) -> bool {
        self.is_proven() && !self.is_canary
    }
}

/// What a replica asks for: the same as its service, with a port and without what holds for the whole.
pub(crate) fn replica_spec(service: &JobSpec) -> Arc<JobSpec> {
    let mut spec = service.clone();
    spec.starts = StartRules::default();
    (spec.time_limit_ms, spec.expected_ms) = (0, 0);
    spec.restart.after_time_limit = None;
    spec.share_gpus = Some(spec.share_gpus == Some(true));
    if let Some(first) = spec.groups.first_mut() {
        first.resources.ports = first.resources.ports.max(1);
    }
    Arc::new(spec)
}

impl Job {
    /// The array or the service that it is part of.
    pub fn parent(&self) -> Option<JobId> {
        let service = self.replica.as_ref().map(|of| of.service);
        self.element.map(|element| element.array).or(service)
    }

    /// True for a replica that is to get requests.
    pub fn serves(&self) -> bool {
        let runs = (self.attempt.as_ref()).is_some_and(|own| own.phase == AttemptPhase::Running);
        let passes = (self.replica.as_ref()).is_some_and(|of| of.was_ready && of.unready.is_none());
        runs && passes && self.fencing.is_none()
    }

    /// True for a replica that is being stopped though it could answer its open requests first.
    pub fn drains(&self) -> bool {
        let is_asked = matches!(
            self.attempt.as_ref().map(|attempt| &attempt.phase),
            Some(AttemptPhase::Stopping(
                AttemptEnd::Cancelled | AttemptEnd::Evicted { .. }
            ))
        );
        is_asked && self.replica.as_ref().is_some_and(|of| of.was_ready)
    }

    /// See [`ReplicaOf::is_unresponsive`].
    pub fn is_unresponsive(&self) -> bool {
        self.replica.as_ref().is_some_and(|of| of.is_unresponsive)
    }

    /// Node and port of a replica's first task.
    pub fn door(&self) -> Option<(NodeId, u16)> {
        let attempt = self.attempt.as_ref().filter(|_| self.replica.is_some())?;
        Some((
            attempt.tasks.first()?.placement.node,
            *attempt.ports.first()?,
        ))
    }

    /// True while its attempt is stopped for good.
    pub fn is_being_cancelled(&self) -> bool {
        (self.attempt.as_ref())
            .is_some_and(|own| own.phase == AttemptPhase::Stopping(AttemptEnd::Cancelled))
    }
}

impl State {
    /// The services of a name that have begun and are not ending, oldest first. The last one counts.
    pub fn versions(&self, name: &ServiceName) -> Vec<(&Arc<Job>, &ServiceProgress)> {
        let ids = self.served.get(name).into_iter().flatten();
        let all = ids.filter_map(|id| {
            let job = self.jobs.get(id)?;
            Some((job, job.service.as_deref()?))
        });
        let mut all =
            Vec::from_iter(all.filter(|(_, own)| own.begun.is_some() && own.end.is_none()));
        all.sort_by_key(|(_, own)| own.begun);
        all
    }

    /// The version whose replica count follows the load: during an update, the old one until the new one has passed.
    pub fn scaled_version(&self, name: &ServiceName) -> Option<(&Arc<Job>, &ServiceProgress)> {
        let versions = self.versions(name);
        let passed = versions.iter().rfind(|(_, service)| service.has_passed());
        let passed = passed.filter(|_| self.cluster_version >= RELEASE_0_5);
        passed.or(versions.last()).copied()
    }

    /// Oldest first.
    pub fn replicas_of<'a>(
        &'a self,
        service: &'a ServiceProgress,
    ) -> impl Iterator<Item = &'a Arc<Job>> {
        service.replicas.iter().filter_map(|id| self.jobs.get(id))
    }

    /// `host:port` of a replica that has a place.
    pub fn address_of(&self, replica: &Job) -> Option<String> {
        let (node, port) = replica.door()?;
        Some(berth_types::service::address(
            &self.nodes.get(&node)?.spec.address,
            port,
        ))
    }

    /// Why a replica is to be replaced, if it is.
    pub fn why_to_leave(&self, replica: &Job) -> Option<String> {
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
            let node = self.nodes.get(&task.placement.node)?;
            let drains = node
                .drain
                .as_ref()
                .map(|_| format!("node {} drains", node.name()));
            drains.or_else(|| self.must_leave(&task.placement))
        })
    }

    /// Why a task should not stay where it is.
    pub(crate) fn must_leave(&self, placement: &TaskPlacement) -> Option<String> {
        let health = self.health.get(&placement.node)?;
        let name = self.nodes.get(&placement.node)?.name();
        let gpu = placement.gpus.iter().find_map(|share| {
            let record = health.gpus.get(&share.gpu)?;
            (!record.stage.is_usable()).then(|| (share.gpu, record.why()))
        });
        if let Some((gpu, why)) = gpu {
            return Some(format!("GPU {gpu} of node {name} is {why}"));
        }
        let machine = &health.machine;
        let by_hand = !machine.stage.is_usable() && machine.until_ms == u64::MAX;
        by_hand.then(|| format!("node {name} is {}", machine.why()))
    }
}

//! What a workload's owner says of its result. The masters record it, so it survives the owner's deletion and a restart of the bridge.

use std::collections::BTreeMap;
use std::sync::Arc;

use berth_types::pods::OwnerResult::{self, Aborted, Failed, Pending, Succeeded, Unknown};
use berth_types::pods::{PodJob, PodStep};

use crate::Bridge;
use crate::read::Kind;
use crate::read::owner::Workload;
use crate::read::pod::Pod;
use crate::read::workload::{GangKey, ray_identity};
use crate::vacancy::BACK_OFF_MS;

/// The result of a deleted owner is kept at least so long, for the masters to record it.
const RETENTION_MS: u64 = 600_000;

/// The results of owners, by [identity](Workload::identity).
#[derive(Default)]
pub(crate) struct OwnerResults {
    all: BTreeMap<String, OwnerResult>,
    /// Owners that are gone, with the time of the first sweep since.
    deleted_ms: BTreeMap<String, Option<u64>>,
}

impl OwnerResults {
    /// An owner has appeared, changed, vanished, or was replaced by another of its name.
    pub(crate) fn update(&mut self, before: Option<&Workload>, now: Option<&Workload>) {
        if let Some(owner) = before {
            // It may have finished while a watch was interrupted.
            self.conclude(owner, Unknown);
            self.deleted_ms.insert(owner.identity.clone(), None);
        }
        if let Some(owner) = now.filter(|owner| !owner.identity.is_empty()) {
            let result = if owner.has_succeeded {
                Succeeded
            } else if owner.has_failed {
                Failed
            } else if owner.is_over {
                Aborted
            } else {
                Pending
            };
            self.all.insert(owner.identity.clone(), result);
            self.deleted_ms.remove(&owner.identity);
        }
    }

    /// A watch has shown an owner's deletion, with its last status.
    pub(crate) fn abort(&mut self, owner: &Workload) {
        self.conclude(owner, Aborted);
    }

    fn conclude(&mut self, owner: &Workload, result: OwnerResult) {
        if let Some(known @ Pending) = self.all.get_mut(&owner.identity) {
            *known = result;
        }
    }

    pub(crate) fn sweep(&mut self, now_ms: u64, has_job: impl Fn(&str) -> bool) {
        let expired = self.deleted_ms.extract_if(.., |identity, since_ms| {
            *since_ms.get_or_insert(now_ms) + RETENTION_MS <= now_ms && !has_job(identity)
        });
        for (identity, _) in expired {
            self.all.remove(&identity);
        }
    }
}

impl Bridge {
    /// The result of an owner, or of a pod that owns others.
    fn result_of(&self, identity: &str) -> OwnerResult {
        let Some(pod) = self.mirror.pods.get(identity) else {
            return self
                .mirror
                .results
                .all
                .get(identity)
                .copied()
                .unwrap_or(Unknown);
        };
        match pod.end.as_ref().map(|end| end.step) {
            None => Pending,
            Some(PodStep::Exited(0)) => Succeeded,
            Some(PodStep::Exited(_)) => Failed,
            Some(_) => Unknown,
        }
    }

    /// A group has no result of its own, and has succeeded once the owners of all its pods have.
    fn group_result(&self, job: &PodJob, pods: &[Arc<Pod>]) -> OwnerResult {
        let real = job
            .tasks
            .iter()
            .zip(pods)
            .filter(|(task, _)| !task.pod.is_vacant)
            .map(|(_, pod)| pod);
        // A restarted bridge cannot read a deleted pod's owner. It goes by the other pods, unless those are all bare.
        let has_owner = real.clone().any(|pod| {
            pod.member
                .as_ref()
                .is_some_and(|member| member.is_driver || !pod.wish.owner.is_empty())
        });
        let known = real.filter(|pod| !has_owner || !pod.result_source.is_empty());
        let results = Vec::from_iter(known.map(|pod| match self.result_of(&pod.result_source) {
            // A bare pod may yet be replaced.
            Failed if pod.result_source == pod.uid => Unknown,
            result => result,
        }));
        let by_precedence = [Failed, Pending, Aborted, Unknown, Succeeded];
        by_precedence
            .into_iter()
            .find(|result| results.contains(result))
            .unwrap_or(Unknown)
    }

    /// Tells the masters the owner's result, once that is known or the job has lost a pod.
    pub(crate) fn review_outcome(&mut self, job: &PodJob, pods: &[Arc<Pod>]) {
        let has_pods = job.tasks.iter().any(|task| !task.pod.is_vacant);
        let Some(key) =
            GangKey::parse(&job.workload).filter(|_| has_pods && self.has_release_0_5())
        else {
            return;
        };
        let mut result = match key.kind {
            Kind::Spark => self.result_of(key.part),
            Kind::RayCluster => self.result_of(&ray_identity(&job.namespace, key.name)),
            kind if kind.is_group() => self.group_result(job, pods),
            _ => self.result_of(key.identity),
        };
        if result == Pending
            && job.tasks.iter().all(|task| task.has_ended)
            && self.is_owner_silent(job, &key)
        {
            result = Unknown;
        }
        let is_intact = job.owner_result.is_none()
            && job
                .tasks
                .iter()
                .zip(pods)
                .all(|(task, pod)| !task.has_ended && pod.is_alive());
        if result.replaces(job.owner_result) && !(is_intact && matches!(result, Pending | Unknown))
        {
            self.report.owner_results.insert(job.id, result);
        }
    }

    /// True if no pod of a job's workload has run for as long as a controller may back off.
    fn is_owner_silent(&mut self, job: &PodJob, key: &GangKey<'_>) -> bool {
        let mut members = self.mirror.members(&job.namespace, key);
        let since_ms = self.silent_ms.entry(job.id).or_insert(self.now_ms);
        if members.any(|pod| pod.is_alive() && !pod.node.is_empty()) {
            *since_ms = self.now_ms;
        }
        *since_ms + BACK_OFF_MS <= self.now_ms
    }

    /// What the deletion of one of its pods means for a job, to masters that record no owner's result.
    pub(crate) fn deletion_in(&self, job: &PodJob, pods: &[Arc<Pod>]) -> PodStep {
        let has_pods = job.stop.is_none() && job.tasks.iter().any(|task| !task.pod.is_vacant);
        let Some(key) =
            GangKey::parse(&job.workload).filter(|key| has_pods && key.kind.has_result())
        else {
            return PodStep::Left;
        };
        match self.result_of(key.identity) {
            Succeeded => PodStep::Dismissed,
            Failed | Aborted => PodStep::Aborted,
            _ if pods.iter().any(|pod| pod.runs && pod.is_alive()) => PodStep::Dismissed,
            _ => PodStep::Left,
        }
    }
}

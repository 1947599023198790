//! A gang's placements outlive its pods: they are kept for pods that are yet to be created, and for replacements.
//!
//! ```text
//! vacant, or its pod has failed --a pod of that role fits--> taken over --> bound by itself
//!    |                                                          `--cannot be bound--> marked, and let go
//!    `--no pod will come, the node will not do, or the time is up--> the task ends <------'
//! ```
//!
//! A pod that finds no placement kept for it becomes a job of its own. [`vacancy`](crate::vacancy) has the deadlines.

use std::collections::BTreeMap;
use std::sync::Arc;

use berth_types::pods::{PodJob, PodRef, PodStopKind, PodTakeover, PodTask, PodTransition};
use berth_types::{JobId, Rank, TaskKey};

use crate::Bridge;
use crate::explain::{PendingReason, WAITING};
use crate::job::{TaskPod, abandon_mark, abandon_reason};
use crate::min_resources::{fills_placeholder, is_placeholder};
use crate::pod_request::PodRequest;
use crate::read::ObjectKind;
use crate::read::owner::WorkloadOwner;
use crate::read::pod::Pod;
use crate::read::workload::{GangKey, matches_accounting};
use crate::write::ApiCall;

pub(crate) const OWNER_INACTIVE_REASON: &str = "its owner has finished or is suspended";

/// A job, a rank, and whether the rank's placement can be taken over now.
type KeptPlacement = (Arc<PodJob>, usize, bool);

/// Whether a pod takes a placement or leaves it vacant.
enum Handover {
    ToPod,
    FromPod,
}

/// The UID that a task keeps after releasing its pod.
fn released_uid(pod: &Pod) -> String {
    format!("{}/left", pod.uid)
}

impl Bridge {
    pub(crate) fn owner(
        &self,
        kind: ObjectKind,
        namespace: &str,
        name: &str,
    ) -> Option<&WorkloadOwner> {
        self.cache
            .workloads
            .get(&(kind, (namespace.into(), name.into())))
    }

    /// Returns a stand-in, without a UID, for the pods of `role` that have not been created yet, and its request.
    pub(crate) fn expected_pod(
        &mut self,
        key: &GangKey<'_>,
        role: &str,
        present: &[Arc<Pod>],
    ) -> Result<(Arc<Pod>, PodRequest), PendingReason> {
        let no_template = || {
            PendingReason::waiting(format!(
                "{} has no pod template for its role {role}",
                key.name
            ))
        };
        let real = present.iter().filter(|pod| !pod.uid.is_empty());
        let sibling = real
            .min_by_key(|pod| (pod.claim_names().next().is_none(), &pod.uid))
            .ok_or_else(no_template)?;
        let owner = self.owner(key.kind, &sibling.namespace, key.name);
        let template = owner
            .and_then(|owner| owner.roles.get(role)?.late_template.as_ref())
            .ok_or_else(no_template)?;
        let role_error = |reason: String| {
            PendingReason::waiting(format!(
                "the role {role} of its gang cannot start: {reason}"
            ))
        };
        let pod =
            Pod::from_template(template, role, sibling, &self.settings).map_err(role_error)?;
        let request = self
            .register_request(&pod)
            .map_err(|reason| role_error(reason.text))?;
        Ok((Arc::new(pod), request))
    }

    /// Checks that the pods which a pending job expects would still make the same requests.
    pub(crate) fn check_expected_pods(
        &mut self,
        job: &PodJob,
        pods: &[Arc<Pod>],
    ) -> Result<(), String> {
        if let [task] = &job.tasks[..]
            && task.pod.is_vacant
        {
            return self.check_placeholder_needed(job, task);
        }
        let has_placeholders = job.tasks.iter().any(is_placeholder);
        if let Some(key) = GangKey::parse(&job.workload) {
            let reason = self.explanations.reasons.get(&job.id);
            if (key.kind.rules().is_elastic || has_placeholders)
                && pods.len() > 1
                && reason.is_some_and(|(code, _)| {
                    ["ReqNodeNotAvail", "BadConstraints"].contains(&code.as_str())
                })
            {
                for pod in pods {
                    self.pod_errors
                        .entry(pod.uid.clone())
                        .or_default()
                        .is_too_large = true;
                }
                return Err("its nodes cannot hold all of it, so it starts pod by pod".into());
            }
            match self.owner(key.kind, &job.namespace, key.name) {
                // A restarted bridge has not fetched the owner yet, and a fetched owner never changes.
                None if key.kind.is_fetched() => return Ok(()),
                Some(owner) if owner.is_inactive && key.kind.rules().leaves_pending_pods => {
                    return Err(OWNER_INACTIVE_REASON.into());
                }
                _ => {}
            }
        }
        if has_placeholders {
            return self.check_placeholders(job, pods);
        }
        let mut vacant: Vec<_> = job
            .tasks
            .iter()
            .map(|task| &task.pod)
            .filter(|pod| pod.is_vacant)
            .collect();
        vacant.dedup_by_key(|pod| &pod.role);
        vacant.into_iter().try_for_each(|pod| {
            let key = GangKey::parse(&job.workload).ok_or("its workload is of an unknown kind")?;
            let (_, request) = self
                .expected_pod(&key, &pod.role, pods)
                .map_err(|reason| reason.text)?;
            (request.selector == pod.selector)
                .then_some(())
                .ok_or_else(|| format!("the role {} asks for something else now", pod.role))
        })
    }

    /// True if another pod could start in a task's placement.
    pub(crate) fn is_reusable(&self, task: &PodTask) -> bool {
        let is_open = self
            .agents
            .get(&task.node)
            .is_some_and(|agent| !agent.is_closed)
            && self
                .cache
                .nodes
                .get(&task.node)
                .is_some_and(|node| node.is_ready && !node.is_cordoned);
        let is_released = task.pod.is_vacant && task.pod.is_late;
        is_open && !is_released && !task.has_ended && self.active_rejection(&task.node).is_none()
    }

    /// The tasks of a workload's jobs that have no pod or are losing it.
    fn open_placements(&self, namespace: &str, workload: &str) -> Vec<KeptPlacement> {
        let ids = self.workloads.lookup(&(namespace.into(), workload.into()));
        let mut kept = Vec::new();
        for job in ids
            .filter_map(|id| self.jobs.get(id))
            .filter(|job| job.stop.is_none())
        {
            let pod = |task: &PodTask| self.cache.pods.get(&task.pod.uid);
            let mut initial = job
                .tasks
                .iter()
                .filter(|task| !task.pod.is_late && !task.pod.is_vacant && !task.has_ended);
            let has_begun = initial.all(|task| pod(task).is_some_and(|pod| !pod.is_pending()));
            for (rank, task) in job.tasks.iter().enumerate() {
                let is_free = match pod(task) {
                    Some(pod)
                        if pod.termination.as_ref().map_or(!pod.is_deleting, |end| {
                            end.step == PodTransition::Exited(0)
                        }) =>
                    {
                        continue;
                    }
                    Some(pod) => pod.termination.is_some() && self.has_no_claims(pod),
                    None => task.pod.is_vacant,
                };
                if self.is_reusable(task) && self.kept_since_ms.get(&task.pod.uid) != Some(&None) {
                    kept.push((Arc::clone(job), rank, is_free && has_begun));
                }
            }
        }
        kept
    }

    /// How many of a workload's placements have live pods. In a restart, the first new pod may come before those are deleted.
    fn occupied_count(&self, namespace: &str, workload: &str) -> usize {
        let ids = self.workloads.lookup(&(namespace.into(), workload.into()));
        let jobs = ids
            .filter_map(|id| self.jobs.get(id))
            .filter(|job| job.stop.is_none());
        let tasks = jobs
            .flat_map(|job| &job.tasks)
            .filter(|task| self.is_reusable(task));
        tasks
            .filter_map(|task| self.cache.pods.get(&task.pod.uid))
            .filter(|pod| pod.is_alive())
            .count()
    }

    /// Matches pods with kept placements, and removes them from `unassigned`. Returns the roles of all kept placements,
    /// taken or not.
    ///
    /// If the workload has fewer than `min_pods` placements, the kept ones are released. Jobs in `queued` are withdrawn
    /// if their pods can use a leftover placement.
    pub(crate) fn take_over(
        &mut self,
        namespace: &str,
        workload: &str,
        unassigned: &mut Vec<Arc<Pod>>,
        min_pods: u64,
        queued: &BTreeMap<JobId, Arc<PodJob>>,
    ) -> Vec<String> {
        let mut kept = self.open_placements(namespace, workload);
        let mut roles = Vec::new();
        kept.retain(|(job, rank, _)| !is_placeholder(&job.tasks[*rank]));
        if min_pods > 0
            && ((kept.len() + self.occupied_count(namespace, workload)) as u64) < min_pods
        {
            for (job, rank, _) in kept.drain(..) {
                self.release_placement(job.id, &job.tasks[rank]);
            }
        }
        let mut unmatched = Vec::new();
        for pod in std::mem::take(unassigned) {
            let request = (!kept.is_empty() && self.release_mark(&pod).is_none())
                .then(|| self.register_request(&pod));
            let Some(Ok(request)) = request else {
                unassigned.push(pod);
                continue;
            };
            let Some(index) = self.best_placement(&kept, &pod, request) else {
                unmatched.push(pod.role().to_owned());
                unassigned.push(pod);
                continue;
            };
            let (job, rank, is_free) = kept.remove(index);
            roles.push(pod.role().to_owned());
            if is_free {
                self.hand_over(&job, rank, &pod, Handover::ToPod);
            } else {
                let reason = format!(
                    "job {} keeps a placement for it on {}, which is not free yet",
                    job.id, job.tasks[rank].node
                );
                self.explain(&pod, &PendingReason::waiting(reason));
            }
        }
        let mut queued: Vec<_> = queued.values().collect();
        for (job, rank, is_free) in kept {
            let task = &job.tasks[rank];
            match unmatched.iter().position(|role| *role == task.pod.role) {
                Some(index) => {
                    unmatched.swap_remove(index);
                    self.release_placement(job.id, task);
                }
                None => {
                    roles.push(task.pod.role.clone());
                    let has_role = |other: &&Arc<PodJob>| {
                        is_free
                            && other.tasks.iter().any(|queued_task| {
                                self.cache
                                    .pods
                                    .get(&queued_task.pod.uid)
                                    .is_some_and(|pod| pod.role() == task.pod.role)
                            })
                    };
                    if let Some(index) = queued.iter().position(has_role) {
                        let reason = format!("job {} keeps a placement for it", job.id);
                        self.stop_job(queued.remove(index), PodStopKind::Withdraw, reason);
                    }
                }
            }
        }
        roles
    }

    /// Removes the pods that fill a [placeholder](crate::min_resources) from `unassigned`. Returns true if placeholders
    /// remain.
    pub(crate) fn take_placeholders(
        &mut self,
        namespace: &str,
        workload: &str,
        unassigned: &mut Vec<Arc<Pod>>,
    ) -> bool {
        let mut kept = self.open_placements(namespace, workload);
        kept.retain(|(job, rank, _)| is_placeholder(&job.tasks[*rank]));
        unassigned.retain(|pod| {
            let request = (!kept.is_empty() && self.release_mark(pod).is_none())
                .then(|| self.register_request(pod));
            let Some(Ok(request)) = request else {
                return true;
            };
            let fits = |(job, rank, _): &KeptPlacement| {
                fills_placeholder(&job.tasks[*rank], request)
                    && self.fits_placement(job, *rank, pod, request)
            };
            let found = kept.iter().position(fits).map(|index| kept.remove(index));
            if let Some((job, rank, true)) = &found {
                self.hand_over(job, *rank, pod, Handover::ToPod);
            }
            found.is_none()
        });
        !kept.is_empty()
    }

    fn best_placement(
        &self,
        kept: &[KeptPlacement],
        pod: &Pod,
        request: PodRequest,
    ) -> Option<usize> {
        let mut order: Vec<_> = (0..kept.len())
            .filter(|index| {
                let task = &kept[*index].0.tasks[kept[*index].1];
                task.pod.role == pod.role() && task.gpus.len() >= request.gpus as usize
            })
            .collect();
        order.sort_by_key(|index| {
            let (job, rank, is_free) = &kept[*index];
            (
                job.tasks[*rank].millicpu.abs_diff(request.millicpu),
                job.tasks[*rank].pod.name != pod.name,
                !is_free,
            )
        });
        order
            .into_iter()
            .find(|index| self.fits_placement(&kept[*index].0, kept[*index].1, pod, request))
    }

    pub(crate) fn release_placement(&mut self, job: JobId, task: &PodTask) {
        self.kept_since_ms.insert(task.pod.uid.clone(), None);
        self.cache.dirty.jobs.insert(job);
    }

    /// Ignores CPUs and memory: webhooks add sidecars to a template, so a pod may be larger than its placement. The
    /// kubelet's free capacity is checked before binding.
    fn fits_placement(&self, job: &PodJob, rank: usize, pod: &Pod, request: PodRequest) -> bool {
        if !self.has_gpus_for(&job.tasks[rank], pod, request) {
            return false;
        }
        let node = self.joined_node(&job.tasks[rank].node);
        let released = released_uid(pod);
        node.zip(self.selectors.get(&request.selector))
            .is_some_and(|(node, (selector, _))| node.mismatch_reason(selector).is_none())
            && matches_accounting(&job.workload, &self.accounting(pod))
            && job.tasks.iter().all(|task| task.pod.uid != released)
    }

    fn hand_over(&mut self, job: &PodJob, rank: usize, pod: &Pod, handover: Handover) {
        let is_released = matches!(handover, Handover::FromPod);
        let pod = PodRef {
            name: pod.name.clone(),
            uid: if is_released {
                released_uid(pod)
            } else {
                pod.uid.clone()
            },
            is_vacant: is_released,
            is_late: true,
            ..job.tasks[rank].pod.clone()
        };
        self.report_takeover(job, rank, pod);
    }

    pub(crate) fn report_takeover(&mut self, job: &PodJob, rank: usize, pod: PodRef) {
        self.report.takeovers.push(PodTakeover {
            key: TaskKey {
                job: job.id,
                epoch: job.epoch,
                rank: Rank(rank as u32),
            },
            before: job.tasks[rank].pod.uid.clone(),
            pod,
        });
    }

    /// Advances an unbound pod that has taken over a placement: binds it, or else marks and releases it.
    pub(crate) fn start_late_pod(&mut self, job: &PodJob, rank: usize, placed: TaskPod) {
        let pod = placed.1;
        if abandon_reason(pod, job).is_some() {
            if self.has_no_claims(pod) {
                self.hand_over(job, rank, pod, Handover::FromPod);
            }
        } else if let Err(reason) = self.advance_binding(job, &[placed]) {
            self.send(ApiCall::unscheduled(
                pod,
                WAITING,
                &abandon_mark(job, &reason),
                self.now_ms,
            ));
        }
    }
}

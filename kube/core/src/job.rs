//! Turns a job's placements into bindings and deletions, and its pods' states into task updates for the masters.
//!
//! ```text
//! placed --every pod fits--> volumes and claims --all of them--> bound --> over, claims free --> the task ends
//!    `--stopping, never bound--> marked, so that no binding is still on its way --claims free-----^
//! ```

use std::cell::OnceCell;
use std::collections::BTreeMap;
use std::sync::Arc;

use berth_types::pods::{PodJob, PodStopKind, PodTask, PodTransition, PodUpdate};
use berth_types::{JobId, Rank, TaskKey};
use serde_json::Value;

use crate::Bridge;
use crate::explain::{PendingReason, WAITING};
use crate::pod_request::PodSelector;
use crate::read::ObjectKind;
use crate::read::amounts::PodConflict;
use crate::read::pod::{Pod, PodTermination};
use crate::write::{ApiCall, ApiVerb};

/// How long a gang avoids a node that cannot hold all its pods. The delay is needed because any one of them would fit
/// at once.
const AVOID_FULL_NODE_MS: u64 = 30_000;

pub(crate) type TaskPod<'j> = (&'j PodTask, &'j Arc<Pod>);

/// Why a pod does not fit on its node.
pub(crate) enum FilledBy {
    OwnGang,
    OtherPods,
}

/// The message written to an unbound pod before its placement is released. After that write, no bridge binds the pod
/// there.
pub(crate) fn abandon_mark(job: &PodJob, reason: &str) -> String {
    format!(
        "job {} gives up the places of attempt {}: {reason}",
        job.id, job.epoch
    )
}

/// The reason of a pod's [`abandon_mark`], if it has one.
pub(crate) fn abandon_reason<'p>(pod: &'p Pod, job: &PodJob) -> Option<&'p str> {
    pod.scheduled_condition
        .1
        .strip_prefix(&abandon_mark(job, ""))
}

fn is_unbound((task, pod): &TaskPod) -> bool {
    !task.has_ended && pod.node.is_empty() && pod.termination.is_none()
}

impl Bridge {
    pub(crate) fn reconcile_job(&mut self, id: JobId) {
        let Some(job) = self.jobs.get(&id).cloned() else {
            return;
        };
        let pods: Vec<_> = job
            .tasks
            .iter()
            .map(|task| self.pod_of(&job, task))
            .collect();
        let Some(pods) = pods.into_iter().collect::<Option<Vec<_>>>() else {
            return;
        };
        let pairs: Vec<_> = job.tasks.iter().zip(&pods).collect();
        if job.tasks.iter().all(|task| task.node.is_empty()) {
            let mut existing = pairs.iter().filter(|(task, _)| !task.pod.is_vacant);
            let unchanged =
                existing.try_for_each(|(task, pod)| self.check_request_unchanged(pod, task));
            return match unchanged.and_then(|()| self.check_expected_pods(&job, &pods)) {
                Ok(()) => self.explain_job(&job, &pods),
                Err(reason) => self.stop_job(&job, PodStopKind::Withdraw, reason),
            };
        }
        self.report_owner_result(&job, &pods);
        if job.may_resume && !self.has_eviction_begun(&pairs) {
            return self.stop_job(&job, PodStopKind::Resume, String::new());
        }
        if job.stop.is_none() && !self.start_gang(&job, &pairs) {
            return;
        }
        self.update_protection(&job, &pods);
        let live = pairs
            .into_iter()
            .enumerate()
            .filter(|(_, pair)| !pair.0.has_ended);
        let peers = OnceCell::new();
        let deletion = OnceCell::new();
        for (rank, pair @ (task, pod)) in live {
            if task.pod.is_late && job.stop.is_none() && is_unbound(&pair) {
                self.start_late_pod(&job, rank, pair);
            }
            self.check_kubelet(&job, pair);
            if let Some(end) = self.task_update(&job, pair)
                && (pod.termination.is_none()
                    || !self.keeps_placement(&job, rank, end.step, &peers))
            {
                self.report.tasks.push(PodUpdate {
                    key: TaskKey {
                        job: id,
                        epoch: job.epoch,
                        rank: Rank(rank as u32),
                    },
                    step: match end.step {
                        PodTransition::Left => {
                            *deletion.get_or_init(|| self.deletion_step(&job, &pods))
                        }
                        step => step,
                    },
                    at_ms: end
                        .at_ms
                        .filter(|_| !self.kept_since_ms.contains_key(&task.pod.uid)),
                    reason: end.reason,
                    uid: if job.workload.is_empty() {
                        String::new()
                    } else {
                        task.pod.uid.clone()
                    },
                });
            }
        }
    }

    /// True if a pod of a stopping job has ended, or its deletion was requested.
    fn has_eviction_begun(&self, pairs: &[TaskPod]) -> bool {
        let mut live = pairs
            .iter()
            .filter(|(task, _)| !task.has_ended && !task.pod.is_vacant);
        live.any(|(_, pod)| {
            let name = (pod.namespace.clone(), pod.name.clone());
            !pod.is_alive()
                || self.in_flight_verb(ObjectKind::Pod, name, &pod.resource_version)
                    == Some(ApiVerb::Delete)
        })
    }

    /// Takes the next step in binding the pods that a job was submitted with. Returns false if the job gives up its
    /// placements.
    fn start_gang(&mut self, job: &PodJob, pairs: &[TaskPod]) -> bool {
        let pairs = pairs
            .iter()
            .copied()
            .filter(|(task, _)| !task.pod.is_late && !task.pod.is_vacant);
        if !pairs.clone().any(|pair| is_unbound(&pair)) {
            return true;
        }
        if let Some(reason) = pairs.clone().find_map(|(_, pod)| abandon_reason(pod, job)) {
            self.stop_job(job, PodStopKind::Retry, reason.into());
            return false;
        }
        let needs_binding = |(task, pod): &TaskPod| {
            !task.runs && !task.has_ended && pod.bound_attempt != Some((job.id, job.epoch))
        };
        let Err(reason) =
            self.advance_binding(job, &Vec::from_iter(pairs.clone().filter(needs_binding)))
        else {
            return true;
        };
        // This fails if the watches are behind, and another bridge has bound the gang.
        for (_, pod) in pairs.filter(is_unbound) {
            self.send(ApiCall::unscheduled(
                pod,
                WAITING,
                &abandon_mark(job, &reason),
                self.now_ms,
            ));
        }
        false
    }

    /// Other jobs are preempted before one under a disruption budget, and before a gang that has pods beyond its minimum.
    fn update_protection(&mut self, job: &PodJob, pods: &[Arc<Pod>]) {
        let budgets = self
            .cache
            .budgets
            .range((job.namespace.clone(), String::new())..);
        let mut in_namespace =
            budgets.take_while(|((namespace, _), _)| *namespace == job.namespace);
        let is_protected = in_namespace
            .any(|(_, selector)| pods.iter().any(|pod| pod.load.has_labels(selector)))
            || pods.len() > 1 && self.peers(job).placed_count() > pods.len() as u64;
        if self.supports_workloads && is_protected != job.is_protected {
            self.report.protected.insert(job.id, is_protected);
        }
    }

    /// Returns a task's pod. A pod missing from the cache may still exist, so it is fetched directly.
    fn pod_of(&mut self, job: &PodJob, task: &PodTask) -> Option<Arc<Pod>> {
        if task.pod.is_vacant {
            return Some(Arc::new(Pod {
                name: task.pod.name.clone(),
                termination: Some(PodTermination::DELETED),
                ..Pod::default()
            }));
        }
        let uid = &task.pod.uid;
        let pods = &self.cache.pods;
        let pod = pods
            .get(uid)
            .cloned()
            .or_else(|| task.has_ended.then(Arc::default));
        if pod.is_none() {
            let name = (job.namespace.clone(), task.pod.name.clone());
            self.send(ApiCall::new(
                ApiVerb::Get,
                (ObjectKind::Pod, name),
                (uid, uid),
                Value::Null,
            ));
        }
        pod
    }

    /// Takes the next step towards binding all of `pairs`. Fails if their placements are unusable.
    pub(crate) fn advance_binding(
        &mut self,
        job: &PodJob,
        pairs: &[TaskPod],
    ) -> Result<(), String> {
        let mut by_node: BTreeMap<&String, (Vec<TaskPod>, Vec<PodSelector>)> = BTreeMap::new();
        for (task, pod) in pairs {
            let name = (pod.namespace.clone(), pod.name.clone());
            if self.in_flight_verb(ObjectKind::Pod, name, &pod.resource_version)
                != Some(ApiVerb::Bind)
            {
                let (pairs, selectors) = by_node.entry(&task.node).or_default();
                selectors.push(self.current_selector(pod, task)?);
                pairs.push((task, pod));
            }
        }
        let to_bind: Vec<_> = by_node
            .values()
            .flat_map(|(pairs, _)| pairs)
            .copied()
            .collect();
        self.check_inter_pod_constraints(job, &to_bind)
            .inspect_err(|_| _ = self.misplaced.insert(job.id))?;
        let mut is_ready = true;
        let mut error = None;
        // Check every node, so that the next attempt avoids all unusable ones.
        for (node, (pairs, selectors)) in &by_node {
            match self.check_node_fit(node, pairs, selectors) {
                Ok(fits) => is_ready &= fits,
                Err(reason) => error = Some(format!("node {node}: {reason}")),
            }
        }
        if !is_ready || error.is_some() {
            return error.map_or(Ok(()), Err);
        }
        self.choose_devices(&to_bind)?;
        is_ready = self.provision_volumes(job, &to_bind)?;
        for (task, pod) in &to_bind {
            for write in self.claim_devices(pod, task)? {
                is_ready = false;
                self.send(write);
            }
            // An admission policy might refuse one pod of a gang.
            if job.tasks.len() > 1 && !task.pod.is_late && !self.dry_run_passed.contains(&pod.uid) {
                is_ready = false;
                self.send(ApiCall {
                    verb: ApiVerb::TryBind,
                    ..ApiCall::bind(pod, job, task, false)
                });
            }
        }
        for (task, pod) in to_bind.iter().filter(|_| is_ready) {
            let write = ApiCall::bind(
                pod,
                job,
                task,
                pod.has_extended_claim || !pod.request.claims.is_empty(),
            );
            let message = match job.tasks.len() {
                1 => format!("bound to {} by itself, as job {}", task.node, job.id),
                count => format!(
                    "bound to {} among the {count} pods of job {}",
                    task.node, job.id
                ),
            };
            self.send(write.with_event("Scheduled", &message, self.now_ms));
        }
        Ok(())
    }

    /// Returns true if the node's kubelet would admit these pods now, and false if others must leave first. Fails if
    /// they would not fit even then.
    fn check_node_fit(
        &mut self,
        node: &String,
        pairs: &[TaskPod],
        selectors: &[PodSelector],
    ) -> Result<bool, String> {
        let joined = self
            .joined_node(node)
            .ok_or("Kubernetes no longer has it")?;
        let is_other = |pod: &Pod| pairs.iter().all(|(_, member)| member.uid != pod.uid);
        let mut now = joined.load(is_other);
        let mut later =
            joined.load(|pod| is_other(pod) && (!pod.is_deleting || self.is_stuck(pod)));
        later.add(&self.reserved_for_other_jobs(pairs).unwrap_or_default());
        let mut fits = true;
        for (index, (task, pod)) in pairs.iter().enumerate() {
            if let Some(reason) = joined.mismatch_reason(&selectors[index]) {
                return Err(reason);
            }
            let conflict = |(_, other): &TaskPod| {
                pod.load
                    .conflict_with(&other.load)
                    .or_else(|| other.load.conflict_with(&pod.load))
            };
            if let Some(conflict) = pairs[..index].iter().find_map(conflict) {
                let reason = match conflict {
                    PodConflict::HostPort(port) => format!("different pods of one gang need host port {port}: give them as many GPUs each, or other ports or nodes"),
                    PodConflict::AntiAffinity => "podAntiAffinity keeps different pods of one gang apart: give them as many GPUs each and the same terms, or other nodes".into(),
                };
                self.back_off(&pod.uid, PendingReason::unsupported(reason.clone()));
                return Err(reason);
            }
            if let Some(reason) = joined.shortage(&pod.load, &later) {
                let cause = match index {
                    0 => FilledBy::OtherPods,
                    _ => FilledBy::OwnGang,
                };
                self.avoid_node(task, cause);
                return Err(reason);
            }
            fits &= joined.shortage(&pod.load, &now).is_none();
            now.add(&pod.load);
            later.add(&pod.load);
        }
        for (_, pod) in pairs {
            self.assumed.set(node, &pod.uid, fits);
            if !fits {
                self.explain(
                    pod,
                    &PendingReason::waiting(format!("waiting for an earlier pod to leave {node}")),
                );
            }
        }
        Ok(fits)
    }

    /// Keeps pods with the task's selector off its node while none fits, and for longer if their own gang fills the
    /// node.
    pub(crate) fn avoid_node(&mut self, task: &PodTask, cause: FilledBy) {
        let until_ms = match cause {
            FilledBy::OwnGang => self.now_ms + AVOID_FULL_NODE_MS,
            FilledBy::OtherPods => 0,
        };
        let crowded = self.avoided.entry(task.node.clone()).or_default();
        crowded.insert(task.pod.selector, until_ms);
        self.cache.dirty.nodes.insert(task.node.clone());
    }

    /// Advances a placed task, and returns any state change that the masters do not know yet.
    fn task_update(&mut self, job: &PodJob, (task, pod): TaskPod) -> Option<PodTermination> {
        let is_bound = pod.bound_attempt == Some((job.id, job.epoch)) || pod.node == task.node;
        let end = match (&pod.termination, &job.stop) {
            (Some(end), _) if is_bound || task.runs => end.clone(),
            (Some(_), _) => PodTermination::DELETED,
            // Another scheduler bound the pod, so it counts as a foreign pod.
            (None, _) if !is_bound && !pod.node.is_empty() => {
                return self
                    .borrowers(task)
                    .is_empty()
                    .then_some(PodTermination::DELETED);
            }
            (None, _) if self.is_stuck(pod) => return Some(PodTermination::DELETED),
            (None, Some(_)) if self.is_spared(job, (task, pod)) => {
                self.cache.dirty.nodes.insert(task.node.clone());
                return Some(PodTermination::DELETED);
            }
            (None, Some(reason)) if is_bound => {
                let reason = format!("job {} of Berth stops: {reason}", job.id);
                if job.is_disrupted {
                    self.evict(pod, &reason);
                } else if !pod.is_deleting {
                    self.send(ApiCall::delete(pod).with_event("Stopped", &reason, self.now_ms));
                }
                return None;
            }
            (None, Some(_)) if abandon_reason(pod, job).is_some() => PodTermination::DELETED,
            (None, Some(reason)) => {
                self.send(ApiCall::unscheduled(
                    pod,
                    WAITING,
                    &abandon_mark(job, reason),
                    self.now_ms,
                ));
                return None;
            }
            (None, None) => {
                if is_bound && !pod.is_running && !pod.is_deleting {
                    // A late write of an earlier attempt may have freed its claims.
                    let writes = self
                        .claim_devices(pod, task)
                        .unwrap_or_default()
                        .into_iter();
                    writes
                        .filter(|write| write.kind == ObjectKind::Claim)
                        .for_each(|write| self.send(write));
                }
                return (pod.is_running && !task.runs).then_some(PodTermination {
                    step: PodTransition::Runs,
                    ..PodTermination::DELETED
                });
            }
        };
        (self.has_no_claims(pod) && self.borrowers(task).is_empty()).then_some(end)
    }

    /// True for a workload's head pod that outlives the eviction of its workers. It then counts like another scheduler's pod.
    fn is_spared(&self, job: &PodJob, (task, pod): TaskPod) -> bool {
        let holds_no_device = task.gpus.is_empty() && pod.request.claims.is_empty();
        job.is_evicted
            && pod.member.as_ref().is_some_and(|member| member.is_head)
            && pod.is_running
            && holds_no_device
            && job.tasks.iter().filter(|task| !task.has_ended).count() > 1
            && self.agents.get(&task.node).is_some_and(|agent| {
                !agent.is_closed
                    || agent
                        .kubelet
                        .as_ref()
                        .is_some_and(|kubelet| kubelet.is_cordoned)
            })
            && !self.blocks_higher_priority((task, pod))
    }

    /// True if a waiting pod of a higher priority would fit on this pod's node, but not beside it.
    fn blocks_higher_priority(&self, (task, pod): TaskPod) -> bool {
        let Some(joined) = self.joined_node(&task.node) else {
            return false;
        };
        let free = joined.free_capacity().without_jobs;
        let waiting = self
            .cache
            .pending
            .iter()
            .filter_map(|uid| self.cache.pods.get(uid));
        let higher = waiting.filter(|other| {
            other.request.priority > pod.request.priority && !other.request.never_preempts
        });
        higher
            .filter_map(|other| self.task_of(&other.uid))
            .any(|(_, other)| {
                let remaining = free
                    .millicpu
                    .checked_sub(other.millicpu.into())
                    .zip(free.mem_bytes.checked_sub(other.mem_bytes));
                remaining.is_some_and(|(millicpu, mem_bytes)| {
                    millicpu < task.millicpu.into() || mem_bytes < task.mem_bytes
                }) && other.node.is_empty()
                    && self
                        .selectors
                        .get(&other.pod.selector)
                        .is_some_and(|(selector, _)| joined.mismatch_reason(selector).is_none())
            })
    }

    pub(crate) fn evict(&mut self, pod: &Pod, reason: &str) {
        let was_refused = self
            .pod_errors
            .get(&pod.uid)
            .and_then(|errors| errors.backoff.as_ref())
            .is_some_and(|backoff| self.now_ms < backoff.0);
        if pod.is_deleting {
            return;
        }
        self.send(if pod.is_disrupted || was_refused {
            ApiCall::delete(pod).with_event("Preempted", reason, self.now_ms)
        } else {
            ApiCall::mark_disrupted(pod, reason, self.now_ms)
        });
    }
}

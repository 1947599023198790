//! Orphans: attempts that began after the backup from which the cluster was restored.
//!
//! An orphan keeps running with its resources. Its job is held meanwhile, so that it does not start twice. If the
//! backup lacks the job, a stub with its name and owner is created, and finishes with the attempt.

use std::sync::Arc;

use berth_types::job::{MAX_NAME_LEN, MAX_WORKERS};
use berth_types::node::MAX_GPUS;
use berth_types::orphan::TaskDescription;
use berth_types::{
    AttemptEnd, GpuShare, GroupSpec, JobId, JobSpec, MILLI, NodeId, TaskExit, TaskKey, TaskPhase,
    TaskPlacement, TaskRecord, WorkerResources,
};

use super::completion::push_past_attempt;
use crate::apply::Rejection;
use crate::apply::transition::{Transition, truncate_reason};
use crate::command::RELEASE_0_5;
use crate::{HoldCause, Job, JobHold, OrphanAttempt, OrphanTask};

const ORPHANED_REASON: &str = "started after the backup from which the cluster was restored; it runs on, and can only be cancelled";

impl Transition<'_> {
    pub(in crate::apply) fn record_orphans(
        &mut self,
        node: NodeId,
        tasks: &[TaskDescription],
    ) -> Result<(), Rejection> {
        if !self.state.nodes.contains_key(&node) {
            return Err(Rejection::NoSuchNode(node));
        }
        for task in tasks {
            let TaskKey { job, epoch, rank } = task.key;
            if rank.0 < MAX_WORKERS
                && self.state.may_be_orphan(job, epoch)
                && self.adopt_orphan(task).is_some()
            {
                self.add_orphan_task(node, task);
            }
        }
        Ok(())
    }

    /// Ensures that the task's job has an orphan record for this epoch; `None` if it cannot have one.
    fn adopt_orphan(&mut self, task: &TaskDescription) -> Option<()> {
        let id = task.key.job;
        let now = self.now();
        let started_ms = Some(task.since_ms)
            .filter(|ms| *ms > 0)
            .unwrap_or(now)
            .min(now);
        if self.state.is_uncreated_element(id) {
            self.force_materialise(id).ok()?;
        } else if !self.state.was_issued(id) && self.state.jobs.len() < self.max_unfinished() {
            self.state.claim_id(id);
            self.state.jobs.insert(
                id,
                Arc::new(Job::new(id, Arc::new(stub_spec(task)), started_ms)),
            );
        }
        if self.state.job(id)?.epoch == task.key.epoch {
            return Some(());
        }
        // A node may report a later attempt after the job was cancelled.
        let previous_end = self
            .state
            .restored
            .orphans
            .get(&id)
            .and_then(|orphan| orphan.end.clone());
        let cancellation = previous_end.filter(|end| {
            *end == AttemptEnd::Cancelled && self.state.cluster_version >= RELEASE_0_5
        });
        self.drop_orphan(id);
        self.give_up_attempt(id, format!("attempt {} has replaced it", task.key.epoch));
        self.state.job(id).filter(|job| job.attempt.is_none())?;
        self.place_hold(
            id,
            JobHold {
                cause: HoldCause::Orphaned,
                text: ORPHANED_REASON.to_owned(),
            },
        );
        self.state.set_waits_for(id, Vec::new());
        let job = self.state.job_mut(id)?;
        job.epoch = task.key.epoch;
        job.first_started_ms.get_or_insert(started_ms);
        if task.allocation {
            job.skip_step_numbers();
        }
        // An orphaned replica is stopped: it has no attempt record, so no gateway could reach it.
        let eviction = job.replica.is_some().then(|| AttemptEnd::Evicted {
            reason: "the cluster was restored".to_owned(),
        });
        let end = cancellation.or(eviction);
        let orphan = OrphanAttempt {
            started_ms,
            stops: end.is_some(),
            end,
            allocation: task.allocation,
            ..OrphanAttempt::default()
        };
        self.state.restored.orphans.insert(id, Arc::new(orphan));
        self.job_event("job.orphaned", id, ORPHANED_REASON);
        self.dependents_due.push(id);
        Some(())
    }

    /// Ends an attempt of the backup that is certainly over.
    fn give_up_attempt(&mut self, id: JobId, reason: String) {
        let Some(attempt) = self.state.job(id).and_then(|job| job.attempt.as_ref()) else {
            return;
        };
        let copies = self.state.speculations_of(id).map(|(_, copy)| &copy.task);
        let nodes = std::collections::BTreeSet::from_iter(
            attempt
                .tasks
                .iter()
                .chain(copies)
                .map(|task| task.placement.node),
        );
        self.stop_attempt(id, AttemptEnd::Evicted { reason });
        for node in nodes {
            self.lose_tasks(id, node);
        }
    }

    fn add_orphan_task(&mut self, node: NodeId, described: &TaskDescription) -> Option<()> {
        let key = described.key;
        let node_spec = Arc::clone(&self.state.nodes.get(&node)?.spec);
        // A GPU that the node lacks now may return while the task still uses it.
        let gpu_count = if self.state.cluster_version >= RELEASE_0_5 {
            MAX_GPUS
        } else {
            node_spec.gpus.len()
        };
        let gpus = (0u16..)
            .take(gpu_count)
            .filter(|gpu| described.gpus.contains(gpu));
        let gpus = gpus
            .map(|gpu| GpuShare {
                gpu,
                milligpu: MILLI,
            })
            .collect();
        let orphan = self
            .orphan_mut(key.job)
            .filter(|orphan| !orphan.tasks.contains_key(&key.rank))?;
        let task = OrphanTask {
            record: TaskRecord {
                placement: TaskPlacement {
                    rank: key.rank,
                    group: 0,
                    node,
                    gpus,
                    slice_milligpu: 0,
                },
                phase: TaskPhase::Running {
                    since_ms: orphan.started_ms,
                },
            },
            millicpu: described.millicpu.min(node_spec.millicpu),
            mem_bytes: described.mem_bytes.min(node_spec.mem_bytes),
            independent: described.independent,
            ports: described.ports.clone(),
        };
        orphan.tasks.insert(key.rank, task.clone());
        self.drop_nominations_on(node);
        self.stop_conflicting_starts(node, described);
        self.state.reserve_for_orphan(key, &task);
        self.touched_nodes.insert(node);
        let job = self
            .state
            .job_mut(key.job)
            .filter(|job| job.spec.is_orphan_stub())?;
        let group = Arc::make_mut(&mut job.spec).groups.first_mut()?;
        group.max_workers = group.max_workers.max(key.rank.0 + 1);
        group.min_workers = group.max_workers;
        Some(())
    }

    /// Requeues attempts from the backup that were about to start on an orphan's GPUs or ports.
    fn stop_conflicting_starts(&mut self, node: NodeId, orphan: &TaskDescription) {
        let has_port_conflict = |job: &Job| {
            self.state.nodes.get(&node).is_some_and(|node| {
                orphan
                    .ports
                    .iter()
                    .any(|port| node.ports.get(port) == Some(&job.id))
            })
        };
        let has_gpu_conflict = |task: &TaskRecord| {
            task.phase == TaskPhase::Assigned
                && task
                    .placement
                    .gpus
                    .iter()
                    .any(|share| orphan.gpus.contains(&share.gpu))
        };
        let ids = self
            .state
            .nodes
            .get(&node)
            .into_iter()
            .flat_map(|node| node.jobs.keys());
        let jobs = ids.filter_map(|id| self.state.job(*id));
        let conflicting = jobs.filter(|job| {
            job.state() == berth_types::JobState::Starting
                && (has_port_conflict(job) || self.state.tasks_on(job, node).any(has_gpu_conflict))
        });
        for id in Vec::from_iter(conflicting.map(|job| job.id)) {
            let reason = "a task from after the backup has its GPUs or ports".to_owned();
            self.stop_attempt(id, AttemptEnd::NotStarted { reason });
            self.advance_attempt(id);
        }
    }

    fn orphan_mut(&mut self, id: JobId) -> Option<&mut OrphanAttempt> {
        self.state.restored.orphans.get_mut(&id).map(Arc::make_mut)
    }

    /// Does nothing unless the task is an orphan's, and live on this node.
    pub(super) fn record_orphan_exit(&mut self, node: NodeId, key: TaskKey, exit: &TaskExit) {
        let rank = key.rank;
        let code = exit.code;
        let reason = &exit.reason;
        if self
            .state
            .orphan_task(node, key)
            .is_some_and(OrphanTask::is_live)
        {
            let failure = if exit.node_fault {
                Some(AttemptEnd::NodeLost { node })
            } else {
                (code != 0).then(|| AttemptEnd::Failed {
                    rank,
                    code,
                    reason: truncate_reason(reason),
                })
            };
            self.end_orphan_task(key, code, failure);
            self.advance_orphan(key.job);
        }
    }

    fn end_orphan_task(
        &mut self,
        key: TaskKey,
        code: i32,
        failure: Option<AttemptEnd>,
    ) -> Option<()> {
        let at_ms = self.now();
        let orphan = self.orphan_mut(key.job)?;
        let task = orphan
            .tasks
            .get_mut(&key.rank)
            .filter(|task| task.is_live())?;
        task.record.phase = TaskPhase::Ended { code, at_ms };
        let task = task.clone();
        orphan.stops |=
            failure.is_some() && !task.independent || orphan.allocation && key.rank.0 == 0;
        orphan.end = orphan
            .end
            .take()
            .or(failure)
            .or(orphan.stops.then_some(AttemptEnd::Completed));
        let node = self.state.node_mut(task.node())?;
        node.unreserve(task.claim());
        node.orphans.remove(&key);
        node.orphan_ports.retain(|(_, holder)| *holder != key);
        self.touched_nodes.insert(task.node());
        Some(())
    }

    pub(in crate::apply) fn stop_orphan(&mut self, id: JobId, end: AttemptEnd) {
        if let Some(orphan) = self.orphan_mut(id).filter(|orphan| !orphan.stops) {
            orphan.stops = true;
            orphan.end = Some(end);
            self.advance_orphan(id);
        }
    }

    pub(in crate::apply) fn cancel_orphan(&mut self, id: JobId, user: &str) {
        if let Some(orphan) = self
            .orphan_mut(id)
            .filter(|orphan| orphan.end != Some(AttemptEnd::Cancelled))
        {
            orphan.stops = true;
            orphan.end = Some(AttemptEnd::Cancelled);
            self.job_event(
                "job.cancelling",
                id,
                &format!("is being cancelled{}", super::lifecycle::by_user(user)),
            );
            self.advance_orphan(id);
        }
    }

    /// A lost node keeps its orphans until it is back, an operator fences it, or they are cancelled.
    pub(super) fn fence_orphans(&mut self, node: NodeId, by_operator: bool) {
        let keys = self.state.nodes.get(&node).map(|node| node.orphans.clone());
        for key in keys.unwrap_or_default() {
            if by_operator {
                self.end_orphan_task(key, -1, Some(AttemptEnd::NodeLost { node }));
            }
            self.advance_orphan(key.job);
        }
    }

    /// Once an orphan's tasks are gone, finishes or requeues its job as after any attempt.
    fn advance_orphan(&mut self, id: JobId) -> Option<()> {
        let orphan = Arc::clone(self.state.restored.orphans.get(&id)?);
        let mut live = orphan.tasks.values().filter(|task| task.is_live());
        if orphan.stops {
            self.touched_nodes
                .extend(live.clone().map(OrphanTask::node));
        }
        let is_lost = |task: &OrphanTask| {
            self.state
                .nodes
                .get(&task.node())
                .is_none_or(|node| node.lost)
        };
        if !live.all(|task| orphan.end == Some(AttemptEnd::Cancelled) && is_lost(task)) {
            return None;
        }
        let attempt = self.state.orphan_attempt(self.state.job(id)?)?;
        let now = self.now();
        let end = orphan.end.clone().unwrap_or(AttemptEnd::Completed);
        self.drop_orphan(id);
        let job = self.state.job_mut(id)?;
        job.hold = None;
        push_past_attempt(job, &attempt, end.clone(), (now, true));
        if end == AttemptEnd::Completed && !orphan.allocation {
            self.finish_job(
                id,
                end.outcome(),
                "every task that was found after the restore exited 0".to_owned(),
            );
        } else if job.spec.is_orphan_stub() {
            self.finish_job(id, end.outcome(), self.end_reason(id, &end));
        } else {
            self.requeue_or_finish(id, &end, false);
        }
        Some(())
    }

    /// Removes a job's orphan, if it has one, and releases its resources.
    pub(super) fn drop_orphan(&mut self, job: JobId) -> Option<()> {
        let ranks: Vec<_> = self
            .state
            .restored
            .orphans
            .get(&job)?
            .tasks
            .keys()
            .copied()
            .collect();
        let epoch = self.state.job(job)?.epoch;
        for rank in ranks {
            self.end_orphan_task(TaskKey { job, epoch, rank }, -1, None);
        }
        let now = self.now();
        if let Some(batch) = &mut self.state.job_mut(job)?.batch {
            batch.end_steps(now);
        }
        self.state.restored.orphans.remove(&job).map(drop)
    }
}

/// Builds a placeholder spec for a job that the backup lacks.
fn stub_spec(task: &TaskDescription) -> JobSpec {
    let sanitise = |text: &str| match text {
        "" => "(unknown)".to_owned(),
        _ => text[..text.floor_char_boundary(MAX_NAME_LEN)].replace(char::is_control, "_"),
    };
    let gpus = u16::try_from(task.gpus.len()).unwrap_or(u16::MAX);
    let resources = WorkerResources {
        milligpu: u32::from(gpus) * MILLI,
        millicpu: task.millicpu,
        mem_bytes: task.mem_bytes,
        ..WorkerResources::default()
    };
    let groups = vec![GroupSpec {
        resources,
        gang: !task.independent,
        ..GroupSpec::default()
    }];
    let mut spec = JobSpec {
        name: sanitise(&task.job_name),
        user: sanitise(&task.user),
        groups,
        ..JobSpec::default()
    };
    spec.restart.max_restarts = 0;
    spec.tasks.allocation = task.allocation;
    spec
}

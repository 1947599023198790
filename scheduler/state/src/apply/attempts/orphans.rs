//! Attempts that began after the backup from which the cluster was restored.
//!
//! They run on and keep what they hold. Their job is held meanwhile, so that it does not start a second time. If the backup lacks the
//! job, it gets a record with its name and owner, and ends with the attempt.

use std::sync::Arc;

use berth_types::job::{MAX_NAME_LEN, MAX_WORKERS};
use berth_types::node::MAX_GPUS;
use berth_types::orphan::TaskDescription;
use berth_types::{
    AttemptEnd, GpuShare, GroupSpec, JobId, JobSpec, MILLI, NodeId, Resources, TaskExit, TaskKey,
    TaskPhase, TaskPlacement, TaskRecord,
};

use super::completion::remember;
use crate::apply::Rejection;
use crate::apply::transition::{Transition, short};
use crate::command::RELEASE_0_5;
use crate::{Hold, HoldCause, Job, Orphan, OrphanTask};

const ORPHANED: &str = "started after the backup from which the cluster was restored; it runs on, and can only be cancelled";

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
                && self.adopt(task).is_some()
            {
                self.add_orphan_task(node, task);
            }
        }
        Ok(())
    }

    /// Gives the task's job an orphan of its epoch, unless the job cannot have one.
    fn adopt(&mut self, task: &TaskDescription) -> Option<()> {
        let (id, now) = (task.key.job, self.now());
        let started_ms = Some(task.since_ms)
            .filter(|ms| *ms > 0)
            .unwrap_or(now)
            .min(now);
        if self.state.is_to_come(id) {
            self.make_out_of_turn(id).ok()?;
        } else if !self.state.was_issued(id) && self.state.jobs.len() < self.max_unfinished() {
            self.state.claim_id(id);
            self.state.jobs.insert(
                id,
                Arc::new(Job::new(id, Arc::new(spec_of(task)), started_ms)),
            );
        }
        if self.state.job(id)?.epoch == task.key.epoch {
            return Some(());
        }
        self.drop_orphan(id);
        self.give_up_attempt(id, format!("attempt {} has replaced it", task.key.epoch));
        self.state.job(id).filter(|job| job.attempt.is_none())?;
        self.keep_back(
            id,
            Hold {
                cause: HoldCause::Orphaned,
                text: ORPHANED.to_owned(),
            },
        );
        self.state.set_waits_for(id, Vec::new());
        let job = self.state.job_mut(id)?;
        job.epoch = task.key.epoch;
        job.first_started_ms.get_or_insert(started_ms);
        if task.allocation {
            job.skip_step_numbers();
        }
        // Its port is unknown, so no gateway could reach it.
        let end = job.replica.is_some().then(|| AttemptEnd::Evicted {
            reason: "the cluster was restored".to_owned(),
        });
        let orphan = Orphan {
            started_ms,
            stops: end.is_some(),
            end,
            allocation: task.allocation,
            ..Orphan::default()
        };
        self.state.restored.orphans.insert(id, Arc::new(orphan));
        self.job_event("job.orphaned", id, ORPHANED);
        self.ended.push(id);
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
        self.stop(id, AttemptEnd::Evicted { reason });
        for node in nodes {
            self.lose_tasks(id, node);
        }
    }

    fn add_orphan_task(&mut self, node: NodeId, described: &TaskDescription) -> Option<()> {
        let (key, offer) = (
            described.key,
            Arc::clone(&self.state.nodes.get(&node)?.spec),
        );
        // A GPU that the node lacks now may return while the task still uses it.
        let indices = match self.state.cluster_version >= RELEASE_0_5 {
            true => MAX_GPUS,
            false => offer.gpus.len(),
        };
        let gpus = (0u16..)
            .take(indices)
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
            millicpu: described.millicpu.min(offer.millicpu),
            mem_bytes: described.mem_bytes.min(offer.mem_bytes),
            independent: described.independent,
            ports: described.ports.clone(),
        };
        orphan.tasks.insert(key.rank, task.clone());
        self.drop_reservations_on(node);
        self.stop_starts_on(node, described);
        self.state.reserve_for_orphan(key, &task);
        self.touched.insert(node);
        let job = self
            .state
            .job_mut(key.job)
            .filter(|job| job.spec.is_lost())?;
        let group = Arc::make_mut(&mut job.spec).groups.first_mut()?;
        group.max_workers = group.max_workers.max(key.rank.0 + 1);
        group.min_workers = group.max_workers;
        Some(())
    }

    /// What the backup was about to start on an orphan's GPUs or ports is planned anew.
    fn stop_starts_on(&mut self, node: NodeId, orphan: &TaskDescription) {
        let has_its_port = |job: &Job| {
            self.state.nodes.get(&node).is_some_and(|node| {
                orphan
                    .ports
                    .iter()
                    .any(|port| node.ports.get(port) == Some(&job.id))
            })
        };
        let is_hit = |task: &TaskRecord| {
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
        let hit = jobs.filter(|job| {
            job.state() == berth_types::JobState::Starting
                && (has_its_port(job) || self.state.tasks_on(job, node).any(is_hit))
        });
        for id in Vec::from_iter(hit.map(|job| job.id)) {
            let reason = "a task from after the backup has its GPUs or ports".to_owned();
            self.stop(id, AttemptEnd::NotStarted { reason });
            self.review(id);
        }
    }

    fn orphan_mut(&mut self, id: JobId) -> Option<&mut Orphan> {
        self.state.restored.orphans.get_mut(&id).map(Arc::make_mut)
    }

    /// Does nothing unless the task is an orphan's, and live on this node.
    pub(super) fn record_orphan_exit(&mut self, node: NodeId, key: TaskKey, exit: &TaskExit) {
        let (rank, code, reason) = (key.rank, exit.code, &exit.reason);
        if self
            .state
            .orphan_task(node, key)
            .is_some_and(OrphanTask::is_live)
        {
            let failure = match exit.node_fault {
                true => Some(AttemptEnd::NodeLost { node }),
                false => (code != 0).then(|| AttemptEnd::Failed {
                    rank,
                    code,
                    reason: short(reason),
                }),
            };
            self.end_orphan_task(key, code, failure);
            self.review_orphan(key.job);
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
        self.touched.insert(task.node());
        Some(())
    }

    pub(in crate::apply) fn stop_orphan(&mut self, id: JobId, end: AttemptEnd) {
        if let Some(orphan) = self.orphan_mut(id).filter(|orphan| !orphan.stops) {
            (orphan.stops, orphan.end) = (true, Some(end));
            self.review_orphan(id);
        }
    }

    pub(in crate::apply) fn cancel_orphan(&mut self, id: JobId, user: &str) {
        if let Some(orphan) = self
            .orphan_mut(id)
            .filter(|orphan| orphan.end != Some(AttemptEnd::Cancelled))
        {
            (orphan.stops, orphan.end) = (true, Some(AttemptEnd::Cancelled));
            self.job_event(
                "job.cancelling",
                id,
                &format!("is being cancelled{}", super::lifecycle::by(user)),
            );
            self.review_orphan(id);
        }
    }

    /// A lost node keeps its orphans until it is back, an operator fences it, or they are cancelled.
    pub(super) fn fence_orphans(&mut self, node: NodeId, by_operator: bool) {
        let keys = self.state.nodes.get(&node).map(|node| node.orphans.clone());
        for key in keys.unwrap_or_default() {
            if by_operator {
                self.end_orphan_task(key, -1, Some(AttemptEnd::NodeLost { node }));
            }
            self.review_orphan(key.job);
        }
    }

    /// Once its tasks are gone, the job goes on as after any attempt.
    fn review_orphan(&mut self, id: JobId) -> Option<()> {
        let orphan = Arc::clone(self.state.restored.orphans.get(&id)?);
        let mut live = orphan.tasks.values().filter(|task| task.is_live());
        if orphan.stops {
            self.touched.extend(live.clone().map(OrphanTask::node));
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
        let (attempt, now) = (self.state.orphan_attempt(self.state.job(id)?)?, self.now());
        let end = orphan.end.clone().unwrap_or(AttemptEnd::Completed);
        self.drop_orphan(id);
        let job = self.state.job_mut(id)?;
        job.hold = None;
        remember(job, &attempt, end.clone(), (now, true));
        if end == AttemptEnd::Completed && !orphan.allocation {
            self.finish(
                id,
                end.outcome(),
                "every task that was found after the restore exited 0".to_owned(),
            );
        } else if job.spec.is_lost() {
            self.finish(id, end.outcome(), self.why_ended(id, &end));
        } else {
            self.go_on(id, &end, false);
        }
        Some(())
    }

    /// Frees what a job's orphan holds, if it has one.
    pub(super) fn drop_orphan(&mut self, job: JobId) -> Option<()> {
        let ranks = Vec::from_iter(self.state.restored.orphans.get(&job)?.tasks.keys().copied());
        let epoch = self.state.job(job)?.epoch;
        for rank in ranks {
            self.end_orphan_task(TaskKey { job, epoch, rank }, -1, None);
        }
        let now = self.now();
        if let Some(batch) = &mut self.state.job_mut(job)?.batch {
            batch.close(now);
        }
        self.state.restored.orphans.remove(&job).map(drop)
    }
}

/// All that is known of a job that the backup lacks.
fn spec_of(task: &TaskDescription) -> JobSpec {
    let name = |text: &str| match text {
        "" => "(unknown)".to_owned(),
        _ => text[..text.floor_char_boundary(MAX_NAME_LEN)].replace(char::is_control, "_"),
    };
    let gpus = u16::try_from(task.gpus.len()).unwrap_or(u16::MAX);
    let resources = Resources {
        milligpu: u32::from(gpus) * MILLI,
        millicpu: task.millicpu,
        mem_bytes: task.mem_bytes,
        ..Resources::default()
    };
    let groups = vec![GroupSpec {
        resources,
        gang: !task.independent,
        ..GroupSpec::default()
    }];
    let mut spec = JobSpec {
        name: name(&task.job_name),
        user: name(&task.user),
        groups,
        ..JobSpec::default()
    };
    spec.restart.max_restarts = 0;
    spec.tasks.allocation = task.allocation;
    spec
}

//! Health: evidence is taken, GPUs and nodes go out of service and come back, and what ran there moves.
//!
//! What a fault means for the tasks there:
//!
//! | what is out of service | its tasks |
//! | --- | --- |
//! | a GPU with a fatal error, or that is gone | their attempts stop at once and restart elsewhere, not charged |
//! | a GPU that something else than a task occupies | there are none |
//! | a GPU that is suspected of failing, hangs, or was taken out by hand | move away at their next checkpoint, not charged |
//! | a node that was taken out by hand, or that needs a hand | the same |
//! | a node that cools down because tasks fail there | may finish |

use std::sync::Arc;

use berth_types::{
    AttemptEnd, AttemptPhase, Evidence, Finding, HealthOrder, HealthStage, JobId, NodeId, Rank,
    TaskExit, TaskPhase, TaskPlacement,
};

use crate::Job;
use crate::apply::Rejection;
use crate::apply::attempts::completion::may_run_again;
use crate::apply::attempts::lifecycle::is_to_run_again;
use crate::apply::transition::{Transition, short};
use crate::health::failures;
use crate::health::failures::Failure;
use crate::health::{Consequence, Health, cooling};

/// Points of one loss of contact: the seventh within hours takes the node out of service. Fewer can be a network's.
const LOSS_POINTS: u32 = 150;
/// From this cluster version on, who returns something that is being tested waits for that test. Before, each order began
/// another one, and whoever repeated it sooner than tests take kept the node out of service for ever.
const ONE_TEST_SINCE: u32 = 5;

impl Transition<'_> {
    pub(in crate::apply) fn record_health(
        &mut self,
        node: NodeId,
        findings: &[Finding],
    ) -> Result<(), Rejection> {
        if !self.state.nodes.contains_key(&node) {
            return Err(Rejection::NoSuchNode(node));
        }
        for finding in findings {
            if self.has_gpu(node, finding.gpu) {
                self.take_evidence(node, finding.gpu, &finding.evidence);
            }
        }
        Ok(())
    }

    /// True of the node as a whole, too.
    fn has_gpu(&self, node: NodeId, gpu: Option<u16>) -> bool {
        let known = self.state.nodes.get(&node);
        known.is_some_and(|n| gpu.is_none_or(|gpu| usize::from(gpu) < n.spec.gpus.len()))
    }

    fn take_evidence(&mut self, node: NodeId, gpu: Option<u16>, evidence: &Evidence) {
        let now = self.now();
        let was_usable = self.health_of(node, gpu).stage.is_usable();
        let version = self.state.cluster_version;
        let record = self.health_of(node, gpu);
        let consequence = record.take(evidence, cooling(gpu), now, version);
        match consequence {
            Consequence::None => {}
            Consequence::Changed(why) => self.health_changed(node, gpu, &why),
            Consequence::Fatal(why) => {
                if was_usable {
                    self.health_changed(node, gpu, &why);
                }
                if let Some(gpu) = gpu {
                    if was_usable {
                        self.note_breakdown(node);
                    }
                    self.gpu_failed(node, gpu, &why);
                }
            }
            Consequence::Machine(why) => {
                let machine = self.health_of(node, None);
                machine.note(&why, now);
                machine.quarantine_by_hand(&why, now);
                self.health_changed(node, None, &why);
            }
        }
    }

    fn health_of(&mut self, node: NodeId, gpu: Option<u16>) -> &mut Health {
        let health = self.state.health.get_or_default(node);
        Arc::make_mut(health).of_mut(gpu)
    }

    /// Tells it, and keeps what is derived from it in step.
    fn health_changed(&mut self, node: NodeId, gpu: Option<u16>, why: &str) {
        let stage = self.health_of(node, gpu).stage;
        if !stage.is_usable() {
            self.drop_reservations_on(node);
        }
        self.state.refresh_health(node);
        self.touched.insert(node);
        self.look_at_services();
        let what = match gpu {
            Some(gpu) => format!("GPU {gpu} "),
            None => String::new(),
        };
        let kind = match (gpu, stage) {
            (Some(_), HealthStage::Healthy) => "gpu.healthy",
            (Some(_), HealthStage::Suspect) => "gpu.suspect",
            (Some(_), HealthStage::Leaving) => "gpu.leaving",
            (Some(_), HealthStage::Quarantined) => "gpu.quarantined",
            (Some(_), HealthStage::Testing) => "gpu.testing",
            (None, HealthStage::Healthy) => "node.healthy",
            (None, HealthStage::Suspect) => "node.suspect",
            (None, HealthStage::Leaving) => "node.leaving",
            (None, HealthStage::Quarantined) => "node.quarantined",
            (None, HealthStage::Testing) => "node.testing",
        };
        let text = format!("{what}is {}: {}", stage.as_str(), short(why));
        self.node_event(kind, node, &text);
    }

    /// What runs on a GPU has lost it.
    fn gpu_failed(&mut self, node: NodeId, gpu: u16, why: &str) {
        let Some(jobs) = self.state.nodes.get(&node).map(|n| n.jobs.clone()) else {
            return;
        };
        for id in jobs.into_keys() {
            let Some(job) = self.state.jobs.get(&id) else {
                continue;
            };
            let sits = |p: &TaskPlacement| p.node == node && uses(p, gpu);
            if !holds(job, sits) || !self.state.knows_gpus(job, node) {
                self.call_off_copies(id, "its GPU has failed", sits);
                continue;
            }
            let end = AttemptEnd::GpuFault {
                node,
                gpu,
                reason: short(why),
            };
            self.lose_gpu(id, end);
        }
    }

    /// The attempt stops. One that stops already because a task failed has failed through the GPU, if it may run again.
    fn lose_gpu(&mut self, id: JobId, end: AttemptEnd) {
        let Some(job) = self.state.jobs.get(&id) else {
            return;
        };
        let again = is_to_run_again(job);
        match job.attempt.as_ref().map(|a| &a.phase) {
            Some(AttemptPhase::Starting | AttemptPhase::Running) => {
                let AttemptEnd::GpuFault { node, gpu, reason } = &end else {
                    return;
                };
                let name = self.node_name(*node);
                let text =
                    format!("lost GPU {gpu} of node {name} ({reason}): it restarts elsewhere");
                self.job_event("job.gpu_fault", id, &text);
                self.stop(id, end);
                self.review(id);
            }
            Some(AttemptPhase::Stopping(AttemptEnd::Failed { .. })) if again => {
                if let Some(attempt) = self.state.job_mut(id).and_then(|j| j.attempt.as_mut()) {
                    attempt.phase = AttemptPhase::Stopping(end);
                }
            }
            Some(AttemptPhase::Stopping(_)) | None => {}
        }
    }

    pub(in crate::apply) fn order_health(
        &mut self,
        node: NodeId,
        gpu: Option<u16>,
        order: &HealthOrder,
    ) -> Result<(), Rejection> {
        if !self.state.nodes.contains_key(&node) {
            return Err(Rejection::NoSuchNode(node));
        }
        if !self.has_gpu(node, gpu) {
            let gpu = gpu.unwrap_or_default();
            return Err(Rejection::NoSuchGpu { node, gpu });
        }
        let now = self.now();
        match order {
            HealthOrder::Quarantine { reason } => {
                let reason = short(reason);
                let health = self.health_of(node, gpu);
                health.quarantine_by_hand(&reason, now);
                let why = format!("taken out of service by hand: {reason}");
                self.health_changed(node, gpu, &why);
            }
            HealthOrder::Return => {
                let before = self.health_of(node, gpu).stage;
                let keeps_test = self.state.cluster_version >= ONE_TEST_SINCE;
                self.health_of(node, gpu).return_by_hand(keeps_test, now);
                if gpu.is_none()
                    && let Some(health) = self.state.health.get_mut(&node)
                {
                    Arc::make_mut(health).failures.clear();
                }
                if self.health_of(node, gpu).stage != before {
                    self.health_changed(node, gpu, "returned by hand");
                }
            }
        }
        Ok(())
    }

    /// The leader's timer says that a record's time has come; state time decides.
    pub(in crate::apply) fn review_health(
        &mut self,
        node: NodeId,
        gpu: Option<u16>,
    ) -> Result<(), Rejection> {
        let now = self.now();
        let known = self.state.health.get(&node).and_then(|h| h.of(gpu));
        let Some(known) = known else {
            return Err(Rejection::NoSuchNode(node));
        };
        let before = known.stage;
        if self.health_of(node, gpu).review(now) {
            // A test that is asked for again must reach the agent again.
            self.touched.insert(node);
            let health = self.health_of(node, gpu);
            if health.stage != before {
                let why = health.why().to_owned();
                let why = why.split_once(": ").map_or("", |(_, why)| why);
                self.health_changed(node, gpu, why);
            }
        }
        Ok(())
    }

    /// Each GPU's record follows it to its new index, or goes with it.
    pub(in crate::apply) fn move_health(&mut self, node: NodeId, to: impl Fn(u16) -> Option<u16>) {
        if let Some(health) = self.state.health.get_mut(&node) {
            let gpus = &mut Arc::make_mut(health).gpus;
            let records = std::mem::take(gpus).into_iter();
            gpus.extend(records.filter_map(|(gpu, record)| Some((to(gpu)?, record))));
        }
        self.state.refresh_health(node);
    }

    /// A node was lost: once may happen to any, again and again does not.
    pub(in crate::apply) fn note_loss(&mut self, node: NodeId) {
        let now = self.now();
        let why = "lost contact again and again";
        let machine = self.health_of(node, None);
        machine.note("was lost", now);
        let before = machine.stage;
        machine.weigh(LOSS_POINTS, why, cooling(None), now);
        if machine.stage != before {
            self.health_changed(node, None, why);
        }
    }

    /// A task failed by itself: what its GPUs say of it, if they are to blame. Else its node is watched.
    pub(in crate::apply) fn blame(
        &mut self,
        job: JobId,
        rank: Rank,
        exit: &TaskExit,
    ) -> Option<AttemptEnd> {
        let now = self.now();
        let known = self.state.jobs.get(&job)?;
        let attempt = known.attempt.as_ref()?;
        if matches!(attempt.phase, AttemptPhase::Stopping(_)) {
            return None;
        }
        let index = usize::try_from(rank.0).ok()?;
        let placement = attempt.tasks.get(index)?.placement.clone();
        let node = placement.node;
        let health = self
            .state
            .health
            .get(&node)
            .filter(|_| self.state.knows_gpus(known, node));
        let at_fault = placement.gpus.iter().find_map(|share| {
            let record = health?.gpus.get(&share.gpu)?;
            // A task that found it occupied says nothing against the machine.
            let blamed = record.is_to_blame(now) || exit.node_fault && record.is_occupied();
            blamed.then(|| (share.gpu, record.newest().to_owned()))
        });
        if let Some((gpu, reason)) = at_fault {
            // A job that may run only once has not had its run.
            let has_not_run = exit.node_fault && exit.code == -1 && known.spec.runs_once();
            if has_not_run && self.state.cluster_version >= crate::command::REQUESTS_SINCE {
                return Some(AttemptEnd::NotStarted { reason });
            }
            return Some(AttemptEnd::GpuFault { node, gpu, reason });
        }
        if exit.code != crate::apply::EXIT_REQUEUE {
            self.note_failure(job, node, exit.node_fault);
        }
        None
    }

    fn note_failure(&mut self, job: JobId, node: NodeId, not_started: bool) {
        let now = self.now();
        // A job that fails on several nodes is at fault itself. One that cannot be started is not.
        let before = self.state.jobs.get(&job).map(|j| j.past.as_slice());
        let mut elsewhere = false;
        let nodes = before.unwrap_or_default().iter().flat_map(|p| &p.nodes);
        let mut nodes: Vec<NodeId> = nodes.copied().filter(|other| *other != node).collect();
        nodes.sort_unstable();
        nodes.dedup();
        for other in nodes {
            let Some(health) = self.state.health.get_mut(&other) else {
                continue;
            };
            let is_it = |f: &Failure| f.job == job && !f.not_started;
            if !not_started && health.failures.iter().any(is_it) {
                elsewhere = true;
                Arc::make_mut(health).failures.retain(|f| !is_it(f));
            }
        }
        if elsewhere {
            return;
        }
        let is_told = self.state.cluster_version >= failures::SEVERAL_SINCE;
        let known = self.state.jobs.get(&job).filter(|_| is_told);
        let failure = Failure {
            job,
            at_ms: now,
            not_started,
            user: known.map_or(String::new(), |job| job.spec.user.clone()),
            program: known.map_or(String::new(), |job| failures::program_of(&job.spec)),
            sound: false,
        };
        let health = self.state.health.get_or_default(node);
        failures::note(&mut Arc::make_mut(health).failures, failure);
        self.judge(node);
    }

    /// Takes a node out of service if what failed there is its own fault.
    fn judge(&mut self, node: NodeId) {
        let now = self.now();
        let usable = self.health_of(node, None).stage.is_usable();
        if let Some(jobs) = failures::blamed(self.state, node).filter(|_| usable) {
            if self.state.cluster_version < failures::KEPT_SINCE {
                let health = self.state.health.get_or_default(node);
                Arc::make_mut(health).failures.clear();
            }
            let why = failures::why(self.state, &jobs);
            let machine = self.health_of(node, None);
            machine.note(&why, now);
            machine.quarantine(&why, cooling(None), now);
            self.health_changed(node, None, &why);
        }
    }

    /// A job ended well on these nodes, or at least `runs` there: where it failed before, or could not start, it was not at fault.
    pub(in crate::apply) fn vouch(&mut self, job: JobId, nodes: &[NodeId], runs: bool) {
        if self.state.cluster_version < failures::SEVERAL_SINCE {
            return;
        }
        let past = self.state.jobs.get(&job).map(|job| job.past.as_slice());
        let before = past.unwrap_or_default().iter().flat_map(|past| &past.nodes);
        let mut before: Vec<NodeId> = before.copied().filter(|n| !nodes.contains(n)).collect();
        before.sort_unstable();
        before.dedup();
        for node in before {
            let Some(health) = self.state.health.get_mut(&node) else {
                continue;
            };
            let is_it = |f: &Failure| f.job == job && (f.not_started || !runs);
            let is_new = |failure: &Failure| is_it(failure) && !failure.sound;
            if !health.failures.iter().any(is_new) {
                continue;
            }
            let failures = Arc::make_mut(health).failures.iter_mut();
            failures
                .filter(|failure| is_it(failure))
                .for_each(|failure| failure.sound = true);
            self.judge(node);
        }
    }

    /// An attempt ended well: whatever failed on its nodes before was not the nodes' fault.
    pub(in crate::apply) fn clear_failures(&mut self, nodes: &[NodeId]) {
        for node in nodes {
            if let Some(health) = self.state.health.get_mut(node)
                && !health.failures.is_empty()
            {
                Arc::make_mut(health).failures.clear();
            }
        }
    }

    /// A checkpoint was recorded: if the attempt uses something that is out of service, this is when it moves.
    pub(in crate::apply) fn move_at_checkpoint(&mut self, id: JobId) {
        let Some(job) = self.state.jobs.get(&id) else {
            return;
        };
        let Some(attempt) = &job.attempt else {
            return;
        };
        let moves = matches!(
            attempt.phase,
            AttemptPhase::Starting | AttemptPhase::Running
        ) && job.fencing.is_none();
        if !moves {
            return;
        }
        let mut live = attempt
            .tasks
            .iter()
            .filter(|t| !matches!(t.phase, TaskPhase::Ended { .. }));
        let why = live.find_map(|task| self.state.must_leave(&task.placement));
        let Some(reason) = why else {
            return;
        };
        let end = AttemptEnd::Evicted {
            reason: reason.clone(),
        };
        if !may_run_again(job, &end) {
            return;
        }
        let text = format!("has saved a checkpoint and moves away: {reason}");
        self.job_event("job.drained", id, &text);
        self.stop(id, end);
        self.review(id);
    }
}

fn uses(placement: &TaskPlacement, gpu: u16) -> bool {
    placement.gpus.iter().any(|share| share.gpu == gpu)
}

/// True if a live task of the job's attempt sits so.
fn holds(job: &Job, sits: impl Fn(&TaskPlacement) -> bool) -> bool {
    let tasks = job.attempt.iter().flat_map(|a| &a.tasks);
    let mut live = tasks.filter(|t| !matches!(t.phase, TaskPhase::Ended { .. }));
    live.any(|task| sits(&task.placement))
}

//! Builds each agent's directives from the replicated state and from what its session was sent before.

use std::collections::BTreeMap;

use berth_agent_protocol::{
    CheckpointInterval, Directive, PreemptionNotice, SignalTime, Tombstone,
};
use berth_types::job_rules::RELEASE_0_3;
use berth_types::{
    AllocationKind, Attempt, AttemptPhase, Epoch, JobId, JobProgress, NodeId, StopCause,
    StopNotice, TaskExit, TaskInventory, TaskKey, TaskPhase,
};

use super::checkpoint_intervals::CheckpointIntervals;
use super::eviction_notices::EvictionNotices;
use super::health::queue_health_tests;
use super::readiness::queue_probes;
use super::session::NodeSession;
use super::speculation;
use super::task_validity::is_awaited;
use crate::Effect;
use crate::launch;
use crate::launch::LaunchBuilder;
use crate::leader::Leader;
use berth_state::reboot::RebootStage;
use berth_state::{Job, Node, State};

impl Leader<'_> {
    /// Recomputes the pending directives of all dirty nodes.
    fn refresh_dirty_nodes(&mut self) {
        let now_ms = self.now_ms;
        let agents = &mut *self.agents;
        let mut context = DirectiveContext {
            notices: &mut agents.notices,
            intervals: &mut agents.intervals,
            progress: &agents.progress,
            generations: &agents.generations,
            standbys: &mut agents.standbys,
            gateways: &mut self.services.gateways,
            now_ms,
            steady_ms: self.clock.steady_ms,
        };
        let mut launcher = LaunchBuilder::new(self.state);
        for node in std::mem::take(&mut agents.dirty_nodes) {
            let id = agents.session_by_node.get(&node).copied();
            let session = id.and_then(|id| Some((id, agents.sessions.get_mut(&id)?)));
            let Some((id, session)) = session else {
                continue;
            };
            let mut never_started = fail_unlaunched_tasks(self.state, node, session, now_ms);
            let added_tests = queue_health_tests(self.state, node, session);
            if refresh_node(&mut launcher, node, session, &mut context) || added_tests {
                agents.dirty_sessions.insert(id);
            }
            never_started.extend(fail_excess_tasks(session, now_ms));
            if !never_started.is_empty() {
                let reports = agents.pending_reports.entry(node).or_default();
                reports.extend(never_started);
            }
        }
    }

    pub(crate) fn send_directives(&mut self, out: &mut Vec<Effect>) {
        self.refresh_dirty_nodes();
        let term = self.raft.term();
        let applied = self.applied;
        let now_ms = self.now_ms;
        let agents = &mut *self.agents;
        for id in std::mem::take(&mut agents.dirty_sessions) {
            let Some(session) = agents.sessions.get_mut(&id) else {
                continue;
            };
            let pending = std::mem::take(&mut session.outbox);
            let peers_due = std::mem::take(&mut session.peers_due);
            if is_empty(&pending) && !session.reply_due && !peers_due {
                continue;
            }
            session.reply_due = false;
            session.sent_ms = now_ms;
            agents
                .lease_renewed_ms
                .extend(session.node.map(|node| (node, now_ms)));
            let cluster_id = self.state.cluster_id;
            let lease_ms = self.config.lease_ms;
            let mut masters = Vec::new();
            let mut revoked = BTreeMap::new();
            let mut revoked_people = BTreeMap::new();
            if peers_due {
                let members = self.announced.masters.iter();
                masters.extend(members.map(|(_, info)| info.address.clone()));
                revoked.extend(self.state.certificates.revoked_nodes());
                revoked_people.extend(self.state.certificates.revoked_users());
            }
            let directive = Directive {
                cluster_id,
                term,
                applied,
                lease_ms,
                wants_usage: true,
                knows_epilogs: true,
                reboot: match session.node.and_then(|node| self.state.reboots.get(&node)) {
                    Some(reboot) if let RebootStage::Rebooting(incarnation) = reboot.stage => {
                        incarnation
                    }
                    Some(_) | None => 0,
                },
                knows_resizing: self.state.cluster_version >= RELEASE_0_3,
                masters,
                revoked,
                revoked_people,
                ..pending
            };
            out.push(Effect::SendAgent {
                session: id,
                directive,
            });
        }
    }
}

fn is_empty(directive: &Directive) -> bool {
    directive.launch.is_empty()
        && directive.stop.is_empty()
        && directive.forget.is_empty()
        && directive.describe.is_empty()
        && directive.checks.is_empty()
        && directive.show_stacks.is_empty()
        && directive.shares.is_empty()
        && directive.checkpoints_recorded.is_empty()
        && directive.notices.is_empty()
        && directive.intervals.is_empty()
        && directive.signals.is_empty()
        && directive.check_orders.is_empty()
        && directive.copy.is_empty()
        && directive.drop_copies.is_empty()
        && directive.stop_tasks.is_empty()
        && directive.generations.is_empty()
        && directive.standbys.is_empty()
        && directive.drop_standbys.is_empty()
        && directive.deliveries.is_empty()
}

/// The parts of the leader's memory that decide when tasks checkpoint and stop.
struct DirectiveContext<'a> {
    notices: &'a mut EvictionNotices,
    intervals: &'a mut CheckpointIntervals,
    progress: &'a imbl::OrdMap<JobId, (Epoch, JobProgress)>,
    generations: &'a super::generations::RegroupTracker,
    standbys: &'a mut super::standbys::StandbyTracker,
    gateways: &'a mut crate::services::GatewayTracker,
    now_ms: u64,
    steady_ms: u64,
}

impl DirectiveContext<'_> {
    fn notice(&mut self, job: &Job, attempt: &Attempt) -> Option<PreemptionNotice> {
        self.notices
            .notice_for(job, attempt, self.progress, self.now_ms)
    }
}

/// Whether tasks may be launched through this session. The node must be registered with the connected keeper's
/// incarnation, and have no abandoned task alive whose resources may have been reassigned. Until a rebooted machine
/// registers, the state still has its old tasks.
fn may_launch(state: &State, node: &Node, session: &NodeSession) -> bool {
    let mut stale = session.stale.iter();
    !node.lost
        && !session.has_unrecorded_orphans
        && node.incarnation == session.incarnation
        && stale.all(|key| is_awaited(state, Some(node.id), *key))
}

/// Synthesises exits for stopping tasks that the agent never received, because an earlier session or leader ended
/// during their launch. The agent has nothing to report for them.
fn fail_unlaunched_tasks(
    state: &State,
    node: NodeId,
    session: &NodeSession,
    now_ms: u64,
) -> Vec<(TaskKey, TaskInventory)> {
    let Some(record) = state.nodes.get(&node) else {
        return Vec::new();
    };
    let stopping = launch::attempts_on(state, record).filter(|(job, attempt)| {
        let is_launched = session.launched.contains(&(job.id, attempt.epoch));
        let is_stopping = matches!(attempt.phase, AttemptPhase::Stopping(_));
        job.task_counts.assigned > 0
            && (attempt.generation.is_some() || (is_stopping && !is_launched))
    });
    let stopping = stopping.flat_map(|(job, attempt)| {
        let tasks = state.tasks_on(job, node);
        let is_stopping = matches!(attempt.phase, AttemptPhase::Stopping(_));
        let must_stop = move |rank| {
            is_stopping
                || job
                    .generation()
                    .is_some_and(|generation| generation.has_removed(rank))
        };
        let assigned = tasks.filter(move |task| {
            task.phase == TaskPhase::Assigned && must_stop(task.placement.rank)
        });
        assigned.map(move |task| (job, attempt, task))
    });
    let copies = speculation::copies_on(state, record)
        .filter(|(_, _, copy)| !copy.is_needed() && copy.task.phase == TaskPhase::Assigned)
        .map(|(job, attempt, copy)| (job, attempt, &copy.task));
    let keys = stopping.chain(copies).map(|(job, attempt, task)| TaskKey {
        job: job.id,
        epoch: attempt.epoch,
        rank: task.placement.rank,
    });
    keys.filter(|key| !session.tasks.contains(key))
        .map(|key| never_started_exit(key, "its attempt ended first", now_ms))
        .collect()
}

/// Synthesises exits for tasks beyond the agent's limit. The agent would refuse them, and older agents do so silently.
fn fail_excess_tasks(session: &mut NodeSession, now_ms: u64) -> Vec<(TaskKey, TaskInventory)> {
    let reason = || format!("its agent holds {} tasks at most", session.max_tasks);
    let keys = std::mem::take(&mut session.excess_tasks).into_iter();
    keys.map(|key| never_started_exit(key, &reason(), now_ms))
        .collect()
}

fn never_started_exit(key: TaskKey, reason: &str, now_ms: u64) -> (TaskKey, TaskInventory) {
    let exit = TaskExit {
        code: -1,
        at_ms: now_ms,
        reason: format!("never started: {reason}"),
        node_fault: true,
        usage: None,
    };
    (key, TaskInventory::Ended(exit))
}

/// Adds the node's unsent desired state to the session's next directive. Returns whether anything was added.
fn refresh_node(
    launcher: &mut LaunchBuilder<'_>,
    node: NodeId,
    session: &mut NodeSession,
    context: &mut DirectiveContext<'_>,
) -> bool {
    let state = launcher.state();
    let Some(record) = state.nodes.get(&node) else {
        return false;
    };
    let may_launch = may_launch(state, record, session);
    let mut added = speculation::refresh(launcher, record, session, may_launch);
    added |= super::orphans::queue_stops(state, record, session);
    added |= context
        .standbys
        .refresh(launcher, record, session, context.now_ms);
    for (job, attempt) in launch::attempts_on(state, record) {
        // The node may have only a speculative copy, which is handled separately.
        if state.tasks_on(job, node).next().is_none() {
            continue;
        }
        let now_ms = context.now_ms.max(state.time_ms);
        added |= context
            .generations
            .refresh(state, record, job, session, now_ms);
        added |= queue_signals(job, attempt, session, now_ms);
        added |= match attempt.phase {
            AttemptPhase::Stopping(_) if context.standbys.defers_eviction(job) => false,
            AttemptPhase::Stopping(_) if context.gateways.keep_draining(job, context.steady_ms) => {
                false
            }
            AttemptPhase::Stopping(_) => queue_stop(job, attempt, session, context),
            AttemptPhase::Starting | AttemptPhase::Running => {
                let launched =
                    may_launch && queue_launches(launcher, record, (job, attempt), session);
                let added_orders = queue_signal_time(state, node, (job, attempt), session)
                    | queue_probes(job, node, session);
                let notified = !context.standbys.defers_eviction(job)
                    && queue_notice(job, attempt, session, context) == Some(true);
                queue_interval(state, (job, attempt), session, context)
                    || launched
                    || added_orders
                    || notified
            }
        };
    }
    added
}

/// Returns `None` unless the attempt is in its notice period, and otherwise whether the notice is new to the session.
fn queue_notice(
    job: &Job,
    attempt: &Attempt,
    session: &mut NodeSession,
    context: &mut DirectiveContext<'_>,
) -> Option<bool> {
    let notice = context.notice(job, attempt)?;
    let is_new = session.sent_notices.insert((job.id, attempt.epoch));
    session.outbox.notices.extend(is_new.then_some(notice));
    Some(is_new)
}

/// Orders an attempt to stop, once its notice period is over.
fn queue_stop(
    job: &Job,
    attempt: &Attempt,
    session: &mut NodeSession,
    context: &mut DirectiveContext<'_>,
) -> bool {
    if let Some(is_new) = queue_notice(job, attempt, session, context) {
        return is_new;
    }
    let tombstone = Tombstone {
        job: job.id,
        through: attempt.epoch,
    };
    let is_new = session.sent_tombstones.insert(tombstone);
    if is_new {
        session.outbox.stop.push(tombstone);
        if let AttemptPhase::Stopping(end) = &attempt.phase
            && let Some(cause) = StopCause::from_end(end)
            && job.spec.is_held_for(AllocationKind::Script)
        {
            let job = job.id;
            let epoch = attempt.epoch;
            session
                .outbox
                .stop_notes
                .push(StopNotice { job, epoch, cause });
        }
    }
    is_new
}

/// Orders the launch of an attempt's assigned tasks. Once per session is enough, unless the attempt regroups or a role
/// waits for another.
fn queue_launches(
    launcher: &mut LaunchBuilder<'_>,
    node: &Node,
    (job, attempt): (&Job, &Attempt),
    session: &mut NodeSession,
) -> bool {
    let state = launcher.state();
    let key = (job.id, attempt.epoch);
    let generation = job.generation();
    if !(session.launched.insert(key) || generation.is_some()) || job.task_counts.assigned == 0 {
        return false;
    }
    let before = session.outbox.launch.len();
    let tasks = state.tasks_on(job, node.id);
    for task in tasks.filter(|task| task.phase == TaskPhase::Assigned) {
        let key = TaskKey {
            job: job.id,
            epoch: attempt.epoch,
            rank: task.placement.rank,
        };
        // An agent that cannot stop a single task gets a tombstone when the whole attempt stops.
        let is_removed = generation.is_some_and(|generation| generation.has_removed(key.rank));
        if speculation::is_superseded(state, key) || is_removed || session.tasks.contains(&key) {
            continue;
        }
        let group = &job.spec.groups[usize::from(task.placement.group)];
        if job.awaited_by(group).is_some() {
            session.launched.remove(&(job.id, attempt.epoch));
            continue;
        }
        if session.tasks.len() >= session.max_tasks as usize {
            session.excess_tasks.push(key);
            continue;
        }
        session.tasks.insert(key);
        let launch = launcher.task(job, attempt, task);
        session.outbox.launch.push(launch);
        // A late task has missed the checkpoint interval, so send it again.
        if generation.is_some() || !group.after().is_empty() {
            session.sent_intervals.remove(&(job.id, attempt.epoch));
        }
    }
    session.outbox.launch.len() > before
}

/// Sends the time of the warning signal before the time limit, if it has changed.
fn queue_signal_time(
    state: &State,
    node: NodeId,
    (job, attempt): (&Job, &Attempt),
    session: &mut NodeSession,
) -> bool {
    let Some(after_ms) = job.signal_after_ms() else {
        return false;
    };
    // Agents count from a task's start, and the limit from the attempt's.
    let waited_ms = state.tasks_on(job, node).filter_map(|task| {
        let TaskPhase::Running { since_ms } = task.phase else {
            return None;
        };
        let group = &job.spec.groups[usize::from(task.placement.group)];
        (!group.after().is_empty() && job.spec.is_in_main_world(group))
            .then(|| since_ms.saturating_sub(attempt.started_ms))
    });
    let after_ms = after_ms.saturating_sub(waited_ms.max().unwrap_or(0));
    let job = job.id;
    let epoch = attempt.epoch;
    let is_new = session.sent_signal_times.insert((job, epoch), after_ms) != Some(after_ms);
    let time = SignalTime {
        job,
        epoch,
        after_ms,
    };
    session.outbox.signals.extend(is_new.then_some(time));
    is_new
}

/// Forwards new signals from users.
fn queue_signals(job: &Job, attempt: &Attempt, session: &mut NodeSession, now_ms: u64) -> bool {
    let before = session.outbox.deliveries.len();
    for delivery in job.pending_signals(attempt.epoch, now_ms) {
        let last_sent = session
            .sent_signal_serials
            .entry((job.id, attempt.epoch))
            .or_default();
        if delivery.serial > *last_sent {
            *last_sent = delivery.serial;
            session.outbox.deliveries.push(delivery);
        }
    }
    session.outbox.deliveries.len() > before
}

/// Sends the checkpoint interval, if it has changed.
fn queue_interval(
    state: &State,
    (job, attempt): (&Job, &Attempt),
    session: &mut NodeSession,
    context: &mut DirectiveContext<'_>,
) -> bool {
    let interval_ms = context.intervals.for_attempt(state, job, attempt);
    let last_sent = session
        .sent_intervals
        .insert((job.id, attempt.epoch), interval_ms);
    let is_new = last_sent != Some(interval_ms);
    if is_new {
        session.outbox.intervals.push(CheckpointInterval {
            job: job.id,
            epoch: attempt.epoch,
            interval_ms,
        });
    }
    is_new
}

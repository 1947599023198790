//! What agents are told: derived from the state and from what each session was told before.

use std::collections::BTreeMap;

use berth_agent_protocol::{CheckpointInterval, Directive, Notice, SignalTime, Tombstone};
use berth_types::job_rules::RELEASE_0_3;
use berth_types::{
    Attempt, AttemptPhase, Epoch, HeldFor, JobId, NodeId, Progress, StopCause, StopNote, TaskExit,
    TaskInventory, TaskKey, TaskPhase,
};

use super::checkpoint_intervals::Intervals;
use super::eviction_notices::Notices;
use super::health::ask_for_tests;
use super::readiness::order_checks;
use super::session::Session;
use super::speculation;
use super::task_validity::is_awaited;
use crate::Effect;
use crate::launch;
use crate::launch::Launcher;
use crate::leader::Leader;
use berth_state::reboot::Stage;
use berth_state::{Job, Node, State};

impl Leader<'_> {
    /// Works out what the agents of changed nodes have to be told.
    fn refresh_touched(&mut self) {
        let now = self.now_ms;
        let agents = &mut *self.agents;
        let mut advice = Advice {
            notices: &mut agents.notices,
            intervals: &mut agents.intervals,
            progress: &agents.progress,
            generations: &agents.generations,
            standbys: &mut agents.standbys,
            gateways: &mut self.services.gateways,
            now_ms: now,
            steady_ms: self.clock.steady_ms,
        };
        let mut launcher = Launcher::new(self.state);
        for node in std::mem::take(&mut agents.touched) {
            let id = agents.by_node.get(&node).copied();
            let session = id.and_then(|id| Some((id, agents.sessions.get_mut(&id)?)));
            let Some((id, session)) = session else {
                continue;
            };
            let mut never_started = never_started(self.state, node, session, now);
            let tests = ask_for_tests(self.state, node, session);
            if refresh(&mut launcher, node, session, &mut advice) || tests {
                agents.dirty.insert(id);
            }
            never_started.extend(surplus(session, now));
            if !never_started.is_empty() {
                let reports = agents.reports.entry(node).or_default();
                reports.extend(never_started);
            }
        }
    }

    /// Tells agents what they do not know yet.
    pub(crate) fn send_directives(&mut self, out: &mut Vec<Effect>) {
        self.refresh_touched();
        let (term, applied, now) = (self.raft.term(), self.applied, self.now_ms);
        let agents = &mut *self.agents;
        for id in std::mem::take(&mut agents.dirty) {
            let Some(session) = agents.sessions.get_mut(&id) else {
                continue;
            };
            let full = std::mem::take(&mut session.out);
            let peers_due = std::mem::take(&mut session.peers_due);
            if says_nothing(&full) && !session.answer_due && !peers_due {
                continue;
            }
            session.answer_due = false;
            session.sent_ms = now;
            agents
                .renewed_ms
                .extend(session.node.map(|node| (node, now)));
            let (cluster_id, lease_ms) = (self.state.cluster_id, self.config.lease_ms);
            let (mut masters, mut revoked) = (Vec::new(), BTreeMap::new());
            let mut revoked_people = BTreeMap::new();
            if peers_due {
                let known = self.told.masters.iter();
                masters.extend(known.map(|(_, info)| info.address.clone()));
                revoked.extend(self.state.certificates.revoked_nodes());
                revoked_people.extend(self.state.certificates.revoked_people());
            }
            let directive = Directive {
                cluster_id,
                term,
                applied,
                lease_ms,
                wants_usage: true,
                knows_epilogs: true,
                reboot: match session.node.and_then(|node| self.state.reboots.get(&node)) {
                    Some(own) if let Stage::Rebooting(incarnation) = own.stage => incarnation,
                    Some(_) | None => 0,
                },
                knows_resizing: self.state.cluster_version >= RELEASE_0_3,
                masters,
                revoked,
                revoked_people,
                ..full
            };
            out.push(Effect::SendAgent {
                session: id,
                directive,
            });
        }
    }
}

fn says_nothing(directive: &Directive) -> bool {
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

/// When tasks are to save and to stop, from the leader's memory.
struct Advice<'a> {
    notices: &'a mut Notices,
    intervals: &'a mut Intervals,
    progress: &'a imbl::OrdMap<JobId, (Epoch, Progress)>,
    generations: &'a super::generations::Generations,
    standbys: &'a mut super::standbys::Standbys,
    gateways: &'a mut crate::services::Gateways,
    now_ms: u64,
    steady_ms: u64,
}

impl Advice<'_> {
    fn notice(&mut self, job: &Job, attempt: &Attempt) -> Option<Notice> {
        self.notices.of(job, attempt, self.progress, self.now_ms)
    }
}

/// True if tasks may be started over this session: the node's registration is of the keeper that speaks, and it has no live task
/// that the state has given up, whose place may be another one's by now. Before a restarted machine has registered, its tasks
/// still stand in the state as they were.
fn may_launch(state: &State, node: &Node, session: &Session) -> bool {
    let mut stale = session.stale.iter();
    !node.lost
        && !session.has_unrecorded
        && node.incarnation == session.incarnation
        && stale.all(|key| is_awaited(state, Some(node.id), *key))
}

/// Ends of tasks that are being stopped and of which this session's agent has never heard: their launch was on its way
/// when an older session or leader went. Only a leader can say so; the agent has nothing to report.
fn never_started(
    state: &State,
    node: NodeId,
    session: &Session,
    now_ms: u64,
) -> Vec<(TaskKey, TaskInventory)> {
    let Some(record) = state.nodes.get(&node) else {
        return Vec::new();
    };
    let stopping = launch::attempts_on(state, record).filter(|(job, attempt)| {
        let is_launched = session.launched.contains(&(job.id, attempt.epoch));
        let is_stopping = matches!(attempt.phase, AttemptPhase::Stopping(_));
        job.tally.assigned > 0 && (attempt.generation.is_some() || (is_stopping && !is_launched))
    });
    let stopping = stopping.flat_map(|(job, attempt)| {
        let tasks = state.tasks_on(job, node);
        let is_stopping = matches!(attempt.phase, AttemptPhase::Stopping(_));
        let goes =
            move |rank| is_stopping || job.generation().is_some_and(|own| own.is_rid_of(rank));
        let assigned = tasks
            .filter(move |task| task.phase == TaskPhase::Assigned && goes(task.placement.rank));
        assigned.map(move |task| (job, attempt, task))
    });
    let copies = speculation::copies_on(state, record)
        .filter(|(_, _, copy)| !copy.is_wanted() && copy.task.phase == TaskPhase::Assigned)
        .map(|(job, attempt, copy)| (job, attempt, &copy.task));
    let keys = stopping.chain(copies).map(|(job, attempt, task)| TaskKey {
        job: job.id,
        epoch: attempt.epoch,
        rank: task.placement.rank,
    });
    keys.filter(|key| !session.known.contains(key))
        .map(|key| not_started(key, "its attempt ended first", now_ms))
        .collect()
}

/// Ends of tasks that were to be launched and are more than the agent holds: it would refuse them, and an older one says
/// nothing of that.
fn surplus(session: &mut Session, now_ms: u64) -> Vec<(TaskKey, TaskInventory)> {
    let why = || format!("its agent holds {} tasks at most", session.most_tasks);
    let keys = std::mem::take(&mut session.surplus).into_iter();
    keys.map(|key| not_started(key, &why(), now_ms)).collect()
}

fn not_started(key: TaskKey, why: &str, now_ms: u64) -> (TaskKey, TaskInventory) {
    let exit = TaskExit {
        code: -1,
        at_ms: now_ms,
        reason: format!("never started: {why}"),
        node_fault: true,
        usage: None,
    };
    (key, TaskInventory::Ended(exit))
}

/// Adds to the session's next directive what the state wants on the node and the session has not been told. True if
/// anything was added.
fn refresh(
    launcher: &mut Launcher<'_>,
    node: NodeId,
    session: &mut Session,
    advice: &mut Advice<'_>,
) -> bool {
    let state = launcher.state();
    let Some(record) = state.nodes.get(&node) else {
        return false;
    };
    let may_launch = may_launch(state, record, session);
    let mut added = speculation::refresh(launcher, record, session, may_launch);
    added |= super::orphans::stop(state, record, session);
    added |= advice
        .standbys
        .refresh(launcher, record, session, advice.now_ms);
    for (job, attempt) in launch::attempts_on(state, record) {
        // Only the copy of a task may be here, which is told by itself.
        if state.tasks_on(job, node).next().is_none() {
            continue;
        }
        let now_ms = advice.now_ms.max(state.time_ms);
        added |= advice
            .generations
            .refresh(state, record, job, session, now_ms);
        added |= deliver(job, attempt, session, now_ms);
        added |= match attempt.phase {
            AttemptPhase::Stopping(_) if advice.standbys.holds_back(job) => false,
            AttemptPhase::Stopping(_) if advice.gateways.keeps(job, advice.steady_ms) => false,
            AttemptPhase::Stopping(_) => stop(job, attempt, session, advice),
            AttemptPhase::Starting | AttemptPhase::Running => {
                let launched = may_launch && start(launcher, record, (job, attempt), session);
                let timed = time_signal(state, node, (job, attempt), session)
                    | order_checks(job, node, session);
                let asked = !advice.standbys.holds_back(job)
                    && give_notice(job, attempt, session, advice) == Some(true);
                advise(state, (job, attempt), session, advice) || launched || timed || asked
            }
        };
    }
    added
}

/// While an attempt has time to save: whether that is news to the session.
fn give_notice(
    job: &Job,
    attempt: &Attempt,
    session: &mut Session,
    advice: &mut Advice<'_>,
) -> Option<bool> {
    let notice = advice.notice(job, attempt)?;
    let is_news = session.on_notice.insert((job.id, attempt.epoch));
    session.out.notices.extend(is_news.then_some(notice));
    Some(is_news)
}

/// Has an attempt stopped, once it has had its time to save.
fn stop(job: &Job, attempt: &Attempt, session: &mut Session, advice: &mut Advice<'_>) -> bool {
    if let Some(is_news) = give_notice(job, attempt, session, advice) {
        return is_news;
    }
    let tombstone = Tombstone {
        job: job.id,
        through: attempt.epoch,
    };
    let is_news = session.told_to_stop.insert(tombstone);
    if is_news {
        session.out.stop.push(tombstone);
        if let AttemptPhase::Stopping(end) = &attempt.phase
            && let Some(cause) = StopCause::of(end)
            && job.spec.is_held_for(HeldFor::Script)
        {
            let (job, epoch) = (job.id, attempt.epoch);
            session.out.stop_notes.push(StopNote { job, epoch, cause });
        }
    }
    is_news
}

/// Has the tasks of an attempt started that have not been seen to run. All of them are known when it begins, so once is
/// enough, unless it regroups or a role waits.
fn start(
    launcher: &mut Launcher<'_>,
    node: &Node,
    (job, attempt): (&Job, &Attempt),
    session: &mut Session,
) -> bool {
    let state = launcher.state();
    let key = (job.id, attempt.epoch);
    let own = job.generation();
    if !(session.launched.insert(key) || own.is_some()) || job.tally.assigned == 0 {
        return false;
    }
    let before = session.out.launch.len();
    let tasks = state.tasks_on(job, node.id);
    for task in tasks.filter(|task| task.phase == TaskPhase::Assigned) {
        let key = TaskKey {
            job: job.id,
            epoch: attempt.epoch,
            rank: task.placement.rank,
        };
        // An agent that cannot stop one task by itself is told to stop the attempt, once that stops.
        let is_let_go = own.is_some_and(|own| own.is_rid_of(key.rank));
        if speculation::is_superseded(state, key) || is_let_go || session.known.contains(&key) {
            continue;
        }
        let group = &job.spec.groups[usize::from(task.placement.group)];
        if job.awaited_by(group).is_some() {
            session.launched.remove(&(job.id, attempt.epoch));
            continue;
        }
        if session.known.len() >= session.most_tasks as usize {
            session.surplus.push(key);
            continue;
        }
        session.known.insert(key);
        let launch = launcher.task(job, attempt, task);
        session.out.launch.push(launch);
        // What the attempt's other tasks here were told, this one was not.
        if own.is_some() || !group.after().is_empty() {
            session.intervals.remove(&(job.id, attempt.epoch));
        }
    }
    session.out.launch.len() > before
}

/// Says when the signal before the time limit is due, if that is new.
fn time_signal(
    state: &State,
    node: NodeId,
    (job, attempt): (&Job, &Attempt),
    session: &mut Session,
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
        (!group.after().is_empty() && job.spec.trains(group))
            .then(|| since_ms.saturating_sub(attempt.started_ms))
    });
    let after_ms = after_ms.saturating_sub(waited_ms.max().unwrap_or(0));
    let (job, epoch) = (job.id, attempt.epoch);
    let is_news = session.signals.insert((job, epoch), after_ms) != Some(after_ms);
    let time = SignalTime {
        job,
        epoch,
        after_ms,
    };
    session.out.signals.extend(is_news.then_some(time));
    is_news
}

/// Passes on the signals that people have sent, if they are new.
fn deliver(job: &Job, attempt: &Attempt, session: &mut Session, now_ms: u64) -> bool {
    let before = session.out.deliveries.len();
    for delivery in job.deliveries(attempt.epoch, now_ms) {
        let told = session
            .delivered
            .entry((job.id, attempt.epoch))
            .or_default();
        if delivery.serial > *told {
            *told = delivery.serial;
            session.out.deliveries.push(delivery);
        }
    }
    session.out.deliveries.len() > before
}

/// Says how often to save, if that is new.
fn advise(
    state: &State,
    (job, attempt): (&Job, &Attempt),
    session: &mut Session,
    advice: &mut Advice<'_>,
) -> bool {
    let interval_ms = advice.intervals.of(state, job, attempt);
    let told = (session.intervals).insert((job.id, attempt.epoch), interval_ms);
    let is_news = told != Some(interval_ms);
    if is_news {
        session.out.intervals.push(CheckpointInterval {
            job: job.id,
            epoch: attempt.epoch,
            interval_ms,
        });
    }
    is_news
}

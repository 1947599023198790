//! Copies of tasks of groups that are no gang, because they take much longer than the others or were lost: when they are made,
//! where, and what their nodes are told.
//!
//! Everything follows from the replicated state, so a new leader goes on where the old one was.

use std::cell::{LazyCell, RefCell};

use berth_types::units::counted;
use berth_types::{Attempt, Epoch, JobId, Rank, TaskKey, TaskPhase, TaskRecord};

use super::session::Session;
use crate::launch;
use crate::launch::Launcher;
use crate::leader::Leader;
use crate::stragglers::Late;
use berth_planner::{Spare, free_places, spare_places};
use berth_state::apply::check_place;
use berth_state::command::{Command, SpeculationChange, SpeculationOrder};
use berth_state::{Concern, Job, Node, Speculation, Stake, State};

/// A search for a place reads every node. The pause after one that fails is a millisecond for so many nodes, which is less than a
/// tick up to 1,000 nodes.
const NODES_PER_MS: u64 = 5;

/// When the next search for a place may begin.
#[derive(Default)]
pub(super) struct Searches {
    stragglers_ms: u64,
    lost_tasks_ms: u64,
}

fn next_search_ms(state: &State, now_ms: u64) -> u64 {
    now_ms + state.nodes.len() as u64 / NODES_PER_MS
}

/// Copies that hold resources on a node, with their jobs and attempts.
pub(super) fn copies_on<'a>(
    state: &'a State,
    node: &'a Node,
) -> impl Iterator<Item = (&'a Job, &'a Attempt, &'a Speculation)> + 'a {
    node.jobs.keys().flat_map(move |id| {
        let job = state.job(*id).map(AsRef::as_ref);
        let attempt = job.and_then(|job| Some((job, job.attempt.as_deref()?)));
        let copies = state.speculations_of(*id).map(|(_, copy)| copy.as_ref());
        let here = copies.filter(|copy| copy.is_live() && copy.task.placement.node == node.id);
        here.filter_map(move |copy| attempt.map(|(job, attempt)| (job, attempt, copy)))
    })
}

/// True if this record is that of the task's copy.
pub(super) fn is_copy(state: &State, key: TaskKey, task: &TaskRecord) -> bool {
    let copy = state.speculation(key.job, key.rank);
    copy.is_some_and(|copy| copy.task.placement.node == task.placement.node)
}

/// True if the task's copy has its result, so that the original is not needed any more.
pub(super) fn is_superseded(state: &State, original: TaskKey) -> bool {
    let copy = state.speculation(original.job, original.rank);
    copy.is_some_and(Speculation::has_won)
}

/// Adds to the session's next directive which copies are to run on the node and which are not, and which originals are not
/// needed any more. True if anything was added.
pub(super) fn refresh(
    launcher: &Launcher<'_>,
    node: &Node,
    session: &mut Session,
    may_launch: bool,
) -> bool {
    let state = launcher.state();
    let key = |job: &Job, attempt: &Attempt, rank: Rank| TaskKey {
        job: job.id,
        epoch: attempt.epoch,
        rank,
    };
    let mut added = false;
    let mut stop = Vec::new();
    for (job, attempt, copy) in copies_on(state, node) {
        let key = key(job, attempt, copy.task.placement.rank);
        if !copy.is_wanted() {
            stop.push(key);
        } else if copy.task.phase == TaskPhase::Assigned && may_launch && session.known.insert(key)
        {
            let launch = launcher.copy(job, attempt, copy);
            session.out.launch.push(launch);
            added = true;
        }
    }
    for (job, attempt) in launch::attempts_on(state, node) {
        let won = state.speculations_of(job.id).filter(|(_, c)| c.has_won());
        let originals = won.filter_map(|(rank, _)| {
            let key = key(job, attempt, rank);
            let task = state.task_on(node.id, key)?;
            let is_live = !matches!(task.phase, TaskPhase::Ended { .. });
            (is_live && !is_copy(state, key, task)).then_some(key)
        });
        stop.extend(originals);
    }
    for key in stop {
        if session.told_to_stop_alone.insert(key) {
            session.out.stop_tasks.push(key);
            added = true;
        }
    }
    added
}

impl Leader<'_> {
    /// Has the last tasks of a group copied where that is worth it, on GPUs that nobody waits for, and stops copies on GPUs that
    /// somebody has come to wait for. One at a time: the next one sees what the log made of it.
    pub(crate) fn watch_stragglers(&mut self) {
        let (state, now_ms) = (self.state, self.now_ms);
        if now_ms < self.agents.searches.stragglers_ms {
            return;
        }
        let spare = LazyCell::new(|| {
            self.agents.searches.stragglers_ms = next_search_ms(state, now_ms);
            RefCell::new(spare_places(state, now_ms))
        });
        let command = state
            .jobs_with(Concern::Stragglers)
            .filter_map(|job| Some((job, job.attempt.as_deref()?)))
            .find_map(|(job, attempt)| {
                give_way(state, job, attempt, &spare)
                    .or_else(|| copy_late(now_ms, state, job, attempt, &spare))
            });
        if let Some(command) = command {
            self.agents.searches.stragglers_ms = 0;
            self.proposals.push(command, None);
        }
    }

    /// Has tasks that were lost with their nodes run elsewhere while the others of their attempt go on. One at a time, too.
    pub(crate) fn replace_lost_tasks(&mut self) {
        let (state, now_ms) = (self.state, self.now_ms);
        if now_ms < self.agents.searches.lost_tasks_ms {
            return;
        }
        let free = LazyCell::new(|| {
            self.agents.searches.lost_tasks_ms = next_search_ms(state, now_ms);
            RefCell::new(free_places(state))
        });
        let command = state
            .jobs_with(Concern::LostTasks)
            .filter_map(|job| Some((job, job.attempt.as_deref()?)))
            .find_map(|(job, attempt)| {
                // One that is being stopped still holds its place.
                let has_copy = |rank: &&Rank| {
                    let copy = state.speculation(job.id, **rank);
                    copy.is_some_and(Speculation::is_live)
                };
                job.lost
                    .iter()
                    .filter(|rank| !has_copy(rank))
                    .find_map(|rank| {
                        let task = attempt.tasks.get(rank.0 as usize)?;
                        let place = free.borrow_mut().place(job, attempt, &task.placement)?;
                        check_place(state, job, &place).ok()?;
                        let because = "its node was lost".to_owned();
                        let start = SpeculationChange::Start(place);
                        Some(order(job.id, attempt.epoch, start, because))
                    })
            });
        if let Some(command) = command {
            self.agents.searches.lost_tasks_ms = 0;
            self.proposals.push(command, None);
        }
    }
}

fn order(job: JobId, epoch: Epoch, order: SpeculationChange, because: String) -> Command {
    Command::Speculate(SpeculationOrder {
        job,
        epoch,
        change: order,
        because,
    })
}

/// Stops a copy that sits where somebody waits to start.
fn give_way<'s, F: FnOnce() -> RefCell<Spare<'s>>>(
    state: &State,
    job: &Job,
    attempt: &Attempt,
    spare: &LazyCell<RefCell<Spare<'s>>, F>,
) -> Option<Command> {
    let races = |copy: &Speculation| copy.is_live() && copy.stake == Stake::Race;
    let mut copies = state.speculations_of(job.id);
    let (rank, _) = copies
        .find(|(_, copy)| races(copy) && spare.borrow().is_wanted(copy.task.placement.node))?;
    let because = "other jobs wait for what it holds".to_owned();
    let stop = SpeculationChange::Stop(rank);
    Some(order(job.id, attempt.epoch, stop, because))
}

/// A copy for the first late task that has had none, if one is worth it.
fn copy_late<'s, F: FnOnce() -> RefCell<Spare<'s>>>(
    now_ms: u64,
    state: &State,
    job: &Job,
    attempt: &Attempt,
    spare: &LazyCell<RefCell<Spare<'s>>, F>,
) -> Option<Command> {
    let groups = (0u16..).zip(&job.spec.groups);
    for (index, _) in groups.filter(|(_, group)| !group.gang) {
        let tasks = attempt.tasks.iter();
        let tasks: Vec<&TaskRecord> = tasks.filter(|t| t.placement.group == index).collect();
        let ran_ms = now_ms.saturating_sub(attempt.started_ms);
        let finished_ms = tasks.iter().filter_map(|task| match task.phase {
            TaskPhase::Ended { code: 0, at_ms } => Some(at_ms.saturating_sub(attempt.started_ms)),
            _ => None,
        });
        let Some(late) = Late::judge(tasks.len(), ran_ms, finished_ms.collect()) else {
            continue;
        };
        let copies = state.speculations_of(job.id);
        let live = copies.filter(|(_, c)| c.is_live() && c.task.placement.group == index);
        if live.count() >= late.most {
            continue;
        }
        let runs = |task: &&&TaskRecord| {
            let rank = task.placement.rank;
            let is_running = matches!(task.phase, TaskPhase::Running { .. });
            is_running && state.speculation(job.id, rank).is_none()
        };
        for task in tasks.iter().filter(runs).take(late.most) {
            let place = spare.borrow_mut().place(job, attempt, &task.placement);
            // Its queue may be at its limit.
            let place = place.filter(|place| check_place(state, job, place).is_ok());
            if let Some(place) = place {
                let because = evidence(&late, tasks.len(), task);
                let start = SpeculationChange::Start(place);
                return Some(order(job.id, attempt.epoch, start, because));
            }
        }
    }
    None
}

/// Such as `it takes 95.0 s so far, 6 of 8 tasks took 20.1 s in the median; a copy costs about 20.1 s of 1 GPU`.
fn evidence(late: &Late, tasks: usize, task: &TaskRecord) -> String {
    let seconds = |ms: u64| ms as f64 / 1000.0;
    let usual = seconds(late.usual_ms);
    let price = match task.placement.milligpu() {
        0 => "no GPU".to_owned(),
        milligpu => counted(milligpu as f64 / 1000.0, "GPU"),
    };
    format!(
        "it takes {:.1} s so far, {} of {tasks} tasks took {usual:.1} s in the median; a copy costs about {usual:.1} s of {price}",
        seconds(late.ran_ms),
        late.finished,
    )
}

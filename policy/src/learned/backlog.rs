//! All unfinished jobs, with those that wait in lines of equal ones. A round costs what lines there are, not what jobs there are.

use std::collections::{BTreeMap, BTreeSet};

use berth_planner::policy::View;
use berth_planner::{Asked, Job};
use berth_types::{AttemptPhase, JobId, MILLI, Sharing};

use super::durations::{Durations, Forecast, Kind, Left, span};
use super::families::Families;
use super::turn::Turn;
use crate::changes::{Change, Changes};
use crate::duration;

/// How often it is counted how far running jobs have come.
const COUNT_EVERY_MS: u64 = 120_000;

/// What the jobs of a line have in common. They start in the order of their ids.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Line {
    kind: Kind,
    span: u8,
    priority: i32,
    asked: Asked,
    share_gpus: Option<bool>,
    serves: bool,
}

#[derive(Clone, Debug)]
struct Entry {
    kind: Kind,
    /// The spans before this one have been counted for it.
    counted: u8,
    line: Option<Line>,
    waiting_milligpu: u64,
    /// Since when it has waited for its first start, if it does.
    since_ms: Option<u64>,
    /// How long it has waited for it, once that is over.
    waited_ms: u64,
}

/// Follows the views.
#[derive(Clone, Debug, Default)]
pub(super) struct Backlog {
    changes: Changes,
    pub(super) durations: Durations,
    pub(super) families: Families,
    entries: BTreeMap<JobId, Entry>,
    lines: BTreeMap<Line, BTreeSet<JobId>>,
    /// Jobs whose size or GPU model is there to be chosen.
    sized: BTreeSet<JobId>,
    /// Jobs whose attempt is being stopped.
    stopping: BTreeSet<JobId>,
    /// Jobs that have shared their GPUs in the current attempt.
    pub(super) sharing: BTreeSet<JobId>,
    /// The sum over jobs that wait.
    pub(super) waiting_milligpu: u64,
    /// By queue.
    turns: BTreeMap<String, Turn>,
    counted_ms: u64,
}

/// True for a gang of workers with a GPU each that can have more of them, or tells how fast it is on each model.
fn is_sized(job: &Job, view: &View) -> bool {
    let [group] = job.spec.groups.as_slice() else {
        return false;
    };
    let reports = || (view.insights.get(&job.id)).is_some_and(|insight| insight.record.is_some());
    group.resources.milligpu == MILLI
        && (group.gang || group.max_workers == 1)
        && !job.spec.start_now
        && job.replica.is_none()
        && (group.max_workers > group.min_workers && berth_planner::may_resize(view, job)
            || reports() && view.state.sharing(job) == Sharing::Off)
}

impl Backlog {
    pub(super) fn observe(&mut self, view: &View) {
        let mut changes = std::mem::take(&mut self.changes);
        changes.observe(view, |change| match change {
            // Arrays and services have no places of their own.
            Change::Is(job) if job.spec.array.is_some() || job.service.is_some() => {}
            Change::Is(job) => {
                self.families.update(job, view);
                self.update(job, view);
            }
            Change::Ended(job, ran_ms) => {
                self.families.ended(job, ran_ms, view);
                self.remove(job, ran_ms.filter(|_| job.replica.is_none()));
            }
        });
        self.changes = changes;
        if view.now_ms.abs_diff(self.counted_ms) >= COUNT_EVERY_MS {
            self.counted_ms = view.now_ms;
            view.state
                .active_jobs()
                .for_each(|job| self.update(job, view));
            self.turns.retain(|_, turn| !turn.is_idle(view.now_ms));
        }
    }

    /// Begins anew with the next view, and keeps what it has learned.
    pub(super) fn forget_jobs(&mut self) {
        self.families.forget_jobs();
        let (durations, families) = (
            std::mem::take(&mut self.durations),
            std::mem::take(&mut self.families),
        );
        *self = Self {
            durations,
            families,
            ..Self::default()
        };
    }

    fn update(&mut self, job: &Job, view: &View) {
        let span = span(duration::worked_ms(job, view.now_ms));
        let is_met = self.entries.contains_key(&job.id) || job.element.is_some();
        // What it has run before this leader has met it is not counted: those that ended meanwhile would be missing.
        let entry = self.entries.entry(job.id).or_insert_with(|| Entry {
            kind: Kind::of(job, view),
            counted: span,
            line: None,
            waiting_milligpu: 0,
            since_ms: None,
            waited_ms: 0,
        });
        if job.replica.is_none() {
            self.durations.passed(&entry.kind, entry.counted..span);
        }
        entry.counted = entry.counted.max(span);
        let is_new = job.is_pending() && job.first_started_ms.is_none();
        if is_new != entry.since_ms.is_some() {
            let turn = self.turns.entry(job.spec.queue.clone()).or_default();
            // What it was held for, or came after, is no wait for room.
            let begin_ms = job.not_before_ms.max(job.submitted_ms);
            let since_ms = if is_met {
                view.now_ms.max(begin_ms)
            } else {
                begin_ms
            };
            let before_ms = std::mem::replace(&mut entry.since_ms, is_new.then_some(since_ms));
            entry.waited_ms = (before_ms.zip(job.first_started_ms))
                .map_or(0, |(from, to)| to.saturating_sub(from));
            match is_new {
                true => turn.arrives(since_ms, duration::asked_milligpu(job)),
                false => turn.leaves(duration::asked_milligpu(job)),
            }
        }
        let line = job.is_pending().then(|| Line {
            kind: entry.kind,
            span,
            priority: job.spec.priority,
            share_gpus: job.spec.share_gpus,
            serves: job.replica.is_some(),
            asked: Asked::by(job, Some(job.spec.queue.as_str().into())),
        });
        let milligpu = line.as_ref().map_or(0, |_| duration::asked_milligpu(job));
        let before_milligpu = std::mem::replace(&mut entry.waiting_milligpu, milligpu);
        if let Some(before) = std::mem::replace(&mut entry.line, line.clone()) {
            self.leave(&before, job.id);
        }
        self.waiting_milligpu -= before_milligpu;
        self.waiting_milligpu += milligpu;
        if let Some(line) = line {
            self.lines.entry(line).or_default().insert(job.id);
        }
        self.sort(job, view);
    }

    fn sort(&mut self, job: &Job, view: &View) {
        let stops = job.is_asked_to_save()
            || (job.attempt.as_ref())
                .is_some_and(|own| matches!(own.phase, AttemptPhase::Stopping(_)));
        for (set, belongs) in [
            (&mut self.sized, is_sized(job, view)),
            (&mut self.stopping, stops),
            (
                &mut self.sharing,
                job.attempt.as_ref().is_some_and(|own| own.beside.is_some()),
            ),
        ] {
            match belongs {
                true => set.insert(job.id),
                false => set.remove(&job.id),
            };
        }
    }

    fn remove(&mut self, job: &Job, ran_ms: Option<u64>) {
        let id = job.id;
        self.sized.remove(&id);
        self.stopping.remove(&id);
        self.sharing.remove(&id);
        let Some(entry) = self.entries.remove(&id) else {
            return;
        };
        self.waiting_milligpu -= entry.waiting_milligpu;
        if let Some(line) = &entry.line {
            self.leave(line, id);
        }
        if let Some(turn) = entry.since_ms.and(self.turns.get_mut(&job.spec.queue)) {
            turn.leaves(duration::asked_milligpu(job));
        }
        if let Some(last) = ran_ms.map(span) {
            self.durations.passed(&entry.kind, entry.counted..last);
            self.durations.ended(&entry.kind, last.max(entry.counted));
        }
    }

    fn leave(&mut self, line: &Line, id: JobId) {
        if let Some(jobs) = self.lines.get_mut(line)
            && jobs.remove(&id)
            && jobs.is_empty()
        {
            self.lines.remove(line);
        }
    }

    pub(super) fn sized(&self) -> &BTreeSet<JobId> {
        &self.sized
    }

    pub(super) fn has_only_sized(&self) -> bool {
        self.sized.len() == self.entries.len()
    }

    pub(super) fn stopping(&self) -> &BTreeSet<JobId> {
        &self.stopping
    }

    /// The jobs of each line, and what is known of any job.
    pub(super) fn lines(&mut self) -> (impl Iterator<Item = &BTreeSet<JobId>>, Known<'_>) {
        let known = Known {
            durations: &mut self.durations,
            turns: &mut self.turns,
            entries: &self.entries,
            sized: &self.sized,
            families: &self.families,
        };
        (self.lines.values(), known)
    }
}

/// Answers questions during a round.
pub(super) struct Known<'b> {
    durations: &'b mut Durations,
    turns: &'b mut BTreeMap<String, Turn>,
    entries: &'b BTreeMap<JobId, Entry>,
    pub(super) sized: &'b BTreeSet<JobId>,
    pub(super) families: &'b Families,
}

impl Known<'_> {
    /// What is left of a job, and all the seconds in which it could have run and did not.
    pub(super) fn of(&mut self, job: &Job, now_ms: u64) -> (Left, f64) {
        let worked_ms = duration::worked_ms(job, now_ms);
        let Some(entry) = self.entries.get(&job.id) else {
            return (Left::default(), 0.0);
        };
        let since_ms = entry.since_ms.or(job.first_started_ms).unwrap_or(now_ms);
        let waited_ms = now_ms.saturating_sub(since_ms).saturating_sub(worked_ms) + entry.waited_ms;
        let left = match self.families.left_s(job) {
            Some(left_s) => Left::known(left_s),
            None => self.durations.forecast(&entry.kind).left(span(worked_ms)),
        };
        (left, waited_ms as f64 / 1000.0)
    }

    /// How long jobs like it run.
    pub(super) fn forecast(&mut self, job: &Job) -> Option<&Forecast> {
        Some(self.durations.forecast(&self.entries.get(&job.id)?.kind))
    }

    /// See [`Durations::has_evidence`].
    pub(super) fn has_evidence(&self, worked_ms: u64) -> bool {
        self.durations.has_evidence(worked_ms)
    }

    /// Whose jobs that mostly rests on, and about how many of them.
    pub(super) fn basis(&self, job: &Job) -> Option<(&'static str, u32)> {
        self.durations.basis(&self.entries.get(&job.id)?.kind)
    }

    /// How long jobs of its queue would lately have waited at most in the order of their arrival, in seconds.
    pub(super) fn longest_turn_s(&mut self, job: &Job, now_ms: u64) -> f64 {
        let turn = self.turns.get_mut(&job.spec.queue);
        turn.map_or(0.0, |turn| turn.longest_s(now_ms))
    }
}

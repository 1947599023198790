//! All unfinished jobs, with those that wait in lines of equal ones. A round costs what lines there are, not what jobs there are.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use berth_planner::estimate::Insights;
use berth_planner::policy::{Duty, View};
use berth_planner::{Asked, Job};
use berth_types::{AttemptPhase, JobId, MILLI, Sharing};
use imbl::ordmap::DiffItem;

use super::durations::{Durations, Forecast, ForecastBasis, Kind, Left, span, start_of};
use super::families::Families;
use super::fifo_wait::Turn;
use super::order::MOVES_EVERY_MS;
use super::placement::Knowledge;
use super::rank_cache::RankCache;
use super::runtimes::PredictedEnds;
use super::timers::Timers;
use super::victims::Victims;
use crate::changes::{Change, Changes};
use crate::duration;

/// How often it is counted how far running jobs have come.
const COUNT_EVERY_MS: u64 = 120_000;
/// Beyond so many lines, jobs of a new kind share one line with their user's other such jobs that ask for the same. Otherwise a
/// queue in which every job has another name would be read whole in every round.
const MAX_LINES: usize = 2_048;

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

pub(super) type Lines = BTreeMap<Arc<Line>, BTreeSet<JobId>>;

impl Line {
    pub(super) fn queue(&self) -> &str {
        &self.asked.spec().queue
    }

    fn of_any_kind(&self) -> Self {
        Self {
            kind: Kind::default(),
            ..self.clone()
        }
    }
}

/// Small, since there may be a million.
#[derive(Clone, Debug)]
struct Entry {
    /// The one that it waits in, or did last; or that [of any kind](Line::of_any_kind) like it.
    line: Arc<Line>,
    is_in_line: bool,
    /// The spans before this one have been counted for it.
    counted: u8,
    /// True while it waits for its first start.
    is_new: bool,
    /// Since when it does; afterwards, how long it has.
    wait_ms: u64,
    /// Its median runtime, as predicted before any of it was counted; 0 until then.
    predicted_s: f32,
}

/// Follows the views.
#[derive(Clone, Debug, Default)]
pub(super) struct Backlog {
    changes: Changes,
    pub(super) durations: Durations,
    pub(super) families: Families,
    pub(super) placement: Knowledge,
    entries: BTreeMap<JobId, Entry>,
    lines: Lines,
    rank_cache: RankCache,
    pub(super) duty: Duty,
    pub(super) victims: Victims,
    /// When a round last looked for preemptions that only gain speed.
    pub(super) sped_ms: u64,
    /// On a large cluster: the GPUs of each model that were then being freed in a second.
    pub(super) release_rates: Vec<f64>,
    /// When one last looked for jobs to move.
    moved_ms: u64,
    /// When running jobs may reach their next span.
    spans: Timers,
    ends: PredictedEnds,
    /// Jobs whose end is to be predicted anew.
    stale_ends: BTreeSet<JobId>,
    /// When pending jobs reach their begin time or the end of their back-off. Until then they are in no line.
    begins: Timers,
    /// As of the last count.
    insights: Insights,
    /// What sized jobs hold beyond their least size, and the sum.
    surplus: BTreeMap<JobId, u64>,
    pub(super) surplus_milligpu: u64,
    /// Jobs whose size or GPU model is there to be chosen.
    sized: BTreeSet<JobId>,
    /// Running jobs that save checkpoints.
    saving: BTreeSet<JobId>,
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
        self.placement.observe(view);
        let mut changes = std::mem::take(&mut self.changes);
        changes.observe(view, |change| match change {
            // Arrays and services have no places of their own.
            Change::Is(job) | Change::Reported(job)
                if job.spec.array.is_some() || job.service.is_some() => {}
            // The most frequent change. Timers see to the rest.
            Change::Reported(job) => {
                self.measure(job, view);
                self.victims.on_report(job.id);
            }
            Change::Is(job) => {
                self.measure(job, view);
                self.placement.on_change(job);
                self.update(job, view);
            }
            Change::Completed(job, ran_ms) => self.placement.on_completed(job, view, ran_ms),
            Change::Ended(job, ran_ms) => {
                self.families.ended(job, ran_ms, view);
                self.remove(job, ran_ms.filter(|_| job.replica.is_none()), view.now_ms);
            }
        });
        self.changes = changes;
        while let Some(id) = self.begins.pop(view.now_ms) {
            if let Some(job) = view.state.job(id) {
                self.update(job, view);
            }
        }
        if view.now_ms.abs_diff(self.counted_ms) >= COUNT_EVERY_MS {
            self.counted_ms = view.now_ms;
            let before = std::mem::replace(&mut self.insights, view.insights.clone());
            let mut due = BTreeSet::from_iter(std::iter::from_fn(|| self.spans.pop(view.now_ms)));
            due.extend(before.diff(&view.insights).map(
                |(DiffItem::Add(id, _)
                 | DiffItem::Remove(id, _)
                 | DiffItem::Update { new: (id, _), .. })| *id,
            ));
            let jobs = due.into_iter().filter_map(|id| view.state.job(id));
            jobs.filter(|job| job.attempt.is_some())
                .for_each(|job| self.update(job, view));
            self.turns.retain(|_, turn| !turn.is_idle(view.now_ms));
        }
    }

    fn measure(&mut self, job: &Job, view: &View) {
        if let Some(steps_per_s) = self.families.update(job, view) {
            self.placement.on_step_rate(job, view, steps_per_s);
        }
    }

    /// Begins anew with the next view, and keeps what it has learned.
    pub(super) fn forget_jobs(&mut self) {
        self.families.forget_jobs();
        *self = Self {
            durations: std::mem::take(&mut self.durations),
            families: std::mem::take(&mut self.families),
            placement: std::mem::take(&mut self.placement),
            duty: self.duty,
            ..Self::default()
        };
    }

    fn update(&mut self, job: &Job, view: &View) {
        let worked_ms = duration::worked_ms(job, view.now_ms);
        let (span, before) = (span(worked_ms), self.entries.get(&job.id).cloned());
        let kind = before
            .as_ref()
            .map_or_else(|| Kind::of(job, view), |entry| entry.line.kind);
        if let Some(entry) = &before {
            self.leave(entry, job.id);
        }
        let is_in_line = job.is_pending() && job.not_before_ms <= view.now_ms;
        self.begins.set(
            job.id,
            (job.is_pending() && !is_in_line).then_some(job.not_before_ms),
        );
        let line = match &before {
            Some(entry) if !is_in_line => Arc::clone(&entry.line),
            _ => self.line_up(job, kind, span, is_in_line),
        };
        // What it has run before this leader has met it is not counted: those that ended meanwhile would be missing.
        let (counted, was_new, mut wait_ms) = before.as_ref().map_or((span, false, 0), |entry| {
            (entry.counted, entry.is_new, entry.wait_ms)
        });
        let mut predicted_s = before.as_ref().map_or(0.0, |entry| entry.predicted_s);
        if job.replica.is_none() {
            if counted == 0 && span > 0 {
                predicted_s = self.predict(&kind);
            }
            self.durations.passed(&kind, counted..span);
        }
        let is_new = job.is_pending() && job.first_started_ms.is_none();
        if is_new != was_new {
            let turn = self.turns.entry(job.spec.queue.clone()).or_default();
            if is_new {
                // What it was held for, or came after, is no wait for room.
                let is_met = before.is_some() || job.element.is_some();
                wait_ms = job.not_before_ms.max(job.submitted_ms).max(if is_met {
                    view.now_ms
                } else {
                    0
                });
                turn.arrives(wait_ms, duration::asked_milligpu(job));
            } else {
                wait_ms = job
                    .first_started_ms
                    .map_or(0, |at_ms| at_ms.saturating_sub(wait_ms));
                turn.leaves(duration::asked_milligpu(job));
            }
        }
        self.entries.insert(
            job.id,
            Entry {
                line,
                is_in_line,
                counted: counted.max(span),
                is_new,
                wait_ms,
                predicted_s,
            },
        );
        self.await_span(job, worked_ms, view.now_ms);
        match job.attempt {
            Some(_) => drop(self.stale_ends.insert(job.id)),
            None => self.ends.set(job.id, None),
        }
        self.victims.on_change(job.id, job.attempt.is_some());
        self.sort(job, view);
    }

    /// All running jobs by their predicted ends.
    pub(super) fn predict_ends(&mut self, view: &View) -> imbl::OrdSet<(u64, JobId)> {
        self.stale_ends.extend(self.ends.overrun(view.now_ms));
        while let Some(id) = self.stale_ends.pop_first() {
            let end_ms = view
                .state
                .job(id)
                .and_then(|job| self.lines().1.end_ms(job, view.now_ms));
            self.ends.set(id, end_ms);
        }
        self.ends.by_time.clone()
    }

    fn predict(&mut self, kind: &Kind) -> f32 {
        self.durations.forecast(kind).quantile_s(0, 0.5) as f32
    }

    fn await_span(&mut self, job: &Job, worked_ms: u64, now_ms: u64) {
        let span = span(worked_ms);
        self.spans.set(
            job.id,
            job.attempt.as_ref().map(|_| {
                let left_ms =
                    ((1000.0 * start_of(usize::from(span) + 1)) as u64).saturating_sub(worked_ms);
                // With more GPUs than it asks for, it gets there sooner.
                let speed =
                    duration::held_milligpu(job).div_ceil(duration::asked_milligpu(job).max(1));
                now_ms + left_ms / speed.max(1)
            }),
        );
    }

    /// A job's line, which it may also join.
    fn line_up(&mut self, job: &Job, kind: Kind, span: u8, joins: bool) -> Arc<Line> {
        let line = Arc::new(Line {
            kind,
            span,
            priority: job.spec.priority,
            share_gpus: job.spec.share_gpus,
            serves: job.replica.is_some(),
            asked: Asked::by(job, Some(job.spec.queue.as_str().into())),
        });
        if !joins {
            return line;
        }
        self.waiting_milligpu += job.spec.min_milligpu();
        if self.lines.len() >= MAX_LINES && !self.lines.contains_key(&line) {
            let shared = self.lines.entry(Arc::new(line.of_any_kind()));
            self.rank_cache.invalidate(shared.key());
            shared.or_default().insert(job.id);
            return line;
        }
        self.rank_cache.invalidate(&line);
        let entry = self.lines.entry(line);
        let shared = Arc::clone(entry.key());
        entry.or_default().insert(job.id);
        shared
    }

    fn set_surplus(&mut self, id: JobId, milligpu: u64) {
        let before = if milligpu > 0 {
            self.surplus.insert(id, milligpu)
        } else {
            self.surplus.remove(&id)
        };
        self.surplus_milligpu = self.surplus_milligpu + milligpu - before.unwrap_or(0);
    }

    fn sort(&mut self, job: &Job, view: &View) {
        let stops = job.is_asked_to_save()
            || (job.attempt.as_ref())
                .is_some_and(|own| matches!(own.phase, AttemptPhase::Stopping(_)));
        let is_sized = is_sized(job, view);
        let held = if is_sized {
            duration::held_milligpu(job)
        } else {
            0
        };
        self.set_surplus(job.id, held.saturating_sub(duration::asked_milligpu(job)));
        for (set, belongs) in [
            (&mut self.sized, is_sized),
            (&mut self.stopping, stops),
            (
                &mut self.saving,
                job.attempt.is_some()
                    && (!job.checkpoints.is_empty()
                        || view
                            .insights
                            .get(&job.id)
                            .is_some_and(|insight| insight.saves)),
            ),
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

    fn remove(&mut self, job: &Job, ran_ms: Option<u64>, now_ms: u64) {
        let id = job.id;
        self.sized.remove(&id);
        self.stopping.remove(&id);
        self.saving.remove(&id);
        self.sharing.remove(&id);
        self.spans.set(id, None);
        self.ends.set(id, None);
        self.stale_ends.remove(&id);
        self.begins.set(id, None);
        self.set_surplus(id, 0);
        self.victims.on_change(id, false);
        let Some(entry) = self.entries.remove(&id) else {
            return;
        };
        self.leave(&entry, id);
        if entry.is_new
            && let Some(turn) = self.turns.get_mut(&job.spec.queue)
        {
            turn.leaves(duration::asked_milligpu(job));
        }
        if let Some(ran_ms) = ran_ms {
            let predicted_s = if entry.counted == 0 {
                self.predict(&entry.line.kind)
            } else {
                entry.predicted_s
            };
            if predicted_s > 0.0 {
                self.durations.judge(predicted_s.into(), ran_ms, now_ms);
            }
            let last = span(ran_ms);
            self.durations.passed(&entry.line.kind, entry.counted..last);
            self.durations
                .ended(&entry.line.kind, last.max(entry.counted));
        }
    }

    fn leave(&mut self, entry: &Entry, id: JobId) {
        if !entry.is_in_line {
            return;
        }
        let line = &entry.line;
        self.waiting_milligpu -= line.asked.spec().min_milligpu();
        if !self.leave_line(line, id) {
            self.leave_line(&line.of_any_kind(), id);
        }
    }

    /// False if the job is not in it.
    fn leave_line(&mut self, line: &Line, id: JobId) -> bool {
        let Some(jobs) = self.lines.get_mut(line) else {
            return false;
        };
        self.rank_cache.invalidate(line);
        let was_in = jobs.remove(&id);
        if jobs.is_empty() {
            self.lines.remove(line);
        }
        was_in
    }

    pub(super) fn sized(&self) -> &BTreeSet<JobId> {
        &self.sized
    }

    /// False if each running job keeps its GPUs, unless a higher priority needs them. Quotas may wait for a minimum runtime.
    pub(super) fn has_movable_jobs(&self, view: &View) -> bool {
        let mut terms = view.state.queues.values().flat_map(|queue| &queue.terms);
        !self.saving.is_empty() || !self.sized.is_empty() || terms.any(|terms| terms.min_run_ms > 0)
    }

    /// True if the second part of a round decides about all jobs.
    pub(super) fn has_only_sized(&self) -> bool {
        self.duty == Duty::All && self.sized.len() == self.entries.len()
    }

    /// True if sizes are left to reviews, so that the first part of a round starts all kinds of jobs.
    pub(super) fn only_starts(&self) -> bool {
        matches!(self.duty, Duty::Starts(_))
    }

    /// Whether this round looks for jobs to move, and if it is too early, when to come back. Large clusters leave that to reviews.
    /// Where nodes come and go with the demand, an idle one is meant to go.
    pub(super) fn look_for_moves(&mut self, view: &View, may_move: bool) -> (bool, Option<u64>) {
        if !may_move || self.only_starts() || !view.pools.is_empty() || view.state.active.is_empty()
        {
            return (false, None);
        }
        if view.now_ms.abs_diff(self.moved_ms) < MOVES_EVERY_MS {
            return (false, Some(self.moved_ms + MOVES_EVERY_MS));
        }
        self.moved_ms = view.now_ms;
        (true, None)
    }

    pub(super) fn stopping(&self) -> &BTreeSet<JobId> {
        &self.stopping
    }

    /// The jobs of each line, and what is known of any job.
    pub(super) fn lines(&mut self) -> (&Lines, Known<'_>, &mut RankCache) {
        let known = Known {
            durations: &mut self.durations,
            turns: &mut self.turns,
            entries: &self.entries,
            sized: &self.sized,
            families: &self.families,
        };
        (&self.lines, known, &mut self.rank_cache)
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
        let (since_ms, before_ms) = match entry.is_new {
            true => (entry.wait_ms, 0),
            false => (job.first_started_ms.unwrap_or(now_ms), entry.wait_ms),
        };
        let waited_ms = now_ms.saturating_sub(since_ms).saturating_sub(worked_ms) + before_ms;
        let left = match self.families.left_s(job) {
            Some(left_s) => Left::known(left_s),
            None => self
                .durations
                .forecast(&entry.line.kind)
                .left(span(worked_ms)),
        };
        (left, waited_ms as f64 / 1000.0)
    }

    pub(super) fn kind(&self, job: JobId) -> Option<&Kind> {
        Some(&self.entries.get(&job)?.line.kind)
    }

    /// How long jobs like it run.
    pub(super) fn forecast(&mut self, job: &Job) -> Option<&Forecast> {
        Some(
            self.durations
                .forecast(&self.entries.get(&job.id)?.line.kind),
        )
    }

    /// The same, unless it is only the built-in prior.
    pub(super) fn evidence(
        &mut self,
        job: &Job,
        worked_ms: u64,
        evidence: ForecastBasis,
    ) -> Option<&Forecast> {
        self.forecast(job)
            .filter(|forecast| forecast.has_evidence(worked_ms, evidence))
    }

    /// Whose jobs that mostly rests on, and about how many of them.
    pub(super) fn basis(&self, job: &Job) -> Option<(&'static str, u32)> {
        self.durations.basis(&self.entries.get(&job.id)?.line.kind)
    }

    /// How long jobs of its queue would lately have waited at most in the order of their arrival, in seconds.
    pub(super) fn longest_turn_s(&mut self, job: &Job, now_ms: u64) -> f64 {
        let turn = self.turns.get_mut(&job.spec.queue);
        turn.map_or(0.0, |turn| turn.longest_s(now_ms))
    }
}

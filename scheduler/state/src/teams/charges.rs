//! Charges jobs to their teams and QOS, and maintains the totals.
//!
//! A charge is recomputed whenever its job's record or a node's spec changes, and the totals move by the difference.
//! Charges are stored, so a job gives back exactly what it took, even if its node has other GPUs by then.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use berth_types::cluster_version::RELEASE_0_5;
use berth_types::{
    CalendarPeriod, JobId, JobState, TaskPhase, TaskPlacement, TeamId, TrackedResource,
};
use serde::{Deserialize, Serialize};

use super::{LimitScope, ResourceTotals, TeamAccounting};
use crate::records::decayed_usage;
use crate::{EntryChanges, Job, State};

/// The resources that one job is charged with.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobCharge {
    pub team: TeamId,
    pub user: String,
    /// The job's scopes that have limits, other than teams.
    pub(crate) scopes: Vec<LimitScope>,
    /// The amount that counts against limits: the job's tasks and its nomination.
    #[serde(rename = "held")]
    pub allocated: ResourceTotals,
    /// The amount that counts against quotas. It excludes borrowed GPUs, stopping tasks and jobs of a preemptible
    /// class.
    pub firm: ResourceTotals,
    /// The amount that counts against budgets: the job's tasks.
    pub running: ResourceTotals,
    #[serde(rename = "lent_milligpu")]
    borrowed_milligpu: u64,
    /// True if the job is stopping, or is saving a checkpoint before an eviction.
    is_leaving: bool,
    /// Time before this is in [`TeamAccounting::periods`].
    pub(crate) since_ms: u64,
    /// The GPUs of `running` by the model that their node reports, for usage reports.
    #[serde(default)]
    pub(crate) milligpu_by_model: BTreeMap<String, u64>,
}

/// The sum of a team's charges, and its past usage. GPU time is in thousandths of GPUs times milliseconds.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TeamRecord {
    /// See [`JobCharge::allocated`].
    #[serde(rename = "held")]
    pub allocated: ResourceTotals,
    /// See [`JobCharge::firm`].
    pub firm: ResourceTotals,
    /// See [`JobCharge::running`].
    pub running: ResourceTotals,
    /// The borrowed part of `running`.
    #[serde(rename = "lent_milligpu")]
    pub borrowed_milligpu: u64,
    /// The part of `running` that is being stopped.
    pub leaving: ResourceTotals,
    /// GPU time that decays like a queue's usage.
    #[serde(rename = "had")]
    usage: u64,
    #[serde(rename = "had_by_model")]
    usage_by_model: BTreeMap<String, u64>,
    /// GPU time in the budget's period.
    spent: u64,
    /// All GPU times are as of this time.
    until_ms: u64,
    /// GPU time in the current period of each [`CalendarPeriod`], in case a budget is set later. It cannot be summed
    /// from the descendants then, since they may have been moved or deleted.
    #[serde(default)]
    by_period: [u64; CalendarPeriod::ALL.len()],
}

static EMPTY_RECORD: TeamRecord = TeamRecord {
    allocated: ResourceTotals::NONE,
    firm: ResourceTotals::NONE,
    running: ResourceTotals::NONE,
    borrowed_milligpu: 0,
    leaving: ResourceTotals::NONE,
    usage: 0,
    usage_by_model: BTreeMap::new(),
    spent: 0,
    until_ms: 0,
    by_period: [0; CalendarPeriod::ALL.len()],
};

impl TeamRecord {
    /// Returns the decayed usage for fair share, in the unit of [`Queue::usage`](crate::Queue::usage).
    pub fn usage_at(&self, model: Option<&str>, now_ms: u64) -> u64 {
        let (usage, rate) = match model {
            None => (
                self.usage,
                self.running.milligpu.saturating_sub(self.borrowed_milligpu),
            ),
            Some(model) => (
                self.usage_by_model.get(model).copied().unwrap_or(0),
                self.running.get(TrackedResource::Model(model)),
            ),
        };
        decayed_usage(usage, rate, self.until_ms, now_ms)
    }

    /// Returns the GPU time spent in the current budget period.
    pub fn spent_at(&self, period: CalendarPeriod, now_ms: u64) -> u64 {
        self.period_total(self.spent, period, now_ms)
    }

    /// Starts counting for a new budget. The team's current descendants have used `subtree_spent` in this period.
    pub(crate) fn begin_budget(&mut self, period: CalendarPeriod, subtree_spent: u64) {
        self.spent = subtree_spent.max(self.by_period[period as usize]);
    }

    /// Brings the GPU time of a period up to now.
    fn period_total(&self, gpu_time: u64, period: CalendarPeriod, now_ms: u64) -> u64 {
        let start_ms = period.containing(now_ms).start;
        // The count starts again with each new period.
        let settled = if self.until_ms >= start_ms {
            gpu_time
        } else {
            0
        };
        let open_ms = now_ms.saturating_sub(self.until_ms.max(start_ms));
        settled.saturating_add(self.running.milligpu.saturating_mul(open_ms))
    }

    /// Brings all GPU times up to now. This must precede any change of `running`.
    fn settle(&mut self, period: Option<CalendarPeriod>, now_ms: u64) {
        if now_ms == self.until_ms {
            return;
        }
        let models = self.usage_by_model.keys().chain(self.running.models.keys());
        let usage = models.map(|model| (model.clone(), self.usage_at(Some(model), now_ms)));
        self.usage_by_model = usage.filter(|(_, usage)| *usage > 0).collect();
        self.usage = self.usage_at(None, now_ms);
        self.spent = period.map_or(0, |period| self.spent_at(period, now_ms));
        self.by_period = CalendarPeriod::ALL
            .map(|(_, period)| self.period_total(self.by_period[period as usize], period, now_ms));
        self.until_ms = now_ms;
    }
}

impl TeamAccounting {
    /// Returns a team's totals, including its descendants.
    pub fn record(&self, team: TeamId) -> &TeamRecord {
        self.records.get(&team).map_or(&EMPTY_RECORD, AsRef::as_ref)
    }

    /// Returns the total allocation of a scope's jobs.
    pub fn allocated(&self, scope: &LimitScope) -> &ResourceTotals {
        match scope {
            LimitScope::Team(team) => &self.record(*team).allocated,
            other => self
                .sums
                .get(other)
                .map_or(&EMPTY_RECORD.allocated, AsRef::as_ref),
        }
    }

    /// Marks a job's charge as out of date.
    pub(crate) fn mark_dirty(&mut self, job: JobId) {
        if self.is_active() {
            self.dirty.insert(job);
        }
    }

    pub(crate) fn on_submitted(&mut self, job: JobId) {
        if self.tree.counts_submitted {
            self.dirty.insert(job);
        }
    }

    /// Returns a team's record for modification, with its GPU times brought up to now.
    pub(crate) fn settled_record(&mut self, team: TeamId, now_ms: u64) -> &mut TeamRecord {
        let period = self
            .tree
            .get(team)
            .and_then(|team| Some(team.budget?.period));
        let record = Arc::make_mut(self.records.entry(team).or_default());
        record.settle(period, now_ms);
        record
    }

    /// Adds a charge to the totals of its teams and scopes, or subtracts it.
    pub(crate) fn apply_charge(&mut self, charge: &JobCharge, is_added: bool, now_ms: u64) {
        for team in Arc::clone(&self.tree).charged_teams(charge.team) {
            let record = self.settled_record(team, now_ms);
            record.allocated.adjust(&charge.allocated, is_added);
            record.firm.adjust(&charge.firm, is_added);
            record.running.adjust(&charge.running, is_added);
            if charge.is_leaving {
                record.leaving.adjust(&charge.running, is_added);
            }
            let borrowed = &mut record.borrowed_milligpu;
            if is_added {
                *borrowed += charge.borrowed_milligpu;
            } else {
                *borrowed = borrowed.saturating_sub(charge.borrowed_milligpu);
            }
        }
        for scope in &charge.scopes {
            let sum = Arc::make_mut(self.sums.entry(scope.clone()).or_default());
            sum.adjust(&charge.allocated, is_added);
            if *sum == ResourceTotals::NONE {
                self.sums.remove(scope);
            }
        }
    }

    /// Removes a job's charge from the totals, and records the time that it covered in the usage history.
    fn discharge(&mut self, job: JobId, now_ms: u64) {
        if let Some(charge) = self.charges.remove(&job) {
            self.apply_charge(&charge, false, now_ms);
            let owner = (self.tree.name(charge.team), charge.user.as_str());
            let rates = [charge.running.milligpu, charge.running.millicpu];
            let span = charge.since_ms..now_ms;
            self.periods
                .record(owner, rates, &charge.milligpu_by_model, span);
        }
    }

    /// Settles all usage up to now, before the tree or the time changes. The next [`State::update_charges`] charges the
    /// jobs again.
    pub(crate) fn discharge_all(&mut self, now_ms: u64) {
        self.discharge_except(&BTreeSet::new(), now_ms);
    }

    /// Like `discharge_all`, but leaves the jobs of these teams charged.
    pub(crate) fn discharge_except(&mut self, teams: &BTreeSet<TeamId>, now_ms: u64) {
        let others = self
            .charges
            .iter()
            .filter(|(_, charge)| !teams.contains(&charge.team));
        for job in Vec::from_iter(others.map(|(job, _)| *job)) {
            self.discharge(job, now_ms);
            self.dirty.insert(job);
        }
    }
}

fn is_leaving(job: &Job) -> bool {
    job.is_checkpoint_requested() || job.state() == JobState::Stopping
}

impl State {
    /// Computes what a job should be charged now; `None` if it counts against nothing.
    pub(crate) fn charge_of(&self, job: &Job) -> Option<JobCharge> {
        let spec = &*job.spec;
        let nomination = self.nominations.get(&job.id);
        let is_placed = job.attempt.is_some() || nomination.is_some();
        let submitted = if job.kind().counts_as_submission() && self.limits_submissions(spec) {
            // An array counts for the elements that are not jobs yet. The others have their own charges.
            job.array
                .as_ref()
                .map_or(1, |array| u64::from(array.uncreated))
        } else {
            0
        };
        if !self.teams.is_active() || (!is_placed && submitted == 0) {
            return None;
        }

        let tasks = job.attempt.iter().flat_map(|attempt| &attempt.tasks);
        let copies = self.speculations_of(job.id).map(|(_, copy)| &copy.task);
        let live: Vec<_> = tasks
            .chain(copies)
            .filter(|task| !matches!(task.phase, TaskPhase::Ended { .. }))
            .map(|task| &task.placement)
            .collect();
        let nominated = nomination.map_or(&[][..], |nomination| &nomination.placements);
        // Sums the first `live_tasks` tasks and the job's nomination.
        let with_nominated = |live_tasks: usize| {
            let placements = live.iter().copied().take(live_tasks).chain(nominated);
            ResourceTotals::placed(self, spec, placements)
        };

        let deadline_ms = job
            .deadline_ms()
            .or_else(|| super::limits::deadline_ms(spec, nomination?.since_ms));
        let mut allocated = with_nominated(live.len()).with_deadline(deadline_ms);
        allocated.jobs = if is_placed { 1 } else { 0 };
        allocated.submitted = submitted;

        let borrowed_milligpu = job.borrowed_milligpu();
        let is_leaving = is_leaving(job);
        let firm = if !self.teams.tree.has_quotas || self.is_preemptible(spec) == Some(true) {
            ResourceTotals::NONE
        } else if is_leaving {
            with_nominated(0)
        } else if borrowed_milligpu > 0 {
            with_nominated(spec.min_workers() as usize)
        } else {
            with_nominated(live.len())
        };
        Some(JobCharge {
            team: spec.team(),
            user: spec.user.clone(),
            scopes: self.non_team_scopes(spec).map(|(scope, _)| scope).collect(),
            allocated,
            firm,
            running: ResourceTotals::placed(self, spec, live.iter().copied()),
            borrowed_milligpu,
            is_leaving,
            since_ms: self.time_ms,
            milligpu_by_model: self.milligpu_by_model(&live),
        })
    }

    fn milligpu_by_model(&self, placements: &[&TaskPlacement]) -> BTreeMap<String, u64> {
        let mut sums = BTreeMap::new();
        if self.cluster_version < RELEASE_0_5 {
            return sums;
        }
        for placement in placements {
            let node = self.nodes.get(&placement.node);
            for share in &placement.gpus {
                if let Some(gpu) = node.and_then(|node| node.spec.gpus.get(usize::from(share.gpu)))
                {
                    *sums.entry(gpu.model.clone()).or_default() += u64::from(share.milligpu);
                }
            }
        }
        sums
    }

    /// Recomputes the charges of all [dirty](TeamAccounting::mark_dirty) jobs.
    pub(crate) fn update_charges(&mut self) {
        while let Some(id) = self.teams.dirty.pop_first() {
            let mut new = self.job(id).and_then(|job| self.charge_of(job));
            if let (Some(new), Some(old)) = (&mut new, self.teams.charges.get(&id)) {
                // A charge that differs only in its start time is kept.
                new.since_ms = old.since_ms;
                if *new == **old {
                    continue;
                }
                new.since_ms = self.time_ms;
            }
            self.teams.discharge(id, self.time_ms);
            if let Some(charge) = new {
                self.teams.apply_charge(&charge, true, self.time_ms);
                self.teams.charges.insert(id, Arc::new(charge));
            }
        }
    }

    /// Recomputes the charges of the jobs that a log entry has changed.
    pub(crate) fn charge_changes(&mut self, changes: &EntryChanges) {
        if self.teams.is_active() {
            for change in &changes.jobs {
                let is_dirty = match self.teams.charges.get(&change.id) {
                    // The summaries do not show a checkpoint request, so `is_leaving` is compared as well.
                    Some(charge) => {
                        change.before != change.after
                            || self
                                .job(change.id)
                                .is_none_or(|job| is_leaving(job) != charge.is_leaving)
                    }
                    None => self.teams.tree.counts_submitted,
                };
                if is_dirty {
                    self.teams.dirty.insert(change.id);
                }
            }
        }
        self.update_charges();
    }
}

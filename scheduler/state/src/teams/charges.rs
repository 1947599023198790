//! What each job is charged with, and the sums of that.
//!
//! A charge is worked out anew from a job's record whenever that has changed, and the sums move by the difference. Charges are stored,
//! so a job gives back exactly what it took, even if its node has other GPUs by then.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use berth_types::job_rules::RELEASE_0_5;
use berth_types::{JobId, JobState, Period, Resource, TaskPhase, TaskPlacement, TeamId};
use serde::{Deserialize, Serialize};

use super::{Allocated, Scope, Teams};
use crate::records::decayed;
use crate::{Changes, Job, State};

/// Of one job.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Charge {
    /// Whose it is.
    pub team: TeamId,
    /// Its user.
    pub user: String,
    /// Those with limits, other than teams.
    pub(crate) scopes: Vec<Scope>,
    /// What counts against limits: its tasks, and what is reserved for it.
    pub held: Allocated,
    /// What counts against quotas: no loans, nothing that is being stopped, and nothing of a preemptible class.
    pub firm: Allocated,
    /// What counts against budgets: its tasks.
    pub running: Allocated,
    lent_milligpu: u64,
    is_leaving: bool,
    /// Time before this is in [`Teams::periods`].
    pub(crate) since_ms: u64,
    /// The GPUs of `running` by the model that their node reports, for usage reports.
    #[serde(default)]
    pub(crate) milligpu_by_model: BTreeMap<String, u64>,
}

/// The sum of a team's charges, and what it has had. GPU time is in thousandths of GPUs times milliseconds.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TeamRecord {
    /// See [`Charge::held`].
    pub held: Allocated,
    /// See [`Charge::firm`].
    pub firm: Allocated,
    /// See [`Charge::running`].
    pub running: Allocated,
    /// The part of that which is on loan.
    pub lent_milligpu: u64,
    /// What of `running` is being stopped.
    pub leaving: Allocated,
    /// GPU time that decays as a queue's does: in all, and by model.
    had: u64,
    had_by_model: BTreeMap<String, u64>,
    /// GPU time in the budget's period.
    spent: u64,
    /// All GPU times are as of this time.
    until_ms: u64,
    /// GPU time in the current period of each length, for a later budget. Teams below it may have moved or gone by then.
    #[serde(default)]
    by_period: [u64; Period::ALL.len()],
}

static UNUSED: TeamRecord = TeamRecord {
    held: Allocated::NONE,
    firm: Allocated::NONE,
    running: Allocated::NONE,
    lent_milligpu: 0,
    leaving: Allocated::NONE,
    had: 0,
    had_by_model: BTreeMap::new(),
    spent: 0,
    until_ms: 0,
    by_period: [0; Period::ALL.len()],
};

impl TeamRecord {
    /// Its past usage for fair share, in the unit of [`Queue::had`](crate::Queue::had).
    pub fn had_by(&self, model: Option<&str>, now_ms: u64) -> u64 {
        let (had, rate) = match model {
            None => (
                self.had,
                self.running.milligpu.saturating_sub(self.lent_milligpu),
            ),
            Some(model) => (
                self.had_by_model.get(model).copied().unwrap_or(0),
                self.running.get(Resource::Model(model)),
            ),
        };
        decayed(had, rate, self.until_ms, now_ms)
    }

    /// Its GPU time in the current period of its budget.
    pub fn spent_by(&self, period: Period, now_ms: u64) -> u64 {
        self.carried(self.spent, period, now_ms)
    }

    /// Begins the count of a new budget. The teams that are below it now have used `of_tree` in this period.
    pub(crate) fn begin_budget(&mut self, period: Period, of_tree: u64) {
        self.spent = of_tree.max(self.by_period[period as usize]);
    }

    /// Brings the GPU time of a period up to now.
    fn carried(&self, gpu_time: u64, period: Period, now_ms: u64) -> u64 {
        let start_ms = period.around(now_ms).start;
        let settled = if self.until_ms >= start_ms {
            gpu_time
        } else {
            0
        };
        let open_ms = now_ms.saturating_sub(self.until_ms.max(start_ms));
        settled.saturating_add(self.running.milligpu.saturating_mul(open_ms))
    }

    fn settle(&mut self, period: Option<Period>, now_ms: u64) {
        if now_ms == self.until_ms {
            return;
        }
        let models = self.had_by_model.keys().chain(self.running.models.keys());
        let had = models.map(|model| (model.clone(), self.had_by(Some(model), now_ms)));
        self.had_by_model = had.filter(|(_, had)| *had > 0).collect();
        self.had = self.had_by(None, now_ms);
        self.spent = period.map_or(0, |period| self.spent_by(period, now_ms));
        self.by_period = Period::ALL
            .map(|(_, period)| self.carried(self.by_period[period as usize], period, now_ms));
        self.until_ms = now_ms;
    }
}

impl Teams {
    /// That of a team, with the teams below it.
    pub fn record(&self, team: TeamId) -> &TeamRecord {
        self.records.get(&team).map_or(&UNUSED, AsRef::as_ref)
    }

    /// What the jobs of a scope hold.
    pub fn held(&self, scope: &Scope) -> &Allocated {
        match scope {
            Scope::Team(team) => &self.record(*team).held,
            other => self.sums.get(other).map_or(&UNUSED.held, AsRef::as_ref),
        }
    }

    /// A job holds something else now.
    pub(crate) fn touch(&mut self, job: JobId) {
        if self.is_active() {
            self.due.insert(job);
        }
    }

    /// A job was submitted.
    pub(crate) fn on_submitted(&mut self, job: JobId) {
        if self.tree.counts_submitted {
            self.due.insert(job);
        }
    }

    pub(crate) fn settled_record(&mut self, team: TeamId, now_ms: u64) -> &mut TeamRecord {
        let period = self
            .tree
            .get(team)
            .and_then(|team| Some(team.budget?.period));
        let record = Arc::make_mut(self.records.entry(team).or_default());
        record.settle(period, now_ms);
        record
    }

    pub(crate) fn count(&mut self, charge: &Charge, is_added: bool, now_ms: u64) {
        for team in Arc::clone(&self.tree).counted_in(charge.team) {
            let record = self.settled_record(team, now_ms);
            record.held.change(&charge.held, is_added);
            record.firm.change(&charge.firm, is_added);
            record.running.change(&charge.running, is_added);
            if charge.is_leaving {
                record.leaving.change(&charge.running, is_added);
            }
            record.lent_milligpu = match is_added {
                true => record.lent_milligpu + charge.lent_milligpu,
                false => record.lent_milligpu.saturating_sub(charge.lent_milligpu),
            };
        }
        for scope in &charge.scopes {
            let sum = Arc::make_mut(self.sums.entry(scope.clone()).or_default());
            sum.change(&charge.held, is_added);
            if *sum == Allocated::NONE {
                self.sums.remove(scope);
            }
        }
    }

    fn discharge(&mut self, job: JobId, now_ms: u64) {
        if let Some(charge) = self.charges.remove(&job) {
            self.count(&charge, false, now_ms);
            let whose = (self.tree.name(charge.team), charge.user.as_str());
            let rates = [charge.running.milligpu, charge.running.millicpu];
            self.periods.book(
                whose,
                rates,
                &charge.milligpu_by_model,
                charge.since_ms..now_ms,
            );
        }
    }

    /// Books all usage up to now, before the tree or the time changes. The next [`State::update_charges`] charges the jobs anew.
    pub(crate) fn discharge_all(&mut self, now_ms: u64) {
        self.discharge_except(&BTreeSet::new(), now_ms);
    }

    /// The same, but for the jobs of these teams.
    pub(crate) fn discharge_except(&mut self, teams: &BTreeSet<TeamId>, now_ms: u64) {
        let others = self
            .charges
            .iter()
            .filter(|(_, charge)| !teams.contains(&charge.team));
        for job in Vec::from_iter(others.map(|(job, _)| *job)) {
            self.discharge(job, now_ms);
            self.due.insert(job);
        }
    }
}

fn is_leaving(job: &Job) -> bool {
    job.is_asked_to_save() || job.state() == JobState::Stopping
}

impl State {
    pub(crate) fn charge_of(&self, job: &Job) -> Option<Charge> {
        let (spec, reservation) = (&*job.spec, self.reservations.get(&job.id));
        let is_placed = job.attempt.is_some() || reservation.is_some();
        let submitted = match &job.array {
            _ if job.replica.is_some() || !self.limits_submissions(spec) => 0,
            Some(array) => array.left.into(),
            None => 1,
        };
        if !self.teams.is_active() || !is_placed && submitted == 0 {
            return None;
        }
        let tasks = job.attempt.iter().flat_map(|attempt| &attempt.tasks);
        let copies = self.speculations_of(job.id).map(|(_, copy)| &copy.task);
        let live = tasks
            .chain(copies)
            .filter(|task| !matches!(task.phase, TaskPhase::Ended { .. }));
        let live = Vec::from_iter(live.map(|task| &task.placement));
        let reserved = || reservation.iter().flat_map(|kept| &kept.placements);
        let running = Allocated::placed(self, spec, live.iter().copied());
        let milligpu_by_model = self.milligpu_by_model(&live);
        let deadline_ms =
            (job.deadline_ms()).or_else(|| super::limits::deadline_ms(spec, reservation?.since_ms));
        let mut held = Allocated::placed(self, spec, live.iter().copied().chain(reserved()))
            .until(deadline_ms);
        (held.jobs, held.submitted) = (is_placed.into(), submitted);
        let (lent_milligpu, is_leaving) = (job.lent_milligpu(), is_leaving(job));
        let staying = match lent_milligpu {
            _ if is_leaving => 0,
            0 => live.len(),
            _ => spec.min_workers() as usize,
        };
        let firm = match self.teams.tree.has_quotas && self.is_preemptible(spec) != Some(true) {
            true => Allocated::placed(self, spec, live.into_iter().take(staying).chain(reserved())),
            false => Allocated::NONE,
        };
        Some(Charge {
            team: spec.team(),
            user: spec.user.clone(),
            scopes: self.narrow_scopes(spec).map(|(scope, _)| scope).collect(),
            held,
            firm,
            running,
            lent_milligpu,
            is_leaving,
            since_ms: self.time_ms,
            milligpu_by_model,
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

    /// Brings the charges of all [touched](Teams::touch) jobs up to date.
    pub(crate) fn update_charges(&mut self) {
        while let Some(id) = self.teams.due.pop_first() {
            let mut new = self.job(id).and_then(|job| self.charge_of(job));
            if let Some((new, old)) = new.as_mut().zip(self.teams.charges.get(&id)) {
                new.since_ms = old.since_ms;
                if *new == **old {
                    continue;
                }
                new.since_ms = self.time_ms;
            }
            self.teams.discharge(id, self.time_ms);
            if let Some(charge) = new {
                self.teams.count(&charge, true, self.time_ms);
                self.teams.charges.insert(id, Arc::new(charge));
            }
        }
    }

    /// The same at the end of an entry, for all that it has changed.
    pub(crate) fn charge_changes(&mut self, changes: &Changes) {
        for change in changes.jobs.iter().filter(|_| self.teams.tree.is_active) {
            let is_due = match self.teams.charges.get(&change.id) {
                Some(charge) => {
                    change.before != change.after
                        || self
                            .job(change.id)
                            .is_none_or(|job| is_leaving(job) != charge.is_leaving)
                }
                None => self.teams.tree.counts_submitted,
            };
            self.teams.due.extend(is_due.then_some(change.id));
        }
        self.update_charges();
    }
}

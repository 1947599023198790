//! Preemption for a higher class, and for a team's quota. Loans go first, then preemptible jobs, then borrowers.
//!
//! A job takes its quota back from another team if, below the level where both meet in the tree, some quota covers the job and the
//! other team is beyond its quota at every level. So what a team leaves unused is safe with its siblings.

use berth_state::Job;
use berth_state::teams::{Allocated, Excess, Scope};
use berth_types::Resource;

use super::{borrows, branch, change_firm};
use crate::capacity::shape::ShapeId;
use crate::evict::cost::lost_gpu_ms;
use crate::evict::reclaim::{MAX_BORROWERS, Part, add_whole, lacking, loan_reason};
use crate::evict::{held, is_evictable};
use crate::guarantees::preemption::{is_protected, may_preempt};
use crate::place::Placed;
use crate::policy::ByPriority;
use crate::round::Round;

impl<'a> Round<'a> {
    /// True if the quota of a job's team, or of one above it, covers the job.
    pub(crate) fn is_owed_by_team(&mut self, job: &Job, shape: ShapeId) -> bool {
        let state = &self.view.state;
        if !state.teams.tree.has_quotas || state.is_preemptible(&job.spec) == Some(true) {
            return false;
        }
        let (usable, needs) = (
            self.usable_models(shape).all,
            lacking(job, self.shapes.get(shape).least_milligpu()),
        );
        self.queues.teams.as_ref().is_some_and(|teams| {
            (state.teams.tree.lineage(job.spec.team()))
                .any(|team| teams.covers(team, needs, |model| usable.contains(&model)))
        })
    }

    /// True if some running job may be of a preemptible class below this one's.
    fn outclasses_some(&self, job: &Job) -> bool {
        let state = &self.view.state;
        (state.teams.tree.lowest_preemptible)
            .is_some_and(|lowest| state.class_of(&job.spec) > lowest)
            && !self.index.preemptible(state).is_empty()
    }

    /// True if others may have to make room for a job's class or team, as far as is known.
    pub(crate) fn may_reclaim_for_team(&mut self, job: &'a Job, shape: ShapeId) -> bool {
        if self.queues.teams.is_none() || job.spec.start_now || !may_preempt(job) {
            return false;
        }
        let has_borrowers = (self.team_memo.borrowers.as_ref()).is_none_or(|jobs| !jobs.is_empty());
        let is_owed = has_borrowers && self.is_owed_by_team(job, shape);
        let has_failed = |team| {
            (self.team_memo.without_victims).contains(&(
                shape,
                &job.spec.queue,
                job.spec.qos(),
                team,
            ))
        };
        (is_owed || self.outclasses_some(job) && !has_failed(None))
            && !has_failed(Some(job.spec.team()))
    }

    /// Starts a job that does not fit in the place of others. False if that cannot be, or is not due to it.
    pub(crate) fn reclaim_for_team(&mut self, job: &'a Job, shape: ShapeId) -> bool {
        if !self.may_reclaim_for_team(job, shape) {
            return false;
        }
        let mut parts = self.loans();
        let (loans, classes) = (
            parts.len(),
            Vec::from_iter(self.shapes.get(shape).classes()),
        );
        let victims = self.team_victims(job, shape, |round, victim| {
            let sits_on = round.capacity.classes_of(&held(victim));
            sits_on
                .iter()
                .any(|class| classes.binary_search(class).is_ok())
        });
        add_whole(&mut parts, victims);
        let started = parts.len() > loans
            && self
                .room_among(job, shape, &parts)
                .is_some_and(|(gone, placed)| {
                    self.displace(job, Some(&placed), (&parts, loans), &gone)
                });
        if !started {
            let is_particular =
                self.is_owed_by_team(job, shape) || !self.holds_against(job).is_empty();
            let team = is_particular.then_some(job.spec.team());
            (self.team_memo.without_victims).insert((shape, &job.spec.queue, job.spec.qos(), team));
        }
        started
    }

    /// Starts a job that waits for a limit in the place of others under that limit. Only loans go for the limit of a user or a QOS.
    pub(super) fn reclaim_within_team_limit(
        &mut self,
        job: &'a Job,
        shape: ShapeId,
        scope: &Scope,
        resource: Resource<'_>,
    ) -> bool {
        let (state, spec) = (&self.view.state, &*job.spec);
        let team = if let Scope::Team(team) = scope {
            *team
        } else {
            spec.team()
        };
        // What is being vacated may be enough, and nobody is to be stopped in vain.
        let is_vacating = state.teams.record(team).leaving.get(resource) > 0
            || (self.queues.teams.as_ref()).is_some_and(|teams| teams.staying.contains_key(&team));
        let preempts = matches!(scope, Scope::Team(_)) && may_preempt(job) && !spec.start_now;
        if is_vacating
            || !preempts && state.resizable.is_empty()
            || !(self.team_memo.stuck).insert((
                shape,
                &spec.queue,
                spec.qos(),
                spec.team(),
                scope.clone(),
            ))
        {
            return false;
        }
        let is_in_scope = |other: &Job| state.scopes(&other.spec).any(|(own, _)| own == *scope);
        let mut parts = self.loans();
        let loans = parts.len();
        if preempts {
            let mut victims = self.team_victims(job, shape, |_, victim| is_in_scope(victim));
            if self.by_priority != ByPriority::Never {
                let outranked = self.outranked_by(job).into_iter();
                victims
                    .extend(outranked.filter(|victim| !state.yields_to_class(&victim.spec, spec)));
            }
            add_whole(&mut parts, victims);
        }
        let mut wanted = self.least_of(job, shape);
        if let Resource::Model(model) = resource {
            wanted.models.insert(model.to_owned(), wanted.milligpu);
        }
        let Some(gone) = self.freeing_limits(job, &wanted, (&parts, loans), Vec::new()) else {
            return false;
        };
        self.promise_deferred();
        self.hold_ahead_of(job);
        self.displace(job, None, (&parts, loans), &gone)
            || (self.room_among(job, shape, &parts))
                .and_then(|(in_the_way, _)| {
                    self.freeing_limits(job, &wanted, (&parts, loans), in_the_way)
                })
                .is_some_and(|gone| self.displace(job, None, (&parts, loans), &gone))
    }

    /// Adds to `gone` as many of the first parts as a job needs to be within all limits. The first `loans` parts end no job.
    fn freeing_limits(
        &self,
        job: &Job,
        wanted: &Allocated,
        (parts, loans): (&[Part<'a>], usize),
        mut gone: Vec<usize>,
    ) -> Option<Vec<usize>> {
        let state = &self.view.state;
        let mut room = self
            .queues
            .teams
            .as_ref()
            .filter(|_| !parts.is_empty())?
            .room
            .clone();
        let spec = |at: usize| &parts[at].0.spec;
        let size = |at: usize| {
            let mut size = Allocated::placed(state, spec(at), &parts[at].1);
            size.jobs = (at >= loans).into();
            size
        };
        gone.iter()
            .for_each(|at| room.change(spec(*at), size(*at), false));
        let mut added = Vec::new();
        while let Some(excess) = room.excess(job, wanted) {
            let Excess::Shared {
                scope, resource, ..
            } = excess
            else {
                return None;
            };
            let at = (0..parts.len()).find(|at| {
                !gone.contains(at)
                    && !added.contains(at)
                    && size(*at).get(resource) > 0
                    && state.scopes(spec(*at)).any(|(own, _)| own == scope)
            })?;
            room.change(spec(at), size(at), false);
            added.push(at);
        }
        // The dearest stay if they can.
        for at in added.into_iter().rev() {
            room.change(spec(at), size(at), true);
            if room.excess(job, wanted).is_some() {
                room.change(spec(at), size(at), false);
                gone.push(at);
            }
        }
        Some(gone)
    }

    fn displace(
        &mut self,
        job: &'a Job,
        placed: Option<&Placed>,
        (parts, loans): (&[Part<'a>], usize),
        gone: &[usize],
    ) -> bool {
        let (state, spec) = (&self.view.state, &job.spec);
        let why = match gone
            .iter()
            .max()
            .filter(|at| **at >= loans)
            .map(|at| &parts[*at].0.spec)
        {
            None => loan_reason(job),
            Some(victim) if state.yields_to_class(victim, spec) => {
                format!(
                    "it is preemptible, and job {} has a higher QOS or queue tier",
                    job.label()
                )
            }
            Some(victim) if victim.team() == spec.team() => {
                format!(
                    "job {} has a higher priority, and their team is at its limit",
                    job.label()
                )
            }
            Some(_) => format!(
                "team {} needs its quota",
                state.teams.tree.name(spec.team())
            ),
        };
        let gone = Vec::from_iter(gone.iter().map(|at| parts[*at].clone()));
        self.start_instead_of(job, placed, &gone, &why)
    }

    /// Running jobs that may be preempted for this one's class or quota, the first choice first.
    fn team_victims(
        &mut self,
        job: &Job,
        shape: ShapeId,
        is_of_use: impl Fn(&Self, &Job) -> bool,
    ) -> Vec<&'a Job> {
        let (state, is_owed) = (&self.view.state, self.is_owed_by_team(job, shape));
        if !is_owed && !self.outclasses_some(job) {
            return Vec::new();
        }
        self.find_candidates(is_owed);
        let Some(teams) = &self.queues.teams else {
            return Vec::new();
        };
        let (needs, mut staying) = (
            lacking(job, self.shapes.get(shape).least_milligpu()),
            teams.staying.clone(),
        );
        let mut owes = |victim: &Job| {
            let charge = state
                .teams
                .charges
                .get(&victim.id)
                .filter(|charge| charge.running.milligpu > 0)?;
            let has_model = |model: &str| charge.running.models.contains_key(model);
            branch(state, job.spec.team(), charge.team)
                .find(|team| teams.covers(team, needs, has_model))?;
            if state.is_preemptible(&victim.spec) == Some(true) {
                return Some(());
            }
            let firm = |team| {
                staying
                    .get(&team)
                    .unwrap_or_else(|| &state.teams.record(team).firm)
            };
            let is_beyond = branch(state, charge.team, job.spec.team())
                .all(|team| borrows(team, firm(team.id), &charge.firm));
            let is_unguaranteed = self.queues.index_of(&victim.spec)
                == self.queues.index_of(&job.spec)
                || self.queues.borrowed(&victim.spec) > 0;
            (is_beyond && is_unguaranteed)
                .then(|| change_firm(state, &mut staying, charge.team, &charge.firm, false))
        };
        let borrowers = self.team_memo.borrowers.iter().filter(|_| is_owed);
        let candidates = self
            .team_memo
            .preemptible
            .iter()
            .chain(borrowers)
            .flatten()
            .copied();
        (candidates.filter(|victim| !self.decided.contains(&victim.id) && is_of_use(self, victim)))
            .filter(|victim| {
                state.yields_to_class(&victim.spec, &job.spec) || is_owed && owes(victim).is_some()
            })
            .take(MAX_BORROWERS)
            .collect()
    }

    fn find_candidates(&mut self, with_borrowers: bool) {
        let (view, state) = (self.view, &self.view.state);
        let ranked = |ids: &mut dyn Iterator<Item = &berth_types::JobId>| {
            let jobs = ids.filter_map(|id| state.job(*id)).map(AsRef::as_ref);
            let mut jobs = Vec::from_iter(
                jobs.filter(|job| is_evictable(state, job) && !is_protected(view, job)),
            );
            // An eviction ends a job that runs once, so those go last.
            jobs.sort_by_cached_key(|job| {
                (
                    job.spec.runs_once(),
                    state.class_of(&job.spec),
                    job.spec.has_disruption_budget(),
                    lost_gpu_ms(job, view),
                    job.id,
                )
            });
            jobs
        };
        (self.team_memo.preemptible)
            .get_or_insert_with(|| ranked(&mut self.index.preemptible(state).iter()));
        if with_borrowers && self.team_memo.borrowers.is_none() {
            // The jobs of a team with teams below it can be in the way of their quotas.
            let beyond = state.teams.charges.iter().filter(|(_, charge)| {
                charge.firm.milligpu > 0
                    && state.teams.tree.get(charge.team).is_none_or(|team| {
                        !team.children.is_empty()
                            || borrows(team, &state.teams.record(team.id).firm, &charge.firm)
                    })
            });
            self.team_memo.borrowers = Some(ranked(&mut beyond.map(|(id, _)| id)));
        }
    }
}

//! Holds for teams and users below their fair share.
//!
//! The order alone gives a team of large jobs too little, since small jobs take each GPU that becomes free. So before a job passes
//! another team's, as many of those get a hold as would bring that team level with the job's own. Held nodes stand partly idle, so
//! this is done only while the team's past usage is lower, too. Between users, it is done only under
//! [sustained overload](crate::guarantees::overload).

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use berth_state::teams::{Allocated, LaneKey};
use berth_state::{BackfillPhase, Job, Turns, milligpu_of};
use berth_types::{JobId, MILLI, TaskPlacement};

use super::{Hold, Scope, trust_in};
use crate::capacity::shape::ShapeId;
use crate::guarantees::overload::Overload;
use crate::queues::usage::weight;
use crate::round::Round;
use crate::teams::models::UsableModels;
use crate::teams::shares::Passed;
use crate::teams::{Teams, branch};

/// Most lanes of a round that can get such holds, and most of their jobs that are looked at.
const MAX_OWED: usize = 32;
/// A team that lags another by more than this catches up before its users are balanced.
const TEAM_LAG_PERCENT: u128 = 4;
/// The maximum delays of a job's wait for which predictions count against its hold: for a team, and for a user. Over weeks, their errors
/// would add up to several percent of a share.
const PREDICTED_DELAYS: (u64, u64) = (24, 72);

/// How far the holds for the [`Passed`] lanes have got.
#[derive(Default)]
pub(super) struct Owed<'a> {
    /// The teams as if the jobs with a hold were running.
    teams: Option<Teams<'a>>,
    unheld: BTreeMap<LaneKey<'a>, Turns<'a>>,
    looks: usize,
    /// By a user's long-waiting job: their jobs without a hold, and their usage as if the others were running.
    users: BTreeMap<JobId, (Turns<'a>, i128)>,
    user_looks: usize,
}

/// Whom a hold binds.
pub(super) enum Deficit<'a> {
    /// How the teams stood before the job got it.
    Team(Box<(Teams<'a>, UsableModels<'a>)>),
    User(Rc<Overload<'a>>),
}

impl<'a> Round<'a> {
    /// It was this job's turn among the lanes.
    pub(crate) fn on_turn_taken(&mut self, job: &'a Job) {
        let (state, passed) = (&self.view.state, &self.queues.passed);
        if state.teams.tree.ids.is_empty()
            || passed.len() >= MAX_OWED
            || !job.is_pending()
            || job.spec.min_milligpu() == 0
            || passed.iter().any(|Passed { job: other, .. }| {
                other.spec.team() == job.spec.team() && other.spec.queue == job.spec.queue
            })
        {
            return;
        }
        if let Some(shape) = self.contender(job) {
            let models = self.usable_models(shape);
            let line = state.lines.get(&crate::index::line_of(state, job));
            let milligpu = job.spec.min_milligpu() * line.map_or(1, |line| line.len() as u64);
            self.queues.passed.push(Passed {
                job,
                models,
                milligpu,
            });
        }
    }

    /// True if `job` must not delay `waiting`, whose team stands as in `owed`.
    fn owes(&self, job: &Job, waiting: &Job, owed: &Teams<'_>, models: &UsableModels<'_>) -> bool {
        let (state, own, other) = (&self.view.state, job.spec.team(), waiting.spec.team());
        let needs = job.spec.min_milligpu();
        let Some(teams) = self
            .queues
            .teams
            .as_ref()
            .filter(|_| own != other && needs > 0)
        else {
            return false;
        };
        if job.attempt.is_some()
            || job.replica.is_some()
            || state.class_of(&job.spec) > state.class_of(&waiting.spec)
        {
            return false;
        }
        let (ahead, behind) = (
            teams.served_beside(own, other, models),
            owed.served_beside(other, own, models),
        );
        behind.is_behind(ahead)
            && !self.has_quota_against(job, waiting, |model| models.all.contains(&model))
    }

    /// True if a quota covers `job` on a usable GPU model, and `other` is outside that quota's queue or team.
    pub(crate) fn has_quota_against(
        &self,
        job: &Job,
        other: &Job,
        is_usable: impl Fn(&str) -> bool,
    ) -> bool {
        let (state, queues, needs) = (&self.view.state, &self.queues, job.spec.min_milligpu());
        let covers = |teams: &Teams<'_>| {
            branch(state, job.spec.team(), other.spec.team())
                .any(|team| teams.covers(team, needs, &is_usable))
        };
        needs > 0
            && state.is_preemptible(&job.spec) != Some(true)
            && (queues.index_of(&job.spec) != queues.index_of(&other.spec)
                && queues.is_covered(&job.spec, needs)
                || queues.teams.as_ref().is_some_and(covers))
    }

    /// The same for a job with a hold.
    pub(super) fn owes_held(&self, job: &Job, waiting: &Job, deficit: &Deficit<'_>) -> bool {
        let state = &self.view.state;
        match deficit {
            Deficit::Team(stood) => self.owes(job, waiting, &stood.0, &stood.1),
            Deficit::User(overload) => {
                overload.above.contains(job.spec.user.as_str())
                    && self.yields_to_users(job)
                    && job.spec.priority <= waiting.spec.priority
                    && state.lane_of(&job.spec) == state.lane_of(&waiting.spec)
            }
        }
    }

    /// False if these tasks would leave fewer GPUs free than are held for other users. Small jobs would otherwise refill the fragments of
    /// nodes without a hold, which then never become whole.
    pub(crate) fn leaves_owed_gpus(&self, holds: &[usize], tasks: &[TaskPlacement]) -> bool {
        let owed = holds.iter().map(|at| &self.holds.all[*at]).filter(|hold| {
            matches!(hold.deficit, Some(Deficit::User(_))) && !hold.hosts.is_empty()
        });
        let classes = BTreeSet::from_iter(
            owed.clone()
                .flat_map(|hold| self.shapes.get(hold.shape).classes()),
        );
        let taken = milligpu_of(tasks.iter().filter(|task| {
            self.capacity
                .class_of(task.node)
                .is_some_and(|class| classes.contains(&class))
        }));
        let free: u64 = classes
            .iter()
            .map(|class| u64::from(self.capacity.now.whole_in_class[*class as usize] * MILLI))
            .sum();
        taken == 0 || free >= taken + owed.map(|hold| hold.milligpu).sum::<u64>()
    }

    fn yields_to_users(&self, job: &Job) -> bool {
        job.attempt.is_none()
            && job.replica.is_none()
            && job.spec.min_milligpu() > 0
            && !job
                .spec
                .pods
                .as_ref()
                .is_some_and(|pods| pods.completes_gang)
            && !self.view.state.is_overdue(job, self.view.now_ms)
    }

    /// True if a job's team has had clearly less than another that waits, and would take the GPUs that a hold leaves idle.
    fn is_team_behind(&mut self, job: &'a Job) -> bool {
        let shape = self.shape_of(job);
        let (team, models) = (job.spec.team(), self.usable_models(shape));
        self.queues.teams.as_ref().is_some_and(|teams| {
            let mut waiting = self.index.pending(&self.view.state).lanes();
            waiting.any(|((_, other), _)| {
                let past = |team, other| teams.served_beside(team, other, &models).past;
                past(team, other) * (100 + TEAM_LAG_PERCENT) < past(other, team) * 100
            })
        })
    }

    /// Makes as many holds for each user who is owed their share as would bring them level with this job's.
    pub(super) fn hold_for_users_behind(&mut self, job: &Job) {
        let state = &self.view.state;
        let Some(job) = state
            .job(job.id)
            .filter(|job| state.lines.len() > 1 && self.yields_to_users(job))
        else {
            return;
        };
        let lane = state.lane_of(&job.spec);
        let overload = self.overload(lane);
        if !overload.above.contains(job.spec.user.as_str()) || self.is_team_behind(job) {
            return;
        }
        let level = self.preemptions.usage.of(&job.spec) + weight(job.spec.min_milligpu());
        for first in overload.owed.iter().take(MAX_OWED) {
            let (mut unheld, mut usage) =
                self.holds.owed.users.remove(&first.id).unwrap_or_else(|| {
                    let lines = self
                        .pending_in(lane)
                        .into_iter()
                        .flat_map(|pending| pending.lines_of_user(&first.spec.user));
                    (
                        Turns::of(lines, None),
                        self.preemptions.usage.of(&first.spec),
                    )
                });
            while usage < level
                && self.holds.owed.user_looks < MAX_OWED
                && let Some((key, line)) = unheld.pop()
            {
                let waiting = &state.jobs[&key.job];
                if self.decided.contains(&key.job) {
                    unheld.move_up(line);
                } else if let Some(shape) = self.owed_shape(waiting) {
                    self.holds.owed.user_looks += 1;
                    if let Some(hold) =
                        self.owed_hold(waiting, shape, Deficit::User(Rc::clone(&overload)))
                    {
                        usage += weight(hold.milligpu);
                        self.holds.all.push(hold);
                        unheld.move_up(line);
                    }
                }
            }
            self.holds.owed.users.insert(first.id, (unheld, usage));
        }
    }

    /// Makes the holds of the teams that are behind this job's.
    pub(super) fn hold_for_teams_behind(&mut self, job: &Job) {
        let state = &self.view.state;
        if self.queues.passed.is_empty() || self.holds.owed.looks >= MAX_OWED {
            return;
        }
        let Some(mut teams) = self
            .holds
            .owed
            .teams
            .take()
            .or_else(|| self.queues.teams.clone())
        else {
            return;
        };
        for at in 0..self.queues.passed.len() {
            let Passed {
                job: first, models, ..
            } = &self.queues.passed[at];
            // With weights by model, a team can be behind for one of its jobs and not for another.
            if state.teams.tree.weighted_models.is_empty() && !self.owes(job, first, &teams, models)
            {
                continue;
            }
            let lane = state.lane_of(&first.spec);
            let mut unheld = (self.holds.owed.unheld.remove(&lane)).unwrap_or_else(|| {
                // What the team is owed goes to those of its users who are within their share.
                let overload = self.overload(lane);
                Turns::of(
                    self.lines_of(lane)
                        .filter(|(asked, _)| !overload.above.contains(asked.spec().user.as_str())),
                    None,
                )
            });
            while self.holds.owed.looks < MAX_OWED
                && self.hold_next(job, &mut unheld, &mut teams).is_some()
            {}
            self.holds.owed.unheld.insert(lane, unheld);
        }
        self.holds.owed.teams = Some(teams);
    }

    /// Looks at a lane's next job, unless its team is level with that of `job`.
    fn hold_next(
        &mut self,
        job: &Job,
        unheld: &mut Turns<'a>,
        teams: &mut Teams<'a>,
    ) -> Option<()> {
        let state = &self.view.state;
        let waiting = state.job(unheld.peek()?.job)?;
        let shape = self.shape_of(waiting);
        let models = self.usable_models(shape);
        if !self.owes(job, waiting, teams, &models) {
            let is_by_model = !state.teams.tree.weighted_models.is_empty();
            return is_by_model.then(|| _ = unheld.pop());
        }
        let (_, line) = unheld.pop()?;
        if self.decided.contains(&waiting.id) || state.reservations.contains_key(&waiting.id) {
            unheld.move_up(line);
            return Some(());
        }
        if teams.least_excess(waiting).is_some() || self.owed_shape(waiting).is_none() {
            return Some(());
        }
        self.holds.owed.looks += 1;
        if let Some(hold) = self.owed_hold(
            waiting,
            shape,
            Deficit::Team(Box::new((teams.clone(), models))),
        ) {
            teams.take(
                &waiting.spec,
                match hold.hosts.is_empty() {
                    true => self.least_of(waiting, shape),
                    false => Allocated::placed(state, &waiting.spec, &hold.hosts),
                },
            );
            self.holds.all.push(hold);
            unheld.move_up(line);
        }
        Some(())
    }

    /// The shape of a job that a hold would help.
    fn owed_shape(&mut self, waiting: &'a Job) -> Option<ShapeId> {
        if self.queues.at_user_limit(&waiting.spec).is_some()
            || self.declined.jobs.contains(&waiting.id)
        {
            return None;
        }
        self.contender(waiting).filter(|shape| {
            self.shapes.get(*shape).least_milligpu() > 0
                && !self.is_saturated(waiting, *shape, true)
        })
    }

    fn owed_hold(
        &mut self,
        waiting: &'a Job,
        shape: ShapeId,
        deficit: Deficit<'a>,
    ) -> Option<Hold<'a>> {
        let milligpu = self.shapes.get(shape).least_milligpu();
        let delays = match deficit {
            Deficit::Team(_) => PREDICTED_DELAYS.0,
            Deficit::User(_) => PREDICTED_DELAYS.1,
        };
        let phase = match self.has_waited(waiting, delays) {
            true => BackfillPhase::Strict,
            false => self.backfill_phase(waiting),
        };
        let mut hold = Hold {
            job: waiting,
            shape,
            scope: Scope::Limits,
            nodes: Vec::new(),
            hosts: Vec::new(),
            milligpu,
            start_ms: self.relief(waiting, milligpu, trust_in(phase)).at_ms,
            phase,
            deficit: Some(deficit),
        };
        // No nodes stand idle for a job that waits for its queue's limit.
        let is_rival = |other: &&Hold<'_>| {
            other.deficit.is_some() && other.job.spec.queue == waiting.spec.queue
        };
        let held: u64 = self
            .holds
            .all
            .iter()
            .filter(is_rival)
            .map(|other| other.milligpu)
            .sum();
        (held + milligpu > self.queues.headroom(&waiting.spec)
            || self.find_nodes(&mut hold).is_some())
        .then_some(hold)
    }
}

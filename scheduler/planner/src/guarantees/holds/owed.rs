//! Holds for teams below their fair share.
//!
//! The order alone gives a team of large jobs too little, since small jobs take each GPU that becomes free. So before a job passes
//! another team's, as many of those get a hold as would bring that team level with the job's own. Held nodes stand partly idle, so
//! this is done only while the team's past usage is lower, too.

use berth_state::teams::{Allocated, LaneKey};
use berth_state::{Job, Turns};

use super::{Hold, Scope};
use crate::round::Round;
use crate::teams::models::UsableModels;
use crate::teams::shares::Passed;
use crate::teams::{Teams, branch};

/// Most lanes of a round that can get such holds, and most of their jobs that are looked at.
const MAX_OWED: usize = 32;

/// How far the holds for the [`Passed`] lanes have got.
#[derive(Default)]
pub(super) struct Owed<'a> {
    /// The teams as if the jobs with a hold were running.
    teams: Option<Teams<'a>>,
    unheld: std::collections::BTreeMap<LaneKey<'a>, Turns<'a>>,
    looks: usize,
}

/// How the teams stood before a job got its hold.
pub(super) struct Deficit<'a> {
    teams: Teams<'a>,
    models: UsableModels<'a>,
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
        let has_quota = || {
            state.is_preemptible(&job.spec) != Some(true)
                && (self.queues.index_of(&job.spec) != self.queues.index_of(&waiting.spec)
                    && self.queues.is_covered(&job.spec, needs)
                    || branch(state, own, other)
                        .any(|team| teams.covers(team, needs, |model| models.all.contains(&model))))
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
        behind.is_behind(ahead) && !has_quota()
    }

    /// The same for a job with a hold.
    pub(super) fn owes_held(&self, job: &Job, waiting: &Job, deficit: &Deficit<'_>) -> bool {
        self.owes(job, waiting, &deficit.teams, &deficit.models)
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
            let mut unheld = (self.holds.owed.unheld.remove(&lane))
                .unwrap_or_else(|| Turns::of(self.lines_of(lane, false).into_iter(), None));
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
        let milligpu = self.shapes.get(shape).least_milligpu();
        if milligpu == 0
            || teams.least_excess(waiting).is_some()
            || self.queues.at_user_limit(&waiting.spec).is_some()
            || self.declined.jobs.contains(&waiting.id)
            || self.is_saturated(waiting, shape, true)
            || self.contender(waiting).is_none()
        {
            return Some(());
        }
        self.holds.owed.looks += 1;
        let mut hold = Hold {
            job: waiting,
            shape,
            scope: Scope::Limits,
            nodes: Vec::new(),
            hosts: Vec::new(),
            milligpu,
            start_ms: self.relief(waiting, milligpu).at_ms,
            deficit: Some(Box::new(Deficit {
                teams: teams.clone(),
                models,
            })),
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
        if held + milligpu > self.queues.headroom(&waiting.spec)
            || self.find_nodes(&mut hold).is_some()
        {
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
}

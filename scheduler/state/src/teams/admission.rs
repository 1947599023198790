//! A job's team and QOS: which they are, and whether its user may use them.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::sync::Arc;

use berth_types::slurm_env::USUAL_QOS;
use berth_types::team::EVERYBODY;
use berth_types::units::exact_duration;
use berth_types::{Budget, Fault, JobSpec, MILLI, TeamId};

use super::{Allocated, TeamRoom};
use crate::{Job, State};

/// Most names in a hint.
const MAX_NAMED: usize = 8;

/// What the configuration makes of a job.
pub(crate) struct Enrolment<'a> {
    team: TeamId,
    /// What it gets if it names none, or names it in another case.
    default_qos: Option<&'a str>,
    qos_priority: i32,
    team_fault: Option<Fault>,
    qos_fault: Option<Fault>,
    /// It was admitted to its team once. A job from before there were teams runs without one instead.
    lost_team: bool,
}

fn listed<'n>(names: impl Iterator<Item = &'n str>) -> String {
    Vec::from_iter(names.take(MAX_NAMED)).join(", ")
}

/// Slurm takes names in any case, and keeps them in lower case.
fn spelt(name: &str, exists: impl Fn(&str) -> bool) -> Cow<'_, str> {
    match name.chars().any(char::is_uppercase) && !exists(name) {
        true => name.to_lowercase().into(),
        false => name.into(),
    }
}

fn team_of(state: &State, spec: &JobSpec) -> Result<TeamId, Fault> {
    let (tree, user) = (&state.teams.tree, &spec.user);
    if tree.ids.is_empty() {
        return Ok(TeamId::ROOT);
    }
    let by_group = spec
        .unix_groups()
        .iter()
        .flat_map(|group| tree.by_group.of(group));
    let own = tree.by_member.of(user).chain(by_group);
    let open = || tree.by_member.of(EVERYBODY);
    let usable = |name: &str| {
        let is_it = |team: &TeamId| tree.name(*team) == name;
        own.clone().find(is_it).or_else(|| open().find(is_it))
    };
    let fault = |what: String| {
        let teams = BTreeSet::from_iter(own.clone().chain(open()).map(|team| tree.name(team)));
        let hint = match teams.is_empty() {
            true => "ask an admin for membership in one of `berth teams`".to_owned(),
            false => format!("name one of {}", listed(teams.into_iter())),
        };
        Fault::new("account", what, hint)
    };
    let named = spec.booked(|booking| &booking.account);
    if !named.is_empty() {
        return usable(&spelt(named, |name| tree.ids.contains_key(name))).ok_or_else(|| {
            fault(match tree.ids.contains_key(named) {
                true => format!("{user} is no member of team `{named}`"),
                false => format!("there is no team `{}`", named.escape_debug()),
            })
        });
    }
    if let Some(team) = (state.teams.config.default_teams.get(user)).and_then(|name| usable(name)) {
        return Ok(team);
    }
    match (own.clone().next(), open().next()) {
        (Some(first), _) if own.clone().all(|team| team == first) => Ok(first),
        (None, Some(first)) if open().all(|team| team == first) => Ok(first),
        (None, None) => Err(fault(format!("{user} is in no team"))),
        _ => Err(fault(format!(
            "{user} is in several teams, and has no default"
        ))),
    }
}

impl<'a> Enrolment<'a> {
    pub(crate) fn of(state: &'a State, spec: &JobSpec) -> Self {
        let (tree, found) = (&state.teams.tree, team_of(state, spec));
        let was_admitted = (spec.clearance.as_ref())
            .is_some_and(|known| known.team != TeamId::ROOT || known.lost_team);
        let named = || {
            tree.ids
                .get(spec.booked(|booking| &booking.account))
                .copied()
        };
        let team = (found.as_ref().ok().copied())
            .or_else(|| named().filter(|_| was_admitted))
            .unwrap_or_default();
        let member = tree.get(team).map(|team| team.member(&spec.user));
        let queues = member.map_or(&[][..], |member| &member.queues);
        let is_elsewhere = !queues.is_empty()
            && (0..spec.groups.len())
                .any(|group| queues.iter().all(|name| name != spec.names_of(group).1));
        let team_fault = found.err().or_else(|| {
            is_elsewhere.then(|| {
                let what = format!(
                    "{} may not use team `{}` in this queue",
                    spec.user,
                    tree.name(team)
                );
                let hint = format!(
                    "name one of the queues {}",
                    listed(queues.iter().map(String::as_str))
                );
                Fault::new("account", what, hint)
            })
        });
        let mut enrolment = Self {
            team,
            default_qos: None,
            qos_priority: 0,
            lost_team: team_fault.is_some() && (was_admitted || is_elsewhere),
            team_fault,
            qos_fault: None,
        };
        if !state.teams.config.qos.is_empty() {
            let (allowed, default) =
                member.map_or((&[][..], ""), |member| (&member.qos, &member.default_qos));
            enrolment.choose_qos(state, spec, allowed, default);
        }
        enrolment
    }

    fn choose_qos(
        &mut self,
        state: &'a State,
        spec: &JobSpec,
        allowed: &'a [String],
        default: &'a str,
    ) {
        let all = &state.teams.config.qos;
        let is_usable = |name: &&str| {
            let is_open = |users: &[String]| users.is_empty() || users.contains(&spec.user);
            (allowed.is_empty() || allowed.iter().any(|one| one == name))
                && all
                    .get(*name)
                    .map_or(*name == USUAL_QOS, |qos| is_open(&qos.users))
        };
        if spec.booked(|booking| &booking.qos).is_empty() {
            let only = allowed
                .first()
                .filter(|_| allowed.len() == 1)
                .map(String::as_str);
            self.default_qos = [default, USUAL_QOS].into_iter().chain(only).find(is_usable);
        } else if let Cow::Owned(lower) = spelt(spec.qos(), |name| all.contains_key(name)) {
            self.default_qos =
                (all.keys().map(String::as_str).chain([USUAL_QOS])).find(|name| *name == lower);
        }
        let name = self.default_qos.unwrap_or(spec.qos());
        if is_usable(&name) {
            self.qos_priority = all.get(name).map_or(0, |qos| qos.priority);
            return;
        }
        let what = match all.contains_key(name) || name == USUAL_QOS {
            true => format!("{} may not use QOS `{name}`", spec.user),
            false => format!("there is no QOS `{}`", name.escape_debug()),
        };
        let names = BTreeSet::from_iter(all.keys().map(String::as_str).chain([USUAL_QOS]));
        let hint = match listed(names.into_iter().filter(is_usable)).as_str() {
            "" => "ask an admin for access to one of `berth qos`".to_owned(),
            usable => format!("name one of {usable}"),
        };
        self.qos_fault = Some(Fault::new("qos", what, hint));
    }

    fn matches_clearance(&self, spec: &JobSpec) -> bool {
        let known = spec
            .clearance
            .as_ref()
            .map(|known| (known.team, known.lost_team, known.lost_qos));
        known.unwrap_or_default() == (self.team, self.lost_team, self.qos_fault.is_some())
    }

    /// True if a resolved spec says all this already.
    pub(crate) fn matches(&self, spec: &JobSpec) -> bool {
        self.matches_clearance(spec)
            && self.default_qos.is_none()
            && self.qos_priority == spec.qos_priority()
    }

    /// Writes it into a spec as submitted. Returns the priority that its QOS has added, and why it is not admitted.
    pub(crate) fn apply(self, state: &State, spec: &mut JobSpec) -> (i32, Vec<Fault>) {
        if !self.matches_clearance(spec) {
            let clearance = Arc::make_mut(spec.clearance.get_or_insert_default());
            (clearance.team, clearance.lost_team, clearance.lost_qos) =
                (self.team, self.lost_team, self.qos_fault.is_some());
        }
        if let Some(team) = state
            .teams
            .tree
            .get(self.team)
            .filter(|team| spec.booked(|booking| &booking.account) != team.name)
        {
            (Arc::make_mut(spec.booking.get_or_insert_default()).account).clone_from(&team.name);
        }
        if let Some(qos) = self.default_qos {
            qos.clone_into(&mut Arc::make_mut(spec.booking.get_or_insert_default()).qos);
        }
        spec.priority = spec.priority.saturating_add(self.qos_priority);
        (
            self.qos_priority,
            self.team_fault.or(self.qos_fault).into_iter().collect(),
        )
    }
}

/// Why a job's QOS or team does not allow its time limit.
pub(crate) fn time_fault(state: &State, spec: &JobSpec) -> Option<Fault> {
    let (source, most_ms) = state.longest_time(spec)?;
    (!(1..=most_ms).contains(&spec.time_limit_ms)).then(|| {
        let hint = format!("at most {}", exact_duration(most_ms));
        Fault::new("time_limit", format!("longer than {source} allows"), hint)
    })
}

/// Why only an admin may give a job its priority. For Slurm's jobs that holds wherever no maximum says otherwise, as in sbatch(1).
pub(crate) fn priority_fault(state: &State, spec: &JobSpec) -> Option<Fault> {
    let terms = state.terms_of(spec).map(|(_, terms)| terms);
    let (is_raised, is_strict) = (
        spec.own_priority() > 0,
        terms.is_some_and(|terms| terms.admins_raise),
    );
    let is_slurms = spec.batch.is_some() && terms.is_none_or(|terms| terms.max_priority.is_none());
    (is_raised && (is_strict || is_slurms)).then(|| {
        let what = format!("only admins raise it in queue `{}`", spec.queue);
        Fault::new(
            "priority",
            what,
            "lower that of your other jobs, or ask an admin",
        )
    })
}

/// For a job that alone is larger than a limit.
pub(crate) fn size_fault(state: &State, spec: &JobSpec) -> Option<Fault> {
    let mut wanted = state
        .teams
        .is_active()
        .then(|| Allocated::least(state, spec))?;
    wanted.submitted = Allocated::submission(spec).submitted;
    let gpu_ms = wanted.milligpu.saturating_mul(spec.time_limit_ms) / u64::from(MILLI);
    let is_dearer =
        |budget: Budget| budget.is_strict && spec.service.is_none() && gpu_ms > budget.gpu_ms;
    if let Some(team) =
        (state.teams.tree.lineage(spec.team())).find(|team| team.budget.is_some_and(is_dearer))
    {
        let what = format!(
            "its GPUs for its time limit exceed the whole budget of team {} [AssocGrpGRESMinutes]",
            team.name
        );
        return Some(Fault::new("limit", what, "give it a shorter time limit"));
    }
    Some(state.lone_excess(spec, &wanted)?.fault(state))
}

impl State {
    /// Why these new jobs are too many.
    pub(crate) fn submission_fault<'s>(
        &self,
        specs: impl IntoIterator<Item = &'s Arc<JobSpec>>,
    ) -> Option<Fault> {
        self.teams.tree.counts_submitted.then_some(())?;
        let mut room = TeamRoom::new(self, self.time_ms);
        specs.into_iter().find_map(|spec| {
            let wanted = Allocated::submission(spec);
            let excess = room.excess_of(spec, &wanted);
            room.change(spec, wanted, true);
            Some(excess?.fault(self))
        })
    }

    /// The same for a pending job that moves to another team, QOS or queue, with its pending elements.
    pub(crate) fn move_fault(&self, job: &Job, moved: &JobSpec) -> Option<Fault> {
        self.limits_submissions(moved).then_some(())?;
        let (mut room, mut wanted) = (TeamRoom::new(self, self.time_ms), Allocated::NONE);
        for job in (self.with_children(job).into_iter())
            .filter_map(|id| self.job(id).filter(|job| job.attempt.is_none()))
        {
            room.change_charge(job, false);
            wanted.submitted += job.array.as_ref().map_or(1, |array| u64::from(array.left));
        }
        Some(room.excess_of(moved, &wanted)?.fault(self))
    }
}
